"""Outbound HTTP, used by the proxy and by webhooks.

Modules:
    allowlist: URL patterns that restrict which servers may be contacted (pure).
    client: The HTTP client. No other module imports aiohttp.
    errors: The exceptions that the client raises.
    headers: Which headers are forwarded in each direction (pure).

May depend only on ``common``.
"""
