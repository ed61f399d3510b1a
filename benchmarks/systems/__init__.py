"""The systems under comparison: this server, the reference server, etcd, Redis and a no-op server."""
