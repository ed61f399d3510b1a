"""Disk, host and operator faults, injected into a real node under load. ``kinds`` lists them."""
