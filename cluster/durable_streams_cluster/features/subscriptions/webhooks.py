"""The webhook sender. It imports the HTTP client on first use, because most nodes never send a webhook."""

from typing import TYPE_CHECKING

from durable_streams_cluster.features.subscriptions.dispatcher import (
    AT_A_TIME,
    MOST_ANSWER,
    Answered,
    Unanswered,
    Unreached,
)

if TYPE_CHECKING:
    from durable_streams_cluster.egress.allowlist import Allowed
    from durable_streams_cluster.egress.client import Upstreams


class Webhooks:
    """HTTP client for webhooks that enforces the ``webhooks.allow`` setting."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        """Create the client. ``patterns`` are URL patterns in the format of ``egress.allowlist``."""
        self._patterns = patterns
        self._allowed: Allowed | None = None
        self._upstreams: Upstreams | None = None

    def may_ask(self, url: str) -> bool:
        """Return whether the allowlist permits a URL. The resolved addresses are checked later, on delivery."""
        return self._know().target(url) is not None

    def host_of(self, url: str) -> str:
        """Return the normalized host of a URL, or an empty string if the URL is not allowed."""
        target = self._know().target(url)
        return target.host if target is not None else ""

    def _know(self) -> "Allowed":
        if self._allowed is None:
            from durable_streams_cluster.egress import allowlist

            self._allowed = allowlist.Allowed(self._patterns)
        return self._allowed

    async def ask(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        """Send a POST request and return the response, without following redirects.

        Raises:
            WebhookUnreachableError: The URL is not allowed, or the request was certainly not delivered.
            WebhookError: No complete response was received.
        """
        target = self._know().target(url)
        if target is None:
            raise Unreached("URL is no longer allowed by webhooks.allow")
        from durable_streams_cluster.egress import client

        if self._upstreams is None:
            self._upstreams = client.HttpUpstreams(AT_A_TIME)
        sent = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        try:
            reply = await self._upstreams.ask("POST", target, sent, body)
        except client.UpstreamError as error:
            raise (Unreached if isinstance(error, client.UpstreamUnreached) else Unanswered)(str(error)) from None
        told = b""
        try:
            async for piece in reply.pieces():
                told += piece
                if len(told) > MOST_ANSWER:
                    break
        except client.UpstreamError as error:
            raise Unanswered(str(error)) from None
        finally:
            reply.close()
        return Answered(reply.status, told[:MOST_ANSWER])

    async def aclose(self) -> None:
        """Close all connections."""
        if self._upstreams is not None:
            await self._upstreams.aclose()
