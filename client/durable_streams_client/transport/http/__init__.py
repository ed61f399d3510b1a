"""The HTTP transport.

- ``transport``: operations, retries and failover. It needs the ``[http]`` extra.
- ``exchange``: the interface of a client that sends one request.
- ``aiohttp_client``, ``connector``, ``pooled_protocol``, ``forward_proxy``: the client for sockets.
- ``asgi``: the client for an ASGI application in this process.
- ``bodies``, ``redirects``: the decoding of response bodies, and the redirects of reads.
- ``subscriptions``: the subscription API.
- ``prefix``, ``sse``: the multiplexed read of a prefix, and the parsing of server-sent events.
- ``codec``: request building, response parsing and error mapping.
- ``missing_route``: the detection of a reverse proxy's own 404.
- ``default_cas``, ``tls_reloader``: the CAs to trust by default, and the reloading of a caller's TLS files.
"""
