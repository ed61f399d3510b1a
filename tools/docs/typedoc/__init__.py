"""The generator of the JavaScript reference."""
