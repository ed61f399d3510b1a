"""The webhook sender. It imports the HTTP client on first use, because most nodes never send a webhook."""

import importlib
from contextlib import closing
from typing import TYPE_CHECKING

from durable_streams_cluster.common.threads import compute
from durable_streams_cluster.egress.errors import UpstreamUnreachable
from durable_streams_cluster.features.subscriptions.dispatcher import MAX_IN_FLIGHT, MAX_RESPONSE_BYTES, WebhookResponse

if TYPE_CHECKING:
    from durable_streams_cluster.egress.allowlist import Allowlist
    from durable_streams_cluster.egress.client import UpstreamClient


class WebhookClient:
    """HTTP client for webhooks that enforces the ``webhooks.allow`` setting."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        """Create the client. ``patterns`` are URL patterns in the format of ``egress.allowlist``."""
        self._patterns = patterns
        self._allowlist: Allowlist | None = None
        self._client: UpstreamClient | None = None

    def is_allowed(self, url: str) -> bool:
        """Return whether the allowlist permits a URL. The resolved addresses are checked later, on delivery."""
        return self._get_allowlist().match(url) is not None

    def normalized_host(self, url: str) -> str:
        """Return the normalized host of a URL, or an empty string if the URL is not allowed."""
        target = self._get_allowlist().match(url)
        return target.host if target is not None else ""

    def _get_allowlist(self) -> Allowlist:
        if self._allowlist is None:
            from durable_streams_cluster.egress import allowlist

            self._allowlist = allowlist.Allowlist(self._patterns)
        return self._allowlist

    async def post(self, url: str, headers: dict[str, str], body: bytes) -> WebhookResponse:
        """Send a POST request and return the response, without following redirects.

        Raises:
            UpstreamUnreachable: The URL is not allowed, or the request was certainly not delivered.
            UpstreamError: No complete response was received.
        """
        target = self._get_allowlist().match(url)
        if target is None:
            raise UpstreamUnreachable("URL is no longer allowed by webhooks.allow")
        if self._client is None:
            # Importing aiohttp takes about 0.4 s of CPU. On the event loop, that delays heartbeats long enough to
            # cost a busy leader its leadership.
            await compute(importlib.import_module, "durable_streams_cluster.egress.client")
        from durable_streams_cluster.egress.client import HttpUpstreamClient

        if self._client is None:
            self._client = HttpUpstreamClient(MAX_IN_FLIGHT)
        raw_headers = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        content = b""
        with closing(await self._client.request("POST", target, raw_headers, body)) as response:
            async for chunk in response.iter_chunks():
                content += chunk
                if len(content) > MAX_RESPONSE_BYTES:
                    break
        return WebhookResponse(response.status, content[:MAX_RESPONSE_BYTES])

    async def aclose(self) -> None:
        """Close all connections."""
        if self._client is not None:
            await self._client.aclose()
