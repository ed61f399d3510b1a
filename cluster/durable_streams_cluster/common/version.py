"""The version of the server package."""

__version__ = "0.1.0"
