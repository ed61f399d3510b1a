"""A client of a cluster: channels to its nodes, and handles to its streams."""

from collections.abc import AsyncIterator, Sequence
from types import TracebackType
from typing import Self

from durable_streams_client._internal import encoding
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.subscription import Subscription
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.transport.base import DEFAULT_TARGET, Transport
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.session import Session
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import CallOptions, ListedStream, SubscriptionInfo, Token

LIST_PAGE = 1000


class Client:
    """Streams of one cluster, over gRPC or, with a URL, over HTTP.

    ::

        async with Client("n1:4438,n2:4438,n3:4438") as client:
            chat = client.stream("chat/1")
            await chat.create(content_type="application/json")
            await chat.append({"say": "hi"})

    Made anywhere, and used on the event loop that it is first used on. One for a process is enough: it holds one
    connection to each node that it speaks to, and what is written concurrently leaves together.
    """

    def __init__(
        self,
        target: str | Sequence[str] = DEFAULT_TARGET,
        *,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        """No connection is made yet.

        Args:
            target: ``HOST:PORT`` of listeners for clients (``--grpc``), several in a list or divided by commas; or the
                URL of a gateway, like ``https://example.com``, for which the extra ``[http]`` is needed. A URL with a
                path is the one that streams are below, of whatever server; without one that is ``/v1/stream`` there.
            token: who this is, if the server asks for that; or a function that is asked before each call, so that a
                token that ends can be replaced. It must not wait for anything.
            headers: more of each request, over HTTP; or a function, as for ``token``, which ``authorization`` comes
                before. What it raises is raised.
            tls: whom to believe, and what to show. None: over gRPC nothing is encrypted, and with an ``https://`` URL
                this machine knows whom to believe.
            timeout_s: for how long (seconds) what fails is tried again, where no call says otherwise.

        Raises:
            ValueError: ``target`` names nothing; or the token or a header is none.
            OSError: a file of ``tls`` cannot be read.
        """
        if isinstance(token, str):
            encoding.token(token)
        targets = [target] if isinstance(target, str) else list(target)
        self.session = Session(_transport(targets, token, headers, tls), timeout_s)
        """The transport and default timeout that this client's handles share."""

    def stream(self, path: str, *, content_type: str | None = None) -> Stream:
        """A handle to the stream at ``path``, which need not be there; nothing is asked.

        ``content_type``: of the stream, if it is known; else it is asked for before the first append.
        """
        return Stream(self.session, path, content_type)

    def subscription(self, name: str) -> Subscription:
        """A handle to the subscription with this name, which need not be there; nothing is asked."""
        return Subscription(self.session, name)

    async def subscriptions(self, *, timeout_s: float | None = None) -> Sequence[SubscriptionInfo]:
        """All that may be seen, by name. Other servers know no such list."""
        return await self.session.transport.subscriptions.list_all(CallOptions(self.session.timeout(timeout_s)))

    def worker(
        self,
        wake_stream: str = "",
        *,
        subscription: str = "",
        name: str = "",
        max_bytes: int = 0,
        idle_s: float | None = None,
    ) -> Worker:
        """One that does what there is to do: an async iterator of ``Work``.

        Args:
            wake_stream: of all subscriptions that tell of their work there; each of them has one worker at a time.
            subscription: only of this one, whose wake stream need not be named then.
            name: for people; empty: one that nobody else has.
            max_bytes: of one piece of work, at most, unless one append is larger; 0: some megabyte.
            idle_s: it ends when there was nothing to do for so long (seconds); None: never.

        Raises:
            ValueError: neither a wake stream nor a subscription is named.
        """
        if not (wake_stream or subscription):
            raise ValueError("name the wake stream of subscriptions, or one subscription")
        return Worker(
            self.session,
            wake_stream=wake_stream,
            subscription=subscription,
            name=name,
            max_bytes=max_bytes,
            idle_s=idle_s,
        )

    async def list(
        self, prefix: str = "", *, after: str = "", timeout_s: float | None = None
    ) -> AsyncIterator[ListedStream]:
        """Streams whose path begins with ``prefix``, by path; only those behind ``after``."""
        while True:
            found = await self.session.transport.list_streams(prefix, after, LIST_PAGE, self.session.timeout(timeout_s))
            for each in found:
                yield each
            if len(found) < LIST_PAGE:
                return
            after = found[-1].path

    async def aclose(self) -> None:
        """Let go of all connections. What is under way fails."""
        await self.session.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


def _transport(
    targets: Sequence[str],
    token: Token | None,
    headers: RequestHeaders | None,
    tls: Tls | None,
) -> Transport:
    found = [each.strip() for target in targets for each in target.split(",") if each.strip()]
    if not found:
        raise ValueError("the target names no node: write HOST:PORT of its --grpc listener, or a URL")
    urls = [each for each in found if each.startswith(("http://", "https://"))]
    # Each transport is imported on demand: httpx is optional, and grpc is slow to import.
    if not urls:
        if headers is not None:
            raise ValueError("headers are of HTTP: over gRPC there are token and tls")
        from durable_streams_client.transport.grpc.transport import GrpcTransport

        return GrpcTransport(found, token, tls)
    if len(found) > 1:
        raise ValueError("a URL is the only target")
    try:
        from durable_streams_client.transport.http.transport import HttpTransport
    except ModuleNotFoundError as error:
        if error.name != "httpx":
            raise
        raise ValueError(f"a URL needs httpx: pip install 'durable-streams-cluster[http]' ({error})") from error
    return HttpTransport(urls[0], token, headers, tls)
