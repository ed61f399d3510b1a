"""The HTTP transport. Requires the ``[http]`` extra."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, repeat
from typing import Any
from urllib.parse import urlencode, urlsplit
from weakref import WeakValueDictionary

from durable_streams_client import errors
from durable_streams_client._internal.lengths import (
    check_length,
)
from durable_streams_client._internal.retry import RequestKind
from durable_streams_client._internal.urls import redact_url
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.advice import find_advice, with_advice
from durable_streams_client.transport.base import EmitEvent, OnChange
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.deployment import DeploymentPin
from durable_streams_client.transport.http import bodies, codec, sse
from durable_streams_client.transport.http.aiohttp_client import AiohttpClient
from durable_streams_client.transport.http.codec import WRITE_METHODS, decode_error
from durable_streams_client.transport.http.default_cas import default_ssl_context
from durable_streams_client.transport.http.exchange import ExchangeError, HttpClient, Request
from durable_streams_client.transport.http.missing_ca import MissingCaDetector
from durable_streams_client.transport.http.missing_route import MISSING_ROUTE_TEXT, MissingRouteDetector
from durable_streams_client.transport.http.multiplexer import Multiplexer
from durable_streams_client.transport.http.prefix import PrefixRead, Send, ends_outage, read_changes, starts_outage
from durable_streams_client.transport.http.redirects import RedirectingClient
from durable_streams_client.transport.http.subscriptions import HttpSubscriptions
from durable_streams_client.transport.http.tls_reloader import TlsReloader
from durable_streams_client.transport.retry_loop import RANDOM, retry_request
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    UNBOUNDED,
    AppendRequest,
    AppendResult,
    Appends,
    CreateRequest,
    CreateResult,
    HeadResult,
    KnownStream,
    Listing,
    Offset,
    Page,
    PrefixPage,
    ReadBounds,
    RenewLeaseRequest,
    ReplaceMetadataRequest,
    SetLifetimeRequest,
    Token,
    TrimRequest,
)

ATTEMPT_TIMEOUT_S = 40.0
"""The timeout of one request. It allows for the server to wait for a leader and for a long poll."""
FAILOVER_TIMEOUT_S = 5.0
"""With several URLs, how long a server may be silent or unavailable before a repeatable request tries the next."""
SILENCE_TIMEOUT_S = 13.0
"""The time after which a silent multiplexed read counts as dead. The server sends a comment every 5 seconds."""
MAX_CONNECTIONS = 200
PROBE_SEQ = 2**53 - 1
"""A producer sequence number that no stream expects. The rejection reports the one that it does expect."""


async def _fetch(client: HttpClient, request: Request) -> codec.Response:
    """Send a request, and read the whole response."""
    async with contextlib.aclosing(await client.send(request)) as response:
        if bodies.is_page(request.method, response.status, response.headers):
            body = await bodies.read_page(response, urlsplit(request.url).hostname or "")
        else:
            body = await bodies.read(response)
    return codec.Response(response.status, response.headers, body)


def _request_target(url: str) -> str:
    """Return the path and the query of a URL."""
    return urlsplit(url)._replace(scheme="", netloc="").geturl()


class HttpTransport:
    """The HTTP implementation of ``Transport``.

    Appends to a stream are sent one at a time, because requests on different connections could be reordered.
    """

    watch_includes_data = True

    def __init__(
        self,
        url: str | Sequence[str],
        token: Token | None = None,
        headers: codec.RequestHeaders | None = None,
        tls: Tls | None = None,
        client: HttpClient | None = None,
        params: Mapping[str, str] | None = None,
        *,
        unescaped: str = "",
        follow_redirects: bool = False,
    ) -> None:
        """Configure the transport. Connections are opened on first use.

        Args:
            url: The base URL of streams. Without a path, ``/v1/stream`` is assumed. With the URLs of several
                servers, requests go to one of them until it fails, and then to the next.
            token: A bearer token, or a function that provides one.
            headers: Extra headers for every request, or a function that provides them.
            tls: The CA and client certificate, or None for the system's CAs.
            client: A client to use instead of a new one.
            params: Extra query parameters for every request.
            unescaped: The characters of stream paths that are not percent-encoded in request URLs.
            follow_redirects: Whether to follow the redirects of reads. The token is not sent to another origin.

        Raises:
            ValueError: A URL is invalid, the URLs differ in their paths, or a header is malformed or reserved.
        """
        self._bases = list(dict.fromkeys(map(codec.resolve_base_url, [url] if isinstance(url, str) else url)))
        if len({urlsplit(base).path for base in self._bases}) > 1:
            raise ValueError("all target URLs must have the same path")
        self._base = RANDOM.choice(self._bases)
        """The base URL for new requests."""
        self._unescaped = unescaped
        self._build_headers = partial(codec.common_headers, token, headers or {})
        self._static_headers = None if callable(token) or callable(headers) else self._build_headers()
        """The common headers, or None if a function provides them for each request."""
        self._missing_ca = MissingCaDetector(self._bases) if tls is None and client is None else None
        if client is None:
            get_ssl_context = TlsReloader(tls).load_context if tls is not None else default_ssl_context
            if any(base.startswith("https:") for base in self._bases):
                get_ssl_context()  # Load the CAs before the first request's timeout starts.
            client = AiohttpClient(get_ssl_context, MAX_CONNECTIONS)
            lease_client: HttpClient = AiohttpClient(get_ssl_context, MAX_CONNECTIONS)
            live_client: HttpClient = AiohttpClient(get_ssl_context, None)
        else:
            lease_client = live_client = client
        self._client = RedirectingClient(client) if follow_redirects else client
        self._lease_client = lease_client
        """A separate pool, because appends can occupy every connection of the main one."""
        self._live_client = live_client
        """The pool of live reads. It has no limit, because the reads of idle streams would make all others wait."""
        self._append_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per path, which keeps a single append in flight."""
        self._appends: set[asyncio.Task[AppendResult]] = set()
        self._requests: set[asyncio.Future[Any]] = set()
        self._params = dict(params or {})
        self._pin = DeploymentPin()
        self._expects_own_server = False
        self._missing_routes = MissingRouteDetector(loop_time)
        """For multiplexed reads and subscriptions. ``decode_error`` has a stricter rule for the other requests."""
        self._closed = False
        self._has_response = False
        """Whether the server has ever responded, which proves that the URL and the TLS options are right."""
        self._last_failure = ""
        """The cause of the last failure other than a timeout, until the server first responds."""
        self._multiplexer = Multiplexer(self._read_streams, self._start_request)
        self.subscriptions = HttpSubscriptions(self._request)

    def prepare(self) -> None:
        """Do nothing, because HTTP works in every process."""

    def expect_own_server(self) -> None:
        """Recognize a proxy's 404 even before a server has reported its deployment."""
        self._expects_own_server = True
        self._missing_routes.confirm_server()

    # ---------------------------------------------------------------------------------------------------------- writes

    def shard_of(self, path: str) -> int:
        """Return 0, because HTTP does not report shards."""
        return 0

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        """Start a POST, which waits for earlier appends to the same stream."""
        self._check_open()
        headers = codec.append_headers(request)
        lock = self._append_locks.get(request.path)
        if lock is None:
            lock = self._append_locks[request.path] = asyncio.Lock()
        task = asyncio.ensure_future(self._append(request, headers, timeout_s, lock))
        self._appends.add(task)
        task.add_done_callback(self._appends.discard)
        return task

    async def _append(
        self, request: AppendRequest, headers: codec.Headers, timeout_s: float, lock: asyncio.Lock
    ) -> AppendResult:
        deadline_s = loop_time() + timeout_s
        started = False
        try:
            try:
                async with asyncio.timeout(timeout_s):
                    await lock.acquire()
            except TimeoutError:
                message = f"no response to the previous append within {timeout_s:g} s; nothing was stored"
                raise errors.UnavailableError(message) from None
            try:
                started = True
                return await self._post(request, headers, deadline_s)
            finally:
                lock.release()
        except asyncio.CancelledError:
            if not self._closed:
                raise
            if started:
                raise errors.OutcomeUnknownError(
                    "the client was closed; the request may or may not have taken effect"
                ) from None
            raise errors.ClientClosedError("the client was closed; nothing was stored") from None

    async def _post(self, request: AppendRequest, headers: codec.Headers, deadline_s: float) -> AppendResult:
        is_deduplicated = request.producer is not None and not request.is_first_batch
        try:
            response = await self._request(
                "POST", request.path, deadline_s, headers, request.body, is_deduplicated=is_deduplicated
            )
        except errors.OutcomeUnknownError:
            if request.is_first_batch and (result := await self._find_first_batch(request, deadline_s)):
                return result
            raise
        return codec.decode_append(request, response)

    async def _find_first_batch(self, request: AppendRequest, deadline_s: float) -> AppendResult | None:
        """Return the result of a producer's first batch if the stream holds it, without storing anything.

        The batch cannot be resent, because without a stream ID nothing keeps it out of a recreated stream.
        """
        assert request.producer is not None
        headers = codec.append_headers(replace(request, producer=replace(request.producer, seq=PROBE_SEQ)))
        with contextlib.suppress(DurableStreamError):
            try:
                await self._request("POST", request.path, deadline_s, headers, request.body, is_deduplicated=True)
            except errors.SequenceGapError as gap:
                if gap.expected_seq > 0:
                    epoch = request.producer.epoch
                    seq = gap.expected_seq - 1
                    return AppendResult("", duplicate=True, resent=True, producer_epoch=epoch, producer_seq=seq)
        return None

    async def create(self, request: CreateRequest, timeout_s: float) -> CreateResult:
        """Send a PUT."""
        headers = codec.create_headers(request, self._base)
        return codec.decode_create(
            await self._request("PUT", request.path, loop_time() + timeout_s, headers, request.body)
        )

    async def delete(self, path: str, timeout_s: float) -> bool:
        """Send a DELETE. Always return False, because HTTP does not report whether data is retained for forks."""
        await self._request("DELETE", path, loop_time() + timeout_s)
        return False

    async def trim(self, request: TrimRequest, timeout_s: float) -> Offset:
        """Send a PATCH with ``Stream-Trim-Before``."""
        response = await self._request("PATCH", request.path, loop_time() + timeout_s, codec.trim_headers(request))
        return response.require_header("stream-first-offset")

    async def replace_metadata(self, request: ReplaceMetadataRequest, timeout_s: float) -> str:
        """Send a PATCH."""
        headers = codec.replace_metadata_headers(request)
        response = await self._request("PATCH", request.path, loop_time() + timeout_s, headers)
        return response.require_header("stream-metadata-version")

    async def set_lifetime(self, request: SetLifetimeRequest, timeout_s: float) -> str:
        """Send a PATCH with ``Stream-TTL`` or ``Stream-Expires-At``."""
        headers = codec.set_lifetime_headers(request)
        response = await self._request("PATCH", request.path, loop_time() + timeout_s, headers)
        return response.require_header("stream-metadata-version")

    async def revoke_tokens(self, subject: str, issued_before_s: float, timeout_s: float) -> None:
        """Send a POST to the revocation route."""
        check_length("subject", subject)
        headers = [(b"content-type", b"application/json")]
        body = json.dumps({"subject": subject, "issued_before": issued_before_s}).encode()
        await self._request("POST", codec.REVOKE_PATH, loop_time() + timeout_s, headers, body, is_deduplicated=True)

    async def renew_lease(self, request: RenewLeaseRequest, timeout_s: float) -> int:
        """Send a PATCH with ``Stream-Lease``."""
        headers = codec.renew_lease_headers(request)
        body = request.final_message or b""
        response = await self._request(
            "PATCH",
            request.path,
            loop_time() + timeout_s,
            headers,
            body,
            is_deduplicated=True,
            client=self._lease_client,
        )
        return codec.decode_renew_lease(response)

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        """Send a HEAD."""
        return codec.decode_head(await self._request("HEAD", path, loop_time() + timeout_s))

    async def scan_prefix(self, prefix: str, after: str, timeout_s: float, *, delete: bool) -> PrefixPage:
        """Send a GET or a DELETE to the prefix route."""
        method = "DELETE" if delete else "GET"
        params = {"prefix": prefix, "after": after}
        if delete and not prefix:
            params["all"] = "true"
        response = await self._request(method, codec.PREFIX_PATH, loop_time() + timeout_s, params=params)
        return codec.decode_prefix_page(response)

    async def list_streams(
        self, prefix: str, after: str, limit: int, timeout_s: float, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Send a GET to the base URL."""
        params = {"prefix": prefix, "after": after, "limit": str(limit)}
        if forks_of:
            params["forks_of"] = forks_of
        if descending:
            params["order"] = "desc"
        return codec.decode_list(await self._request("GET", "", loop_time() + timeout_s, params=params))

    async def read(
        self, path: str, offset: Offset, max_bytes: int, timeout_s: float, bounds: ReadBounds = UNBOUNDED
    ) -> Page:
        """Send a GET. ``max_bytes`` is ignored, because the server chooses the page size."""
        params = codec.read_params(offset, bounds)
        return codec.decode_page(params, await self._request("GET", path, loop_time() + timeout_s, params=params))

    async def read_appends(self, path: str, offset: Offset, limit: int, max_bytes: int, timeout_s: float) -> Appends:
        """Send a GET with ``view=batch``."""
        params = {"offset": offset, "view": "batch", "limit": str(limit), "max_bytes": str(max_bytes)}
        return codec.decode_appends(await self._request("GET", path, loop_time() + timeout_s, params=params))

    async def follow(
        self, path: str, offset: Offset, max_bytes: int, bounds: ReadBounds = UNBOUNDED
    ) -> AsyncGenerator[Page]:
        """Yield pages from catch-up reads, and then from a multiplexed read or from long polls (PROTOCOL 5.7)."""
        params = codec.read_params(offset, bounds)
        while True:
            deadline_s = loop_time() + ATTEMPT_TIMEOUT_S
            response = await self._attempt("GET", path, [], b"", params, deadline_s, self._live_client)
            page = codec.decode_page(params, response)
            yield page
            if page.closed:
                return
            params = codec.next_params(page, response, bounds.limit)
            if page.up_to_date and self._can_multiplex(page):
                self._check_open()
                pages = self._multiplexer.follow(
                    self._base, self._common_headers("POST"), path, page.next_offset, bounds.limit
                )
                with self._fail_over_on_error(self._base):
                    async with contextlib.aclosing(pages):
                        async for page in pages:
                            yield page
                if page.closed:
                    return
                params = codec.read_params(page.next_offset, ReadBounds(limit=bounds.limit))

    def _can_multiplex(self, page: Page) -> bool:
        # Only this project's servers report a deployment. Another server could take the POST for an append.
        is_own_server = bool(self._pin.deployment)
        is_yjs = bool(page.stream_id or self._params)
        return is_own_server and not is_yjs and self._multiplexer.is_available

    async def _read_streams(self, base: str, headers: codec.Headers, body: bytes) -> AsyncGenerator[sse.Event]:
        with self._fail_over_on_error(base):
            async with contextlib.aclosing(self._read_multiplexed(base, headers, body)) as events:
                async for event in events:
                    yield event

    async def watch_prefix(
        self, prefix: str, offset: Offset, known: Mapping[str, KnownStream], emit: EmitEvent
    ) -> None:
        """Send multiplexed reads."""
        self._check_open()
        check_length("prefix", prefix)
        for path in known:
            check_length("path", path)
        await self._run_watch(lambda send: PrefixRead(prefix, known, emit, send).run(offset))

    async def watch_changes(self, prefix: str, on_change: OnChange) -> None:
        """Send a multiplexed read."""
        self._check_open()
        check_length("prefix", prefix)
        await self._run_watch(partial(read_changes, prefix, on_change))

    async def _run_watch(self, watch: Callable[[Send], Awaitable[None]]) -> None:
        base = self._base
        with self._fail_over_on_error(base):
            try:
                async with asyncio.timeout(None) as outage_timeout:
                    await self._start_request(watch(partial(self._read_prefix, outage_timeout)))
            except TimeoutError:
                raise errors.UnavailableError(
                    f"cannot follow the prefix: {redact_url(base)} cannot reach a shard"
                ) from None
            except asyncio.CancelledError:
                if not self._closed:
                    raise
                raise errors.ClientClosedError("this client was closed") from None

    async def _read_prefix(self, outage_timeout: asyncio.Timeout, body: bytes) -> AsyncGenerator[sse.Event]:
        headers = self._common_headers("POST")
        async with contextlib.aclosing(self._read_multiplexed(self._base, headers, body)) as events:
            async for event in events:
                self._track_outage(event, outage_timeout)
                yield event

    async def _read_multiplexed(self, base: str, headers: codec.Headers, body: bytes) -> AsyncGenerator[sse.Event]:
        url = self._add_query(f"{base}/", {"live": "sse"})
        request = Request("POST", url, [*headers, (b"content-type", b"application/json")], body, SILENCE_TIMEOUT_S)
        try:
            async with contextlib.aclosing(await self._live_client.send(request)) as response:
                self._check_deployment("POST", response.status, response.headers)
                if self._missing_routes.detect("POST", "", response.status, response.headers):
                    raise errors.UnavailableError(f"cannot read from {redact_url(base)}: {MISSING_ROUTE_TEXT}")
                if not response.headers.get("content-type", "").startswith("text/event-stream"):
                    result = codec.Response(response.status, response.headers, await bodies.read(response))
                    raise decode_error(result, "POST", _request_target(url), [])
                self._has_response = True
                self._missing_routes.confirm_server()  # Through a ReadProxy, the response has no deployment ID.
                async for events in sse.split_events(bodies.iter_decoded(response)):
                    for event in map(sse.parse_event, events):
                        yield event
        except ExchangeError as error:
            raise errors.UnavailableError(f"no response from {redact_url(base)}: {self._describe(error)}") from None

    def _track_outage(self, event: sse.Event, timeout: asyncio.Timeout) -> None:
        """Limit the wait for a server that is cut off from the cluster. It keeps its responses open."""
        if len(self._bases) == 1 or timeout.expired():
            return
        if ends_outage(event):
            timeout.reschedule(None)
        elif starts_outage(event) and timeout.when() is None:
            timeout.reschedule(loop_time() + FAILOVER_TIMEOUT_S)

    # -------------------------------------------------------------------------------------------------------- requests

    async def _request(
        self,
        method: str,
        path: str,
        deadline_s: float,
        headers: codec.Headers | None = None,
        body: bytes = b"",
        *,
        params: Mapping[str, str] | None = None,
        is_deduplicated: bool = False,
        client: HttpClient | None = None,
    ) -> codec.Response:
        """Send a request, and retry it until the deadline if the retry rules allow it."""
        if method not in WRITE_METHODS:
            kind = RequestKind.READ
        else:
            kind = RequestKind.DEDUPLICATED_WRITE if is_deduplicated else RequestKind.WRITE
        # A frozen server must not use up the whole timeout. Only the first attempt is short, in case all are slow.
        if kind is not RequestKind.WRITE and len(self._bases) > 1:
            first_deadline_s = min(deadline_s, loop_time() + FAILOVER_TIMEOUT_S)
        else:
            first_deadline_s = deadline_s
        deadlines_s = chain([first_deadline_s], repeat(deadline_s))

        async def attempt() -> codec.Response:
            return await self._attempt(method, path, headers or [], body, params, next(deadlines_s), client)

        response, maybe_applied = await retry_request(attempt, kind, deadline_s)
        return replace(response, resent=maybe_applied)

    async def _attempt(
        self,
        method: str,
        path: str,
        headers: codec.Headers,
        body: bytes,
        params: Mapping[str, str] | None,
        deadline_s: float,
        client: HttpClient | None = None,
    ) -> codec.Response:
        with self._fail_over_on_error(self._base):
            return await self._send(method, path, headers, body, params, deadline_s, client)

    @contextlib.contextmanager
    def _fail_over_on_error(self, base: str) -> Iterator[None]:
        """Send later requests to the next server if the one at ``base`` fails in the block."""
        try:
            yield
        except errors.UnavailableError, errors.OutcomeUnknownError:
            if self._base == base:  # Otherwise a concurrent request has already failed over.
                self._base = self._bases[(self._bases.index(base) + 1) % len(self._bases)]
            raise

    async def _send(
        self,
        method: str,
        path: str,
        headers: codec.Headers,
        body: bytes,
        params: Mapping[str, str] | None,
        deadline_s: float,
        client: HttpClient | None,
    ) -> codec.Response:
        self._check_open()
        base = self._base
        common = self._common_headers(method)
        if any(name == b"authorization" for name, _ in headers):  # A worker's lease token replaces the client's token.
            common = [header for header in common if header[0] != b"authorization"]
        url = f"{base}/{codec.quote_path(path, self._unescaped)}" if path else base
        remaining_s = max(min(ATTEMPT_TIMEOUT_S, deadline_s - loop_time()), 0.001)
        request = Request(method, self._add_query(url, params), [*common, *headers], body, remaining_s)
        try:
            response = await self._start_request(_fetch(client or self._client, request))
        except asyncio.CancelledError:
            if not self._closed:
                raise  # The caller was cancelled.
            if method in WRITE_METHODS:
                raise errors.OutcomeUnknownError(
                    "the client was closed; the request may or may not have taken effect"
                ) from None
            raise errors.ClientClosedError("this client was closed") from None
        except ExchangeError as error:
            raise self._convert_failure(base, method, error) from None
        self._has_response = True
        self._last_failure = ""
        self._check_deployment(method, response.status, response.headers)
        is_subscription = codec.is_subscription_path(path)
        if is_subscription and self._missing_routes.detect(method, path, response.status, response.headers):
            raise codec.create_proxy_error(f"{method} {redact_url(url)} failed: {MISSING_ROUTE_TEXT}", method)
        if response.status >= 300 and not codec.is_subscription_client_error(path, response.status):
            is_own_server = self._expects_own_server or bool(self._pin.deployment)
            raise decode_error(response, method, _request_target(request.url), headers, is_own_server=is_own_server)
        return response

    def _add_query(self, url: str, params: Mapping[str, str] | None) -> str:
        query = {**self._params, **(params or {})}
        for name, value in query.items():
            check_length(name, value)
        return f"{url}?{urlencode(query)}" if query else url

    def _common_headers(self, method: str) -> codec.Headers:
        headers = self._build_headers() if self._static_headers is None else self._static_headers
        deployment = self._pin.deployment
        # A 404 in response to HEAD has no error code, so only the deployment ID shows that it is from the cluster.
        if not deployment or method == "HEAD":
            deployment = "unknown"  # The server responds with its ID.
        return [*headers, (b"stream-deployment", deployment.encode())]

    def _start_request[T](self, request: Awaitable[T]) -> asyncio.Future[T]:
        """Run a request in a task that ``aclose`` cancels."""
        task = asyncio.ensure_future(request)
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)
        return task

    def _check_deployment(self, method: str, status: int, headers: Mapping[str, str]) -> None:
        """Pin the first deployment that responds. Raise BadRequestError if the response is from another one.

        Another deployment rejects every request that carries the pinned ID. A HEAD does not carry it.
        """
        if "age" in headers:  # A cached response may be from an earlier deployment.
            return
        deployment = headers.get("stream-deployment", "")
        if deployment:
            self._missing_routes.confirm_server()
        if self._pin.accept(deployment):
            return
        if status == 400 or method == "HEAD":
            raise errors.BadRequestError(
                f"this client has used deployment {self._pin.deployment}, but this server belongs to deployment "
                f"{deployment}, which has other data. Next step: check {redact_url(self._base)}. If the deployment "
                "was restored, recovered or replaced on purpose, create a new client",
                "Stream-Deployment",
            )

    def _convert_failure(self, base: str, method: str, error: ExchangeError) -> DurableStreamError:
        """Return the error for an attempt without a response. Only a write that was sent has an unknown outcome."""
        peer = redact_url(base)
        if error.redirected_to:
            peer = f"{error.redirected_to} (redirected from {peer})"
        if not error.was_sent:
            failure = errors.UnavailableError(with_advice(f"cannot connect to {peer}: {self._describe(error)}"))
            if self._missing_ca is not None and not self._has_response:
                failure.retryable = not self._missing_ca.detect(base, str(error), loop_time())
            return failure
        message = f"no response from {peer}: {self._describe(error)}"
        if method not in WRITE_METHODS:
            return errors.UnavailableError(with_advice(message))
        return errors.OutcomeUnknownError(with_advice(f"{message}; the request may or may not have taken effect"))

    def _describe(self, error: ExchangeError) -> str:
        """Return the cause of a failed attempt."""
        cause = str(error)
        if self._has_response:
            return cause
        if error.is_timeout:
            # The deadline often cuts the last attempt short. That must not hide why the earlier ones failed.
            return f"{cause}, after: {self._last_failure}" if self._last_failure else cause
        if error.is_disconnect:
            cause = "the server closed the first connection without responding"
        self._last_failure = cause
        return cause

    async def check_connection(self, timeout_s: float) -> None:
        """Send an OPTIONS request, which needs no token or leader, to each server until one responds."""
        failures = []
        for _ in self._bases:  # A failed attempt moves on to the next server.
            try:
                await self._attempt("OPTIONS", "", [], b"", None, loop_time() + timeout_s)
            except DurableStreamError as error:
                if find_advice(str(error)):
                    failures.append(error)
                    continue
            return
        raise failures[-1]

    def _check_open(self) -> None:
        if self._closed:
            raise errors.ClientClosedError("this client was closed")

    async def aclose(self) -> None:
        """Cancel all requests and close the connection pools."""
        self._closed = True
        tasks = [*self._appends, *self._requests]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._client.aclose()
        await self._lease_client.aclose()
        await self._live_client.aclose()
