"""The HTTP transport.

- ``transport``: operations, retries and failover. It needs the ``[http]`` extra.
- ``exchange``: the interface of a client that sends one request.
- ``aiohttp_client``, ``connector``, ``forward_proxy``: the client for sockets.
- ``asgi``: the client for an ASGI application in this process.
- ``bodies``, ``redirects``: the decoding of response bodies, and the redirects of reads.
- ``subscriptions``: the subscription API.
- ``prefix``, ``sse``: the multiplexed read of a prefix, and the parsing of server-sent events.
- ``codec``: request building, response parsing and error mapping.
- ``missing_route``: the detection of a reverse proxy's own 404.
- ``tls_reloader``: the reloading of the CA bundle and the client certificate.
"""
