"""The http_server package."""
