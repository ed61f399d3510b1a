"""The HTTP transport.

- ``transport``: connections and retries. This module, ``asgi`` and ``tls_reloader`` need the ``[http]`` extra.
- ``asgi``: in-process requests to an ASGI application.
- ``subscriptions``: the subscription API.
- ``prefix``, ``sse``: the multiplexed read of a prefix, and the parsing of server-sent events.
- ``codec``: request building, response parsing and error mapping.
- ``missing_route``: the detection of a reverse proxy's own 404.
- ``tls_reloader``: the reloading of the CA bundle and the client certificate.
"""
