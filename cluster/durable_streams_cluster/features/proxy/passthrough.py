"""Pass-through routes (``/x/NAME/...``), which forward requests and responses and add a ``Location`` header.

A successful response is recorded to completion even if the client disconnects. The client can then resume it from the
``Location`` URL.
"""

import asyncio
from collections.abc import Callable, Mapping

from durable_streams_cluster.api.interface import From, Page, Streams
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.egress import allowlist
from durable_streams_cluster.egress import headers as forwarding
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import Reply, UpstreamError, Upstreams
from durable_streams_cluster.features.proxy import paths
from durable_streams_cluster.features.proxy.manager import Responses
from durable_streams_cluster.features.proxy.metadata import BINARY, Ending, RefusedError, body_path
from durable_streams_cluster.features.proxy.routes import METHODS, Asking, ProxyApi, ProxyError, refusal
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.extensions import BrokenOff, Gateway, Receive, Request, Send
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.offsets import Offset

LOOK_S = 60.0
"""How long a reader waits for a notification before it polls the stream."""


class Routes:
    """The ``http_api.extensions.Api`` for the pass-through routes."""

    def __init__(
        self,
        routes: Mapping[str, str],
        proxy: ProxyApi,
        gateway: Gateway,
        responses: Responses,
        streams: Streams,
        upstreams: Upstreams,
        page_bytes: Callable[[], int | None],
    ) -> None:
        """Create the API.

        ``routes`` maps each route name to its base URL, without a trailing slash. ``page_bytes`` returns the current
        size limit of one read.
        """
        self._routes = routes
        self._proxy = proxy
        self._gateway = gateway
        self._responses = responses
        self._streams = streams
        self._asking = Asking(upstreams)
        self._page_bytes = page_bytes

    def drain(self) -> None:
        """Do nothing: ``ProxyApi`` drains the shared response manager."""

    async def serve(self, request: Request) -> Response | None:
        """Forward a request and stream the response. Return None, or an error response that is still to be sent."""
        try:
            owner = await self._check(request)
            target = self._target(request)
            body = await self._gateway.body(h.index(request.headers), request.receive)
            with self._responses.room():
                reply = await self._asking.ask(request.method, target, forwarding.unchanged(request.headers), body)
                response, headers = await self._store(request, reply, owner)
        except ProxyError as error:
            return error.response
        headers = [*COMMON, *headers, *forwarding.back(reply.headers)]
        await request.send({"type": "http.response.start", "status": reply.status, "headers": headers})
        if response is None:
            await _hand_on(reply, request.send)
        else:
            await self._follow(response, request.receive, request.send)
        await request.send({"type": "http.response.body", "body": b""})
        return None

    def _target(self, request: Request) -> Target:
        name, slash, rest = request.path[len(paths.ROUTES) :].decode("latin-1").partition("/")
        base = self._routes.get(name)
        if base is None:
            raise refusal(404, "NOT_FOUND", "no such route; routes are defined by the proxy.routes setting")
        if request.method not in METHODS:
            raise refusal(405, "METHOD_NOT_ALLOWED", f"method must be one of {', '.join(METHODS)}")
        query = request.query.decode("latin-1")
        url = allowlist.parse(f"{base}{slash}{rest}{'?' if query else ''}{query}")
        if url is None or allowlist.climbs(rest) or not f"{url.href}/".startswith((f"{base}/", f"{base}?")):
            raise refusal(403, "UPSTREAM_NOT_ALLOWED", "the path escapes the route's base URL")
        return Target(url.href, url.hostname.strip("[]"), anywhere=True)

    async def _store(
        self, request: Request, reply: Reply, owner: str | None
    ) -> tuple[str | None, list[tuple[bytes, bytes]]]:
        """Start recording a successful response. Return its ID (None if it is not recorded) and the extra headers.

        A response that cannot be recorded is still forwarded, because the client may already have paid for it.
        """
        given = dict(reply.headers)
        if not 200 <= reply.status < 300 or reply.status == 204:
            return None, []
        content_type = given.get(b"content-type", BINARY.encode()).decode("latin-1")
        try:
            response, expires_s = await self._responses.store(reply, content_type, owner)
        except (ClusterError, RefusedError):
            return None, []
        # Keep the upstream's own Location (of a 201, for example), because the client relies on it.
        name = b"content-location" if b"location" in given else b"location"
        return response, [(name, self._proxy.location(request, response, expires_s))]

    async def _check(self, request: Request) -> str | None:
        """Authorize the request by its ``Proxy-Authorization`` header (RFC 9110 11.7.2), and return the owner.

        The ``Authorization`` header belongs to the upstream server.
        """
        scheme, _, token = dict(request.headers).get(b"proxy-authorization", b"").decode("latin-1").partition(" ")
        return await self._gateway.check_proxy(token.strip() if scheme.lower() == "bearer" else None)

    async def _follow(self, response: str, receive: Receive, send: Send) -> None:
        """Send the body from its stream, so that a slow client does not slow down the recording.

        Raises:
            BrokenOff: The client disconnected, or the body is incomplete or cannot be read.
        """
        leaving = asyncio.ensure_future(_left(receive))
        at: Offset | From = From.START
        fresh = True
        try:
            with self._streams.watch(body_path(response)) as watch:
                leaving.add_done_callback(lambda _: watch.wake())
                while True:
                    page = await self._streams.read(body_path(response), at, self._page_bytes(), fresh=fresh)
                    if not isinstance(page, Page):
                        raise BrokenOff
                    if page.records:
                        await send({"type": "http.response.body", "body": page.content, "more_body": True})
                    if page.closed:
                        break
                    at, fresh = page.next, False
                    if page.up_to_date:
                        fresh = not await watch.wait(LOOK_S)
                    if leaving.done():
                        raise BrokenOff
        except ClusterError:
            raise BrokenOff from None
        finally:
            leaving.cancel()
        entry = await self._responses.ledger.find(response, fresh=True)
        if entry is None or entry.ending is not Ending.COMPLETE:
            raise BrokenOff


async def _hand_on(reply: Reply, send: Send) -> None:
    try:
        async for piece in reply.pieces():
            await send({"type": "http.response.body", "body": piece, "more_body": True})
    except UpstreamError:
        raise BrokenOff from None
    finally:
        reply.close()


async def _left(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
