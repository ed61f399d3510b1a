"""The ASGI application: admits the requests of every API, and serves the stream routes from ``StreamService``."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any
from urllib.parse import quote, unquote_to_bytes, urlsplit

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.deployment import check_deployment
from durable_streams_cluster.api.future import ABANDONED, is_abandoned
from durable_streams_cluster.api.interface import (
    StreamInfo,
    StreamService,
    check_json_append,
    confirm_existing,
    resolve_fork_content_type,
)
from durable_streams_cluster.api.validation import INVALID_JSON, BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation import AccessRevoked
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.common.asgi import Message, Receive, Scope, Send
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Forbidden, Overloaded, Unavailable
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import Limits, transfer_time_s
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.path_cache import PathCache
from durable_streams_cluster.common.text import truncate
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import caching, event_source, js_module, pages, paths, requests, responses
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import prefixes as prefix_routes
from durable_streams_cluster.http_api.auth import HttpAuthenticator, mark_authenticated
from durable_streams_cluster.http_api.bodies import BodyBudget, BodyDecompressor, BodyReservation
from durable_streams_cluster.http_api.catch_up import CatchUpReads, send_streamed
from durable_streams_cluster.http_api.compressor import ResponseCompressor
from durable_streams_cluster.http_api.conditions import APPEND_CONDITIONS, Conditions
from durable_streams_cluster.http_api.extensions import (
    HttpApi,
    HttpExtension,
    Request,
    RequestRejected,
    ResponseAborted,
    Route,
)
from durable_streams_cluster.http_api.fast_path import INLINE_DECODE_BYTES, FastPath
from durable_streams_cluster.http_api.foreign_pages import ForeignPageGuard, restrict_embedding
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.live import LiveReads
from durable_streams_cluster.http_api.metering import RequestMeter, mark_live_read
from durable_streams_cluster.http_api.multiplex import request as multiplex_request
from durable_streams_cluster.http_api.multiplex.response import MultiplexedReads
from durable_streams_cluster.http_api.openapi.document import OpenApiDocument
from durable_streams_cluster.http_api.requests import ReadMode, ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.http_api.write_retries import WriteRetrier
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams import user_metadata
from durable_streams_cluster.streams.commands import Delete, Fork, WriteCommand, estimate_size
from durable_streams_cluster.streams.outcomes import ConfigMismatch, Created, Outcome
from durable_streams_cluster.telemetry.metrics import Metrics

METHODS = b"GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"
"""The methods of streams. They include those of the extension APIs, so one preflight response covers all routes."""
_STREAM_ROUTES: Mapping[str, str] = {
    "POST": "stream.append",
    "GET": "stream.read",
    "PUT": "stream.create",
    "HEAD": "stream.head",
    "PATCH": "stream.replace_metadata",
    "DELETE": "stream.delete",
}
"""Route names by method."""
_DELEGATED_ROUTES = ("stream.read", "stream.head", "stream.multiplex")
"""The routes that accept ``Stream-User``. None of them creates a stream, so the header cannot evade a quota."""

CLIENT_KEY = "durable-streams.client"
"""The key of the request's ``api.future.Client`` in the ASGI scope, if the server provides one."""


WELCOME = f"""durable-streams-cluster {__version__}: the Durable Streams protocol, replicated and durable.

Each stream is a URL under /v1/stream/. Try it:

  curl -i -X PUT  http://HOST/v1/stream/hello -H 'Content-Type: text/plain'
  curl -i -X POST http://HOST/v1/stream/hello -H 'Content-Type: text/plain' -d 'hello world'
  curl -N 'http://HOST/v1/stream/hello?offset=-1&live=sse'

OpenAPI description: http://HOST/openapi.json
Protocol: PROTOCOL.md in durable-streams/durable-streams. Server documentation: README.md in durable-streams-cluster.
"""


class HttpApp:
    """The ASGI application that serves streams over HTTP. It honours ``root_path``, so it can be mounted."""

    def __init__(
        self,
        *,
        streams: StreamService,
        authenticator: Authenticator | None,
        budget: ResponseBudget,
        limits: Limits,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        public_url: str | None,
        page_guard: ForeignPageGuard,
        cache_all_pages: bool,
        extensions: Sequence[HttpExtension],
        deployment: Callable[[], str],
    ) -> None:
        """Build the application.

        Args:
            streams: The service that executes requests.
            authenticator: None disables authentication. It has no default, so that it cannot be omitted by mistake.
            budget: Shared with the listeners, which report their unsent bytes to it.
            limits: Request and response limits.
            clock: For cursors, expiry times and rate limits.
            rng: For jitter.
            metrics: Receives the request counts and latencies.
            public_url: Scheme, host and mount point for generated URLs. None uses those of each request.
            page_guard: Decides which web pages may use the API while authentication is disabled.
            cache_all_pages: Whether caches may reuse pages that can be stale; see ``caching.cache_control``.
            extensions: Factories of additional routes.
            deployment: Returns the deployment ID, or an empty string while it is unknown.
        """
        self._streams = streams
        self._deployment = deployment
        self._limits = limits
        self._clock = clock
        self._metrics = metrics
        registry = metrics.limit_registry
        self._path_cache = PathCache[bytes, str](partial(paths.decode_url_path, max_bytes=limits.max_path_bytes))
        self._decode_queue = WorkQueue()
        """Keeps large bodies from occupying the default thread pool and competing with the event loop for the GIL."""
        self._bodies = BodyBudget(Limit.REQUEST_BODY_BYTES, limits.max_inflight_bytes, limits, registry)
        """The bytes of the request bodies that are being received, decoded or written."""
        self._unauthenticated_bodies = BodyBudget(
            Limit.UNAUTHENTICATED_BODY_BYTES, limits.max_append_bytes, limits, registry
        )
        self.retrier = WriteRetrier(limits, registry)
        self.compressor = ResponseCompressor(budget)
        self._public_url = None if public_url is None else public_url.encode()
        self._page_guard = page_guard
        self.budget = budget
        auth = self.auth = HttpAuthenticator(authenticator, clock)
        self._decompressor = BodyDecompressor(limits.max_append_bytes, auth)
        self._catch_up = CatchUpReads(
            streams, budget, self.compressor, limits, clock, metrics, cache_all_pages=cache_all_pages
        )
        self._fast_path = FastPath(
            streams=streams,
            budget=budget,
            limits=limits,
            metrics=metrics,
            paths=self._path_cache,
            auth=auth,
            page_guard=page_guard,
            catch_up=self._catch_up,
            asgi_app=self,
            deployment=deployment,
        )
        self.begin = self._fast_path.begin
        """The fast-path entry point; see ``FastPath.begin``."""
        self.live = LiveReads(streams, self.budget, limits, clock, rng, metrics, cache_all_pages=cache_all_pages)
        auth.on_change(self.live.reauthenticate)
        self._multiplexed = MultiplexedReads(
            registry=registry,
            streams=streams,
            serve_read=self._serve_inner_read,
            authorize_read=self._authorize_inner_read,
            auth=auth,
            budget=budget,
            limits=limits,
            clock=clock,
        )
        all_routes = [extension(self) for extension in extensions]
        apis = {prefix: api for routes in all_routes for prefix, api in routes.apis.items()}
        apis[prefix_routes.PATH + b"/"] = prefix_routes.build_api(streams, limits)
        self._apis = {prefix: apis[prefix] for prefix in sorted(apis, key=len, reverse=True)}  # The longest one wins.
        self._views = {name: view for routes in all_routes for name, view in routes.views.items()}
        self._views[requests.BATCH_VIEW] = self._catch_up.read_batch
        self._console = next((routes.console for routes in all_routes if routes.console is not None), None)
        descriptions = [routes.description for routes in all_routes]
        self._openapi = OpenApiDocument(descriptions, self.compressor, has_authentication=auth.is_enabled)
        self._stream_api = HttpApi(
            routes={
                "stream.append": self._update_route("append", self._append, *APPEND_CONDITIONS.headers),
                "stream.read": Route(_require("read"), self._read, is_multiplexable=True, is_stream_route=True),
                "stream.create": self._create_route(),
                "stream.head": Route(_require("read"), self._head, is_stream_route=True),
                "stream.replace_metadata": self._update_route("append", self._replace_metadata, "If-Match"),
                "stream.renew_lease": self._update_route("append", self._renew_lease, "Stream-Expected-Id"),
                "stream.set_lifetime": self._update_route(
                    "delete", self._set_lifetime, "If-Match", "Stream-Expected-Id"
                ),
                "stream.trim": self._update_route("delete", self._trim, "Stream-Trim-Before"),
                "stream.delete": self._update_route("delete", self._delete),
                "stream.list": Route(_authorize_list, self._list),
                # Its streams and prefixes are authorized one by one.
                "stream.multiplex": Route(
                    lambda _request, _path, _principal: None, self._multiplex, is_stream_route=True
                ),
            },
            resolve=self._resolve_stream_route,
        )

    @property
    def route_names(self) -> list[str]:
        """The names of all routes and read views."""
        routes = [name for api in (self._stream_api, *self._apis.values()) for name in api.routes]
        return [*routes, *(f"view.{name}" for name in self._views)]

    def drain(self) -> None:
        """End all open live reads, and end new ones after their first page. Drain the extension APIs too."""
        self._multiplexed.drain()
        self.live.drain()
        for api in self._apis.values():
            api.drain()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3)."""
        if scope["type"] == "lifespan":
            await handle_lifespan(receive, send)
            return
        if scope["type"] != "http":
            return
        if any(name == h.DEPLOYMENT and value != self._deployment().encode() for name, value in scope["headers"]):
            send = partial(self._send_with_deployment, send)
        if not self.auth.is_enabled and self._page_guard.may_be_embedding(dict(scope["headers"])):
            send = partial(_send_with_embedding_restricted, send)
        meter = RequestMeter(self._metrics, scope, send)
        response = await self._serve(scope, receive, meter)
        if response is not None:
            meter.record(response.status, response.limit)
            await respond(scope, send, response)

    async def _send_with_deployment(self, send: Send, message: Message) -> None:
        if message["type"] == "http.response.start" and (deployment := self._deployment()):
            message = {**message, "headers": [*message["headers"], (h.DEPLOYMENT, deployment.encode())]}
        await send(message)

    async def _serve(self, scope: Scope, receive: Receive, meter: RequestMeter) -> Response | None:
        raw_path: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
        mount = root = scope.get("root_path", "").encode()
        method: str = scope["method"]
        if root:
            prefixes = (paths.PREFIX, paths.OPENAPI + b"/", paths.JS_MODULE + b"/", paths.CONSOLE, *self._apis)
            mount, raw_path = paths.split_mount(raw_path, root, prefixes)
        api = self._find_api(raw_path, method, scope["query_string"])
        if method == "OPTIONS":
            is_stream = api is self._stream_api and raw_path != paths.PREFIX
            return _preflight(dict(scope["headers"]), is_stream=is_stream)
        if api is None:
            if raw_path == paths.OPENAPI:
                return await self._serve_openapi(scope, mount)
            return self._serve_console(raw_path, scope, mount) or _serve_static(raw_path, method, scope, mount)
        try:
            headers = h.index(scope["headers"])
            if (expected := headers.get(h.DEPLOYMENT, h.UNKNOWN_DEPLOYMENT)) != h.UNKNOWN_DEPLOYMENT:
                check_deployment("Stream-Deployment", expected.decode("latin-1"), self._deployment())
            origin = self._origin(scope, headers, mount)
            request = Request(method, raw_path, scope["query_string"], headers, origin, scope, receive, meter.send)
            meter.route, target = api.resolve(request)
            response = await self._dispatch(api, meter.route, target, request)
        except Forbidden as error:
            response = responses.missing_scope(error, is_producer=_is_producer_append(scope))
        except (BadRequest, ClusterError, RequestRejected) as error:
            response = _to_response(error)
        if response is None or response.status < 400:
            return response
        translated = api.translate_error(response)
        translated.limit = response.limit
        return translated

    async def _serve_inner_read(self, request: Request) -> Response | None:
        """Serve one stream of a multiplexed read; see ``ServeRead``."""
        try:
            api, name, target = self._resolve_inner_read(request)
            return await self._dispatch(api, name, target, request, charge=0)
        except (BadRequest, ClusterError, RequestRejected) as error:
            return _to_response(error)

    def _authorize_inner_read(self, request: Request, principal: Principal) -> Response | None:
        """Authorize one stream of a multiplexed read; see ``AuthorizeRead``."""
        try:
            api, name, target = self._resolve_inner_read(request)
            api.routes[name].select(request, target, principal)
        except (BadRequest, ClusterError, RequestRejected) as error:
            return _to_response(error)
        return None

    def _resolve_inner_read(self, request: Request) -> tuple[HttpApi[Any], str, Any]:
        """Return the API, the route name and the target of one stream of a multiplexed read."""
        if (api := self._find_api(request.path, request.method, request.query)) is not None:
            name, target = api.resolve(request)
            if api.routes[name].is_multiplexable:
                return api, name, target
        raise BadRequest("url", "must be that of a stream or a Yjs document, relative to /v1/stream/")

    async def _dispatch[T](
        self, api: HttpApi[T], name: str, target: T, request: Request, *, charge: int = 1
    ) -> Response | None:
        """Authenticate, charge and authorize a request, and then call its handler.

        These checks precede every lookup, because even a stream's existence is access-controlled. ``charge`` is the
        number of requests for the rate limit.
        """
        route = api.routes[name]
        if not route.has_own_credentials:
            self._reject_foreign_page(request, is_stream_route=route.is_stream_route)
        if route.authenticate is None:
            principal = await self.auth.authenticate(request.scope, request.headers)
        else:
            principal = await route.authenticate(request, target)
        if h.USER in request.headers and name in _DELEGATED_ROUTES:
            principal = self.auth.delegate(principal, request.headers)
        mark_authenticated(request.scope, principal)
        is_heartbeat = name == "stream.renew_lease" and requests.is_heartbeat(request.headers)
        current_principal.set(principal.owner())
        if charge:
            charge_request = partial(self.auth.charge, principal, requests=charge, is_heartbeat=is_heartbeat)
            await self.retrier.reserve(charge_request, request.headers)
        route = route.select(request, target, principal)
        authorize = partial(route.authorize, request, target)
        if route.conditions is not None:
            route.conditions.check(request.method, request.query, request.headers)
        try:
            handling = route.handle(request, target, principal)
            response = await self.auth.cancel_on_revocation(principal, authorize, handling)
            if response is None or response.send_body is None:
                return response
            await self.auth.cancel_on_revocation(principal, authorize, send_streamed(response, request.send))
        except AccessRevoked:
            # The response may have started, and an error status would claim that a write in flight was not applied.
            raise ResponseAborted from None
        return None

    def _reject_foreign_page(self, request: Request, *, is_stream_route: bool) -> None:
        """Raise ``RequestRejected`` if authentication is disabled and a page of a foreign website sent the request."""
        if self.auth.is_enabled:
            return
        if is_stream_route:
            is_allowed = self._page_guard.allows_stream_request(request.method, request.headers)
        else:
            is_allowed = not self._page_guard.is_foreign(request.headers)
        if is_allowed:
            return
        self._metrics.cors_rejections += 1
        origin = truncate(request.headers.get(b"origin", b"not sent").decode("latin-1"))
        message = (
            f"without authentication, this server rejects pages of other websites (origin: {origin}). Next step: serve "
            "the page from localhost, add its origin to cors-origins, set public-url if the origin is this server's, "
            "or set auth-file"
        )
        is_producer = _is_producer_append(request.scope)
        raise RequestRejected(responses.forbidden(message, (), is_producer=is_producer, field="Origin"))

    async def _serve_openapi(self, scope: Scope, mount: bytes) -> Response:
        """Return the description of the API. It reveals no data, so it needs no credentials."""
        if scope["method"] not in ("GET", "HEAD"):
            return _read_only()
        if self.budget.is_under_pressure:  # Leave the rest of the budget to the readers of streams.
            return responses.from_error(Overloaded(Limit.RESPONSE_BYTES))
        try:
            headers = h.index(scope["headers"])
            return await self._openapi.response(self._origin(scope, headers, mount), headers)
        except (BadRequest, Overloaded) as error:
            return responses.from_error(error)

    def _serve_console(self, raw_path: bytes, scope: Scope, mount: bytes) -> Response | None:
        """Return a file of the web console or a redirect to it. Return None if the request is for neither."""
        if self._console is None or scope["method"] not in ("GET", "HEAD"):
            return None
        headers = dict(scope["headers"])
        if raw_path.startswith(paths.CONSOLE):
            return self._console(raw_path.removeprefix(paths.CONSOLE), headers)
        is_browser_at_root = raw_path in (b"/", b"") and b"text/html" in headers.get(b"accept", b"")
        if not is_browser_at_root and raw_path + b"/" != paths.CONSOLE:
            return None
        # A relative location also works behind a reverse proxy that strips a prefix without telling the server.
        location = b"." + paths.CONSOLE if raw_path else mount + paths.CONSOLE
        return Response(302, [*COMMON, (b"location", location), (b"cache-control", caching.NO_STORE)])

    def _find_api(self, raw_path: bytes, method: str, query: bytes) -> HttpApi[Any] | None:
        is_stream = raw_path.startswith(paths.PREFIX) and not raw_path.startswith(paths.CONTROL_PREFIX)
        if is_stream or _is_listing(raw_path, method) or _is_multiplexed(raw_path, method, query):
            return self._stream_api
        return next((api for prefix, api in self._apis.items() if (raw_path + b"/").startswith(prefix)), None)

    def _resolve_stream_route(self, request: Request) -> tuple[str, str]:
        if _is_listing(request.path, request.method):
            return "stream.list", ""
        if _is_multiplexed(request.path, request.method, request.query):
            return "stream.multiplex", ""
        path = self._path_cache[request.path]
        if request.method not in _STREAM_ROUTES:
            raise RequestRejected(_not_allowed())
        if request.method == "PATCH" and b"stream-trim-before" in request.headers:
            return "stream.trim", path
        if request.method == "PATCH" and b"stream-lease" in request.headers:
            return "stream.renew_lease", path
        if request.method == "PATCH" and (b"stream-ttl" in request.headers or b"stream-expires-at" in request.headers):
            return "stream.set_lifetime", path
        return _STREAM_ROUTES[request.method], path

    def _origin(self, scope: Scope, headers: Headers, mount: bytes) -> bytes:
        if self._public_url is not None:
            return self._public_url
        scheme: str = scope.get("scheme", "http")
        host = headers.get(b"host", b"")
        return b"".join((scheme.encode(), b"://", host, mount)) if host else mount

    # ------------------------------------------------------------------------------------------------------- writes

    def _update_route(
        self, operation: Operation, write: Callable[[Request, str, Principal], Awaitable[Response]], *conditions: str
    ) -> Route[str]:
        """Declare a write to an existing stream. ``conditions`` are the headers that ``write`` evaluates."""

        def handle(request: Request, path: str, principal: Principal) -> Awaitable[Response]:
            if b"if-none-match" in request.headers:
                return self._reject_update(path)
            return write(request, path, principal)

        evaluated = Conditions([*conditions, "If-None-Match"])
        return Route(_require(operation), handle, conditions=evaluated, is_stream_route=True)

    async def _reject_update(self, path: str) -> Response:
        """Reject a write that needs an existing stream, but whose ``If-None-Match: *`` requires that there is none."""
        info = await self._streams.head(path)
        return responses.stream_exists() if isinstance(info, StreamInfo) else responses.from_rejection(info)

    async def _submit(self, request: Request, command: WriteCommand) -> Outcome:
        """Submit a write, and hold it while a limit on the writes in flight rejects it."""
        client = request.scope.get(CLIENT_KEY)
        loop = asyncio.get_running_loop()
        since_s = loop.time()

        async def submit() -> Outcome:
            if is_abandoned(client, (loop.time() - since_s) * 1000):
                raise Unavailable(ABANDONED)
            future = self._streams.submit(command)
            future.client = client
            return await future

        unreserved_bytes = min(estimate_size(command), INLINE_DECODE_BYTES)  # ``_decode`` reserves a larger body.
        return await self.retrier.retry(submit, request.headers, body_bytes=unreserved_bytes)

    async def _append(self, request: Request, path: str, principal: Principal) -> Response:
        headers = request.headers
        with self._reserve_body(principal) as reservation:
            body = await self._read_body(request, principal, reservation)
            args = path, headers, body, self._limits
            try:
                command = await self._decode(requests.decode_append, request, reservation, body, *args)
            except BadRequest as error:
                rejection = await check_json_append(self._streams, path) if error.code == INVALID_JSON else None
                if rejection is None:
                    raise
                return responses.from_rejection(rejection, h.producer(headers, self._limits))
            try:
                outcome = await self._submit(request, command)
            except ClusterError as error:
                return responses.from_append_error(error, command)
        return self._fast_path.complete_append(outcome, command, headers, len(body))

    def _create_route(self) -> Route[str]:
        conditions = Conditions(["If-None-Match"])
        fallback = Route(self._authorize_repeated_create, self._confirm_existing, conditions=conditions)
        return Route(
            self._authorize_create, self._create, conditions=conditions, is_stream_route=True, fallback=fallback
        )

    def _authorize_create(self, request: Request, path: str, principal: Principal) -> None:
        principal.check("create", path)
        self._authorize_fork_source(request, principal)

    def _authorize_repeated_create(self, request: Request, path: str, principal: Principal) -> None:
        principal.check_repeated_create(path)
        self._authorize_fork_source(request, principal)

    def _authorize_fork_source(self, request: Request, principal: Principal) -> None:
        fork = self._decode_fork(request)
        if fork is not None:
            principal.check("read", fork.source)

    def _decode_fork(self, request: Request) -> Fork | None:
        root = request.scope.get("root_path", "").encode()
        roots = [root] if self._public_url is None else [root, unquote_to_bytes(urlsplit(self._public_url).path)]
        return requests.decode_fork(request.headers, roots, self._limits)

    async def _create(self, request: Request, path: str, principal: Principal) -> Response:
        headers = request.headers
        with self._reserve_body(principal) as reservation:
            body = await self._read_body(request, principal, reservation)
            fork = self._decode_fork(request)
            source_type = None
            if fork is not None and requests.has_data(headers, body):
                source_type = await resolve_fork_content_type(self._streams, path, fork.source)
            args = path, headers, body, fork, source_type, principal.owner(), self._limits
            command = await self._decode(requests.decode_create, request, reservation, body, *args)
            final_message = command.lease.final_message if command.lease is not None else b""
            self.auth.charge(principal, append_bytes=len(command.user_metadata or "") + len(final_message))
            return _respond_to_create(request, await self._submit(request, command))

    async def _confirm_existing(self, request: Request, path: str, principal: Principal) -> Response:
        """Serve the PUT of a principal that may not create the stream. An existing stream ignores the body."""
        fork = self._decode_fork(request)
        command = requests.decode_create(path, request.headers, b"", fork, None, None, self._limits)
        outcome = await confirm_existing(self._streams, command)
        if outcome is None:
            principal.deny("create", path)
        return _respond_to_create(request, outcome)

    async def _replace_metadata(self, request: Request, path: str, principal: Principal) -> Response:
        command = requests.decode_replace_metadata(path, request.headers)
        if user_metadata.parse_compaction_request(command.user_metadata) is not None:
            principal.check("delete", path)  # Compaction discards history, as a trim does.
        self.auth.charge(principal, append_bytes=len(command.user_metadata))
        return responses.from_outcome(await self._submit(request, command))

    async def _set_lifetime(self, request: Request, path: str, principal: Principal) -> Response:
        command = requests.decode_set_lifetime(path, request.headers, self._clock.wall_ms())
        if command.user_metadata is not None:
            principal.check("append", path)
            self.auth.charge(principal, append_bytes=len(command.user_metadata))
        return responses.from_outcome(await self._submit(request, command))

    async def _renew_lease(self, request: Request, path: str, principal: Principal) -> Response:
        body = await self.read_body(request, principal)
        command = requests.decode_renew_lease(path, request.headers, body, self._limits)
        if command.final_message and not body:
            self.auth.charge(principal, append_bytes=len(command.final_message))
        return responses.from_outcome(await self._submit(request, command))

    async def _trim(self, request: Request, path: str, _principal: Principal) -> Response:
        return responses.from_outcome(await self._submit(request, requests.decode_trim(path, request.headers)))

    async def _delete(self, request: Request, path: str, _principal: Principal) -> Response:
        return responses.from_outcome(await self._submit(request, Delete(path)))

    async def _decode[T](
        self, decode: Callable[..., T], request: Request, reservation: BodyReservation, body: bytes, *args: object
    ) -> T:
        """Decode a small body inline and a large one in a thread, so that it does not block other requests."""
        if len(body) <= INLINE_DECODE_BYTES:
            return decode(*args)
        # Bodies can queue up for a thread. One that arrived in one piece or was compressed has no space yet.
        await self.retrier.reserve(partial(reservation.grow_to, len(body)), request.headers, body_bytes=len(body))
        return await self._decode_queue.run_in_thread(len(body), partial(decode, *args))

    def _reserve_body(self, principal: Principal) -> BodyReservation:
        is_unauthenticated = principal.is_anonymous and self.auth.is_enabled
        return BodyReservation(self._unauthenticated_bodies if is_unauthenticated else self._bodies)

    async def read_body(self, request: Request, principal: Principal, *, is_forwarded: bool = False) -> bytes:
        """Read and decompress the whole body, within the size limit, the timeout and the limit on buffered bodies."""
        with self._reserve_body(principal) as reservation:
            return await self._read_body(request, principal, reservation, is_forwarded=is_forwarded)

    async def _read_body(
        self, request: Request, principal: Principal, reservation: BodyReservation, *, is_forwarded: bool = False
    ) -> bytes:
        headers = request.headers
        is_gzipped = h.is_body_gzipped(headers, is_forwarded=is_forwarded)
        if requests.has_body(headers):
            await self.retrier.reserve(partial(self.auth.check_append_bytes, principal), headers)
        body = await self._receive_body(request, reservation)
        self.auth.check_not_expired(principal)  # The client decides how long the upload takes.
        if is_gzipped and body:
            await self.retrier.reserve(partial(reservation.grow_to, len(body)), headers, body_bytes=len(body))
            content = await self._decompressor.decompress(body, principal)
            reservation.release()  # Otherwise bodies could keep their space while they wait for more for their content.
            return content
        await self.retrier.reserve(partial(self.auth.charge, principal, append_bytes=len(body)), headers)
        return body

    async def _receive_body(self, request: Request, reservation: BodyReservation) -> bytes:
        """Receive a body. While its budget has no space, the connection is not read."""
        final_bytes = int(request.headers.get(b"content-length", self._limits.max_append_bytes))
        validation.check_body_size(final_bytes, self._limits)
        chunks = []
        size = 0
        try:
            async with asyncio.timeout(self._limits.body_timeout_s) as timeout:
                message = await request.receive()
                if message["type"] == "http.request" and not message.get("more_body", False):
                    # A body in one piece needs no buffer, so slow uploads that fill the budget do not block it.
                    body: bytes = message.get("body", b"")
                    validation.check_body_size(len(body), self._limits)
                    return body
                while True:
                    chunk: bytes = message.get("body", b"")
                    size += len(chunk)
                    validation.check_body_size(size, self._limits)
                    grow = partial(reservation.grow_to, size, final_bytes=final_bytes)
                    await self.retrier.reserve(grow, request.headers)
                    chunks.append(chunk)
                    if message["type"] != "http.request" or not message.get("more_body", False):
                        break
                    _extend_timeout(timeout, len(chunk), self._limits.body_timeout_s)
                    message = await request.receive()
        except TimeoutError:
            raise BadRequest("body", "was not received within the timeout", "body_timeout") from None
        if message["type"] != "http.request":
            raise BadRequest("body", "is incomplete: the client disconnected")
        return b"".join(chunks)

    # -------------------------------------------------------------------------------------------------------- reads

    async def _list(self, request: Request, _path: str, principal: Principal) -> Response:
        query = requests.decode_list(request.query)
        listing = await self._streams.list_streams(
            query.prefix, query.after, query.limit, query.forks_of, descending=query.descending
        )
        response = pages.listing(listing.hide_fork_sources(principal.scopes.allows_listing))
        return await self.compressor.negotiate(response, request.headers.get(b"accept-encoding"))

    async def _read(self, request: Request, path: str, principal: Principal) -> Response | None:
        read = requests.decode_read(request.query, request.headers, principal)
        return await self.read(path, read, request)

    async def _multiplex(self, request: Request, _path: str, principal: Principal) -> None:
        mark_live_read(request.scope)
        with self._reserve_body(principal) as reservation:
            body = await self._receive_body(request, reservation)
            decoded = await self._decode(multiplex_request.decode, request, reservation, body, body, self._limits)
            del body
            if decoded.prefixes:
                self._reject_foreign_page(request, is_stream_route=False)
            if (size := decoded.estimate_bytes()) > multiplex_request.SMALL_REQUEST_BYTES:
                await self.retrier.reserve(partial(reservation.grow_to, size), request.headers, body_bytes=size)
            await self._multiplexed.serve(decoded, request, principal, reservation)

    async def _head(self, _request: Request, path: str, _principal: Principal) -> Response:
        return await self.head(path, with_user_metadata=True)

    async def head(self, path: str, *, with_user_metadata: bool = False) -> Response:
        """Return the response to a HEAD request for a stream. Extensions omit the user metadata and the lease."""
        info = await self._streams.head(path)
        if not isinstance(info, StreamInfo):
            return responses.from_read_rejection(info)
        headers = [
            *COMMON,
            (b"content-type", info.content_type.encode()),
            responses.next_offset(info.next_offset),
            *responses.expiry_headers(info.ttl_s, info.expires_at_ms),
            (b"cache-control", caching.NO_STORE),
        ]
        if info.first_offset.position:
            headers.append(responses.first_offset(info.first_offset))
        if info.closed:
            headers.append(responses.CLOSED)
        if with_user_metadata:
            headers.append((b"stream-id", info.stream_id.encode()))
            headers.append(responses.metadata_version(info.metadata_version))
            if info.user_metadata != user_metadata.EMPTY:
                headers.append((b"stream-metadata", info.user_metadata.encode()))
            if info.lease_duration_ms is not None:
                headers.append(responses.lease_duration(info.lease_duration_ms))
            if info.lease_expired:
                headers.append(responses.LEASE_EXPIRED)
            if info.job_marker is not None:
                headers.append((b"stream-job-marker", info.job_marker.encode()))
        return Response(200, headers)

    async def read(self, path: str, request: ReadRequest, http_request: Request) -> Response | None:
        """Serve an authorized read. Return None if the response was already sent or the client is gone."""
        if request.live is ReadMode.LONG_POLL:
            return await self.live.long_poll(path, request, http_request)
        if request.live is ReadMode.SSE:
            return await self.live.sse(path, request, http_request)
        if request.view is not None:
            if request.view not in self._views:
                raise BadRequest("view", f"is unknown; available views: {', '.join(self._views) or 'none'}")
            response = await self._views[request.view](path, request)
            return await self.compressor.negotiate(response, request.accept_encoding)
        return await self._catch_up.response(path, request)


def _extend_timeout(timeout: asyncio.Timeout, received_bytes: int, max_left_s: float) -> None:
    """Credit the time that a slow network needs for the received bytes, leaving at most ``max_left_s``."""
    deadline_s = timeout.when()
    assert deadline_s is not None
    latest_s = asyncio.get_running_loop().time() + max_left_s
    timeout.reschedule(min(deadline_s + transfer_time_s(received_bytes), latest_s))


def _respond_to_create(request: Request, outcome: Outcome) -> Response:
    has_existed = isinstance(outcome, ConfigMismatch) or (isinstance(outcome, Created) and outcome.existed)
    if has_existed and b"if-none-match" in request.headers:
        return responses.stream_exists()  # Creating an existing stream has changed nothing.
    return responses.from_outcome(outcome, request.origin + request.path)


def _require(operation: Operation) -> Callable[[Request, str, Principal], None]:
    return lambda _request, path, principal: principal.check(operation, path)


def _authorize_list(request: Request, _path: str, principal: Principal) -> None:
    query = requests.decode_list(request.query)
    principal.check_list(query.prefix)
    if query.forks_of:
        principal.check_list(query.forks_of)


def _is_listing(raw_path: bytes, method: str) -> bool:
    return raw_path in paths.LIST_PATHS and method in ("GET", "HEAD")


def _is_multiplexed(raw_path: bytes, method: str, query: bytes) -> bool:
    return raw_path in paths.LIST_PATHS and method == "POST" and b"live=sse" in query.split(b"&")


async def _send_with_embedding_restricted(send: Send, message: Message) -> None:
    if message["type"] == "http.response.start":
        message = {**message, "headers": restrict_embedding(message["headers"])}
    await send(message)


def _is_producer_append(scope: Mapping[str, Any]) -> bool:
    return scope["method"] == "POST" and any(name == b"producer-id" for name, _ in scope["headers"])


def _to_response(error: BadRequest | ClusterError | RequestRejected) -> Response:
    return error.response if isinstance(error, RequestRejected) else responses.from_error(error)


def _serve_static(raw_path: bytes, method: str, scope: Scope, mount: bytes) -> Response:
    """Return the response for a path outside every API. It reveals nothing, so it needs no credentials."""
    if raw_path in (b"/", b"") and method in ("GET", "HEAD"):
        return _welcome(dict(scope["headers"]).get(b"host", b"127.0.0.1:4437") + mount)
    if raw_path == paths.JS_MODULE:
        return js_module.respond(dict(scope["headers"])) if method in ("GET", "HEAD") else _read_only()
    if raw_path in (b"/metrics", b"/livez", b"/readyz"):
        message = f"{raw_path.decode()} is served on the --ops address (on a node, port 4440 by default), not here"
        return responses.problem(404, "not_found", message)
    return responses.problem(404, "not_found", "no such route; streams are at /v1/stream/<path>")


async def respond(scope: Scope, send: Send, response: Response) -> None:
    """Send a complete response, in the form that the request needs."""
    method = scope["method"]
    if response.status >= 400:
        response = event_source.keep_reconnecting(response, method, scope["query_string"], dict(scope["headers"]))
    head = method == "HEAD"
    headers = responses.frame_headers(response, head=head)
    await send({"type": "http.response.start", "status": response.status, "headers": headers})
    await send({"type": "http.response.body", "body": b"" if head else response.body})


async def reject_origin(scope: Scope, _receive: Receive, send: Send) -> None:
    """Serve a request that ``cors.is_forbidden_write`` has identified (ASGI 3)."""
    message = "the page's origin may not write; add it to the cors-origins setting"
    await respond(scope, send, responses.forbidden(message, (), is_producer=_is_producer_append(scope), field="Origin"))


async def reject_host(scope: Scope, _receive: Receive, send: Send, *, separator: str = "-") -> None:
    """Serve a request whose ``Host`` has failed ``hosts.is_allowed_host`` (ASGI 3).

    ``separator`` joins the words of a setting's name. The settings of an embedded node are keyword arguments.
    """
    host = truncate(dict(scope["headers"])[b"host"].decode("latin-1"))
    message = (
        f"the host {host} is not allowed: without authentication, this server accepts only local names, to prevent DNS "
        f"rebinding. Next step: use localhost or an IP address, set public{separator}url to a URL with this host, "
        f"or set auth{separator}file"
    )
    await respond(scope, send, responses.forbidden(message, (), is_producer=_is_producer_append(scope), field="Host"))


def _preflight(headers: dict[bytes, bytes], *, is_stream: bool) -> Response:
    requested_headers = headers.get(b"access-control-request-headers")
    return Response(
        204,
        [
            *COMMON,
            (b"access-control-allow-methods", METHODS),
            (b"access-control-allow-headers", h.ALLOWED + (b", " + requested_headers if requested_headers else b"")),
            (b"access-control-max-age", b"86400"),
            *([(b"allow", METHODS)] if is_stream else []),
        ],
    )


def _not_allowed() -> Response:
    message = "method not allowed; streams support " + METHODS.decode()
    return responses.problem(405, "method_not_allowed", message, ((b"allow", METHODS),))


def _read_only() -> Response:
    return responses.problem(405, "method_not_allowed", "use GET or HEAD", ((b"allow", b"GET, HEAD, OPTIONS"),))


def _welcome(host: bytes) -> Response:
    body = WELCOME.replace("HOST", host.decode("latin-1")).encode()
    content_type = (b"content-type", b"text/plain; charset=utf-8")
    return Response(200, [*COMMON, content_type, (b"cache-control", caching.NO_STORE)], body)


async def handle_lifespan(receive: Receive, send: Send) -> None:
    """Acknowledge the startup and shutdown events of the ASGI lifespan protocol."""
    while True:
        message = await receive()
        await send({"type": message["type"] + ".complete"})
        if message["type"] == "lifespan.shutdown":
            return
