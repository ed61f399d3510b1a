"""Pass-through routes (``/x/NAME/...``), which forward requests and responses and add a ``Location`` header.

A successful response is recorded to completion even if the client disconnects. The client can then resume it from the
``Location`` URL.
"""

import asyncio

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamService
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.asgi import Receive, Send
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress import allowlist
from durable_streams_cluster.egress import headers as forwarding
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy import paths, relay
from durable_streams_cluster.features.proxy.errors import proxy_error
from durable_streams_cluster.features.proxy.manager import ResponseManager
from durable_streams_cluster.features.proxy.metadata import CreateRejectedError, ResponseOutcome, body_path
from durable_streams_cluster.features.proxy.routes import METHODS, ProxyApi, require_proxy_scope
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpApi, Request, ResponseAborted, Route
from durable_streams_cluster.http_api.headers import COMMON, SANDBOX
from durable_streams_cluster.telemetry.metrics import Metrics

POLL_INTERVAL_S = 60.0
"""The maximum time that a reader waits for a notification before it polls the stream."""


class PassthroughApi:
    """The pass-through routes."""

    def __init__(
        self,
        config: ProxyConfig,
        proxy: ProxyApi,
        host: ExtensionHost,
        responses: ResponseManager,
        streams: StreamService,
        metrics: Metrics,
    ) -> None:
        self._routes = dict(config.routes)
        self._max_bytes = config.max_bytes
        self._proxy = proxy
        self._host = host
        self._responses = responses
        self._streams = streams
        self._metrics = metrics

    def build_api(self) -> HttpApi[None]:
        """Declare one route for all names, so that only an authorized client learns which names exist."""
        route = Route[None](require_proxy_scope, self._forward, self._authenticate, conditions=None)
        return HttpApi(routes={"proxy.passthrough": route}, resolve=lambda _: ("proxy.passthrough", None))

    async def _forward(self, request: Request, _target: None, principal: Principal) -> None:
        """Forward a request and stream the response, which counts as a live read."""
        with principal.live_read():
            response_id = await self._start_response(request, principal)
            if response_id is not None:
                await self._send_recorded_body(response_id, request.receive, request.send)
                await request.send({"type": "http.response.body", "body": b""})

    async def _start_response(self, request: Request, principal: Principal) -> str | None:
        """Send the response's head and return the ID of its recording, or send all of it if it is not recorded."""
        target = self._resolve_target(request)
        body = await self._host.read_body(request, principal, is_forwarded=True)
        auth = self._host.auth
        request_headers = forwarding.passthrough_request_headers(request.scope["headers"])
        sending = self._responses.request(principal, auth, request.method, target, request_headers, body)
        with self._responses.request_bodies.hold(len(body)):
            async with sending as upstream:
                upstream_headers = forwarding.response_headers(upstream.headers)
                response_id, locations = await self._try_recording(request, upstream, upstream_headers, principal)
                relayed = relay.rename_reserved(upstream_headers, is_passthrough=True)
                headers = [*COMMON, SANDBOX, *relay.expose([*locations, *relayed])]
                if response_id is None:  # No recorder takes over the permit, and the upstream connection stays in use.
                    await relay.send_unrecorded(upstream, upstream.status, headers, request.send, self._max_bytes)
                    return None
        await request.send({"type": "http.response.start", "status": upstream.status, "headers": headers})
        return response_id

    def _resolve_target(self, request: Request) -> Target:
        name, slash, rest = request.path[len(paths.PASSTHROUGH) :].decode("latin-1").partition("/")
        base = self._routes.get(name)
        if base is None:
            raise proxy_error(404, "NOT_FOUND", "no such route; routes are defined by the proxy.routes setting")
        if request.method not in METHODS:
            allowed = ", ".join(METHODS)
            headers = ((b"allow", allowed.encode()),)
            raise proxy_error(405, "METHOD_NOT_ALLOWED", f"method must be one of {allowed}", headers)
        query = request.query.decode("latin-1")
        url = allowlist.parse_url(f"{base}{slash}{rest}{'?' if query else ''}{query}")
        if url is None or allowlist.has_path_traversal(rest) or not f"{url.href}/".startswith((f"{base}/", f"{base}?")):
            raise proxy_error(403, "UPSTREAM_NOT_ALLOWED", "the path escapes the route's base URL")
        return Target(url.href, url.hostname.strip("[]"), allow_private=True)

    async def _try_recording(
        self, request: Request, upstream: UpstreamResponse, headers: RawHeaders, principal: Principal
    ) -> tuple[str | None, list[tuple[bytes, bytes]]]:
        """Start recording a successful response. Return its ID (None if it is not recorded) and the extra headers.

        A response that cannot be recorded is still forwarded, because the client may already have paid for it.
        """
        if not 200 <= upstream.status < 300 or upstream.status == 204:
            return None, []
        try:
            response_id, expires_s = await self._responses.start_recording(
                upstream, headers, principal, self._host.auth
            )
        except ClusterError, CreateRejectedError:
            return None, []
        url = self._proxy.signed_url(request, response_id, expires_s)
        # Keep the upstream's own Location (of a 201, for example), because the client relies on it.
        unused = [name for name in (b"location", b"content-location") if name not in dict(headers)]
        return response_id, [(name, url) for name in (b"durable-location", *unused[:1])]

    async def _authenticate(self, request: Request, _target: None) -> Principal:
        """Authenticate the request by its ``Proxy-Authorization`` header (RFC 9110 11.7.2).

        The ``Authorization`` header belongs to the upstream server. A request without credentials is anonymous, which
        suffices if authentication is disabled or the auth file grants the ``proxy`` scope to anonymous clients.
        """
        credential = request.bearer_token(b"proxy-authorization")
        if credential:
            return await self._proxy.authenticate(credential)
        return await self._host.auth.authenticate_token(None)

    async def _send_recorded_body(self, response_id: str, receive: Receive, send: Send) -> None:
        """Send the body from its stream, so that a slow client does not slow down the recording.

        Raises:
            ResponseAborted: The client disconnected, or the body is incomplete or cannot be read.
        """
        disconnect = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            with LiveCursor(self._streams, body_path(response_id), OffsetSentinel.START) as cursor:
                disconnect.add_done_callback(lambda _: cursor.cancel())
                while True:
                    page = await cursor.read(self._host.budget.page_bytes())
                    if not isinstance(page, Page):
                        raise ResponseAborted
                    cursor.advance(page)
                    self._metrics.read_bytes += page.size
                    bodies = [page.content] if page.records else []
                    is_closed = page.closed
                    del page  # A stalled or idle client must hold only the copy in the transport.
                    release_page()
                    if bodies:
                        await send({"type": "http.response.body", "body": bodies.pop(), "more_body": True})
                    if is_closed:
                        break
                    await cursor.wait(POLL_INTERVAL_S)
                    if cursor.is_cancelled:
                        raise ResponseAborted
        except ClusterError:
            raise ResponseAborted from None
        finally:
            disconnect.cancel()
        if await self._responses.metadata.find_outcome(response_id) is not ResponseOutcome.COMPLETE:
            raise ResponseAborted


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
