"""The SDK under forking servers, gevent and eventlet."""
