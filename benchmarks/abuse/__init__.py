"""One node under attack by slow readers and unfinished requests, and the effect on a well-behaved client."""
