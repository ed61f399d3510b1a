"""A page that uses all parts of the JavaScript package, on a network that fails."""
