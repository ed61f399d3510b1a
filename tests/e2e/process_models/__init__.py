"""The SDK under forking servers, task queues and gevent."""
