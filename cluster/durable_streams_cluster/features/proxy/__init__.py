"""The durable proxy: it records an upstream HTTP response as a stream, so that clients can resume and share it.

The process that receives a request calls the upstream server and appends the body, as it arrives, to a stream that
clients cannot write. A second stream holds the status, the headers and the outcome. The first process to close this
metadata stream decides the outcome. A process closes it when the body ends, when a client aborts the response through
any node, or when a reader finds that the recording process is gone.

- ``wiring``, ``service``: the feature's entry point, and the components of an enabled proxy.
- ``routes``, ``passthrough``, ``paths``: the ``/v1/proxy`` API and the ``/x/NAME`` routes.
- ``openapi``: the description of both.
- ``relay``: the upstream headers and unrecorded bodies that both send.
- ``manager``: the responses in flight.
- ``recorder``: appends one body, exactly once.
- ``metadata``: the stream that holds the status, the headers and the outcome.
- ``leases``: liveness of the recording processes.
- ``signed_urls``: URLs that authorize reading and aborting one response.

Upstream requests and their allowlist are in ``egress``. Only an enabled proxy may load them, because they import
aiohttp and ada-url. See ``features`` for the other import rules.
"""
