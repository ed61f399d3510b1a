"""The durable proxy: it records an upstream HTTP response as a stream, so that clients can resume and share it.

The process that receives a request calls the upstream server and appends the body, as it arrives, to a stream that
clients cannot write. A second stream holds the status, the headers and the outcome. The body has a writer lease, so the
cluster closes it if the recording process dies.

- ``wiring``, ``service``: the feature's entry point, and the components of an enabled proxy.
- ``routes``, ``passthrough``, ``paths``: the ``/v1/proxy`` API and the ``/x/NAME`` routes.
- ``openapi``: the description of both.
- ``relay``: the upstream headers and unrecorded bodies that both send.
- ``errors``: the proxy's own error responses.
- ``manager``: the responses in flight.
- ``claims``: keeps a named request from being sent twice, and aborts it by its name.
- ``recorder``: appends one body, exactly once, and renews its lease.
- ``metadata``: the two streams of a response, and the rules for its outcome.
- ``upstream``: sends upstream requests, and records their outcomes and latency.
- ``signed_urls``: URLs that authorize reading and aborting one response.

Upstream requests and their allowlist are in ``egress``. Only an enabled proxy may load them, because they import
aiohttp and ada-url. See ``features`` for the other import rules.
"""
