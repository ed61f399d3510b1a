"""Private helpers that the SDK's packages share, some of them with the server.

- ``encoding``: converts user data and tokens to their wire form.
- ``lib0``: the framing of Yjs messages. It does not need pycrdt.
- ``parsing``: parsers of option values.
- ``proxy_headers``: the names of upstream headers in responses of the durable proxy.
- ``retry``: exponential backoff with jitter.

Depends only on ``errors`` and ``types``.
"""
