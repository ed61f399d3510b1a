"""The systems under comparison: this server, the reference server, etcd, NATS, Redis and a no-op server."""
