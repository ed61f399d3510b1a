"""The _internal package."""
