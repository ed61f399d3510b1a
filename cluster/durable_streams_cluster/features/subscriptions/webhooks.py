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
    """Those that a cluster may tell."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        """``patterns``: of ``egress.allowlist``."""
        self._patterns = patterns
        self._allowed: Allowed | None = None
        self._upstreams: Upstreams | None = None

    def may_ask(self, url: str) -> bool:
        """Whether one may be at this URL. What its host's name stands for is looked at each time that it is told."""
        return self._know().target(url) is not None

    def host_of(self, url: str) -> str:
        """See ``dispatcher.Hooks``."""
        target = self._know().target(url)
        return target.host if target is not None else ""

    def _know(self) -> "Allowed":
        if self._allowed is None:
            from durable_streams_cluster.egress import allowlist

            self._allowed = allowlist.Allowed(self._patterns)
        return self._allowed

    async def ask(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        """See ``dispatcher.Hooks``. No redirect is followed."""
        target = self._know().target(url)
        if target is None:
            raise Unreached("the setting webhooks.allow does not let it in any more")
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
        """End every connection."""
        if self._upstreams is not None:
            await self._upstreams.aclose()
