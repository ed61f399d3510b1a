"""The HTTP transport, built on httpx. Requires the ``[http]`` extra."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Mapping
from dataclasses import replace
from functools import cache, partial
from random import SystemRandom
from weakref import WeakValueDictionary

import httpx

from durable_streams_client import errors
from durable_streams_client._internal.retry import Backoff, may_end_in_time
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.http import codec
from durable_streams_client.transport.http.codec import CHANGES, Asked, error_of
from durable_streams_client.transport.http.subscriptions import HttpSubscriptions
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    AppendRequest,
    AppendResult,
    CreateRequest,
    CreateResult,
    HeadResult,
    ListedStream,
    Offset,
    Page,
    Token,
)

CONNECT_S = 5.0
ATTEMPT_S = 40.0
"""The timeout of one request. It allows for the server to wait for a leader and for a long poll."""
CONNECTIONS = 200
RANDOM = SystemRandom()


@cache
def _believed() -> ssl.SSLContext:
    """Return the default SSL context. Loading the CAs takes about 100 ms, so all clients share it."""
    return httpx.create_ssl_context()


class HttpTransport:
    """The HTTP implementation of ``Transport``.

    Appends to a stream are sent one at a time, because requests on different connections could be reordered.
    """

    def __init__(
        self,
        url: str,
        token: Token | None = None,
        headers: codec.RequestHeaders | None = None,
        tls: Tls | None = None,
        client: httpx.AsyncClient | None = None,
        params: Mapping[str, str] | None = None,
    ) -> None:
        """Configure the transport. Connections are opened on first use.

        Args:
            url: The base URL of streams. Without a path, ``/v1/stream`` is assumed.
            token: A bearer token, or a function that provides one.
            headers: Extra headers for every request, or a function that provides them.
            tls: The CA and client certificate, or None for the system's CAs.
            client: An httpx client to use instead of a new one, for tests.
            params: Extra query parameters for every request.

        Raises:
            ValueError: A header is malformed or reserved.
        """
        self._base = codec.base_of(url)
        self._asked = partial(codec.headers_for_all, token, headers or {})
        self._always = None if callable(token) or callable(headers) else self._asked()
        """The common headers, or None if a function provides them for each request."""
        self._client = client or httpx.AsyncClient(
            verify=tls.for_http() if tls is not None else _believed(),
            timeout=httpx.Timeout(ATTEMPT_S, connect=CONNECT_S),
            limits=httpx.Limits(max_connections=CONNECTIONS),
        )
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per path, which keeps a single append in flight."""
        self._appends: set[asyncio.Task[AppendResult]] = set()
        self._requests: set[asyncio.Task[httpx.Response]] = set()
        self._params = dict(params or {})
        self._closed = False
        self.subscriptions = HttpSubscriptions(self._ask)

    # ---------------------------------------------------------------------------------------------------------- writes

    def begin_append(self, request: AppendRequest, timeout_s: float) -> "asyncio.Future[AppendResult]":
        """Start a POST, which waits for earlier appends to the same stream."""
        self._check()
        headers = codec.append_headers(request)
        turn = self._turns.get(request.path)
        if turn is None:
            turn = self._turns[request.path] = asyncio.Lock()
        task = asyncio.ensure_future(self._append(request, headers, timeout_s, turn))
        self._appends.add(task)
        task.add_done_callback(self._appends.discard)
        return task

    async def _append(
        self, request: AppendRequest, headers: codec.Headers, timeout_s: float, turn: asyncio.Lock
    ) -> AppendResult:
        end, begun = _now() + timeout_s, False
        try:
            try:
                async with asyncio.timeout(timeout_s):
                    await turn.acquire()
            except TimeoutError:
                why = f"no response to the previous append within {timeout_s:g} s; nothing was stored"
                raise errors.UnavailableError(why) from None
            try:
                begun = True
                repeats = request.is_idempotent
                answer = await self._ask("POST", request.path, end, headers, request.body, repeats=repeats)
                return codec.appended(request, answer)
            finally:
                turn.release()
        except asyncio.CancelledError:
            if not self._closed:
                raise
            if begun:
                raise errors.OutcomeUnknownError("the client was closed; it may or may not have happened") from None
            raise errors.ClientClosedError("the client was closed; nothing was stored") from None

    async def create(self, request: CreateRequest, timeout_s: float) -> CreateResult:
        """Send a PUT."""
        headers = codec.create_headers(request, self._base)
        return codec.created(await self._ask("PUT", request.path, _now() + timeout_s, headers, request.body))

    async def delete(self, path: str, timeout_s: float) -> bool:
        """Send a DELETE. Always return False, because HTTP does not report whether data is retained for forks."""
        await self._ask("DELETE", path, _now() + timeout_s, missing_is_done=True)
        return False

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        """Send a HEAD."""
        return codec.head(await self._ask("HEAD", path, _now() + timeout_s))

    async def list_streams(self, prefix: str, after: str, limit: int, timeout_s: float) -> list[ListedStream]:
        """Send a GET to the base URL."""
        params = {"prefix": prefix, "after": after, "limit": str(limit)}
        return codec.listed(await self._ask("GET", "", _now() + timeout_s, params=params))

    async def read(self, path: str, offset: Offset, max_bytes: int, timeout_s: float) -> Page:
        """Send a GET. ``max_bytes`` is ignored, because the server chooses the page size."""
        return codec.page(offset, await self._ask("GET", path, _now() + timeout_s, params={"offset": offset}))

    async def follow(self, path: str, offset: Offset, max_bytes: int) -> AsyncGenerator[Page, None]:
        """Yield pages from consecutive long polls (PROTOCOL 5.7)."""
        params = {"offset": offset}
        while True:
            answer = await self._attempt("GET", path, [], b"", params, _now() + ATTEMPT_S)
            page = codec.page(params["offset"], answer)
            yield page
            if page.closed:
                return
            params = codec.next_params(page, answer)

    # -------------------------------------------------------------------------------------------------------- requests

    async def _ask(
        self,
        method: str,
        path: str,
        end_s: float,
        headers: codec.Headers | None = None,
        body: bytes = b"",
        *,
        params: Mapping[str, str] | None = None,
        repeats: bool = True,
        missing_is_done: bool = False,
    ) -> codec.Answer:
        """Send a request and retry until the deadline. After an ambiguous failure, retry only if idempotent."""
        backoff, unknown = Backoff(RANDOM.random), False
        while True:
            begun_s = _now()
            try:
                answer = await self._attempt(method, path, headers or [], body, params, end_s)
            except DurableStreamError as error:
                if missing_is_done and unknown and isinstance(error, errors.StreamNotFoundError):
                    return codec.Answer(204, {}, b"")  # The earlier attempt deleted it.
                resent, unknown = unknown, unknown or error.maybe_applied
                may = (error.retryable and not isinstance(error, errors.StorageFullError)) or (
                    error.maybe_applied and repeats
                )
                wait_s = backoff.wait_s(getattr(error, "retry_after_s", 0.0))
                if method in CHANGES and not unknown:
                    may = may and may_end_in_time(_now() - begun_s, end_s - _now() - wait_s)
                if not may or _now() + wait_s >= end_s:
                    raised = _at_last(error, unknown=unknown, changes=method in CHANGES)
                    raise (raised.after_another() if resent and method in CHANGES else raised) from None
            else:
                return replace(answer, again=unknown)
            await asyncio.sleep(wait_s)

    async def _attempt(
        self,
        method: str,
        path: str,
        headers: codec.Headers,
        body: bytes,
        params: Mapping[str, str] | None,
        end_s: float,
    ) -> codec.Answer:
        self._check()
        more = self._asked() if self._always is None else self._always
        if any(name == b"authorization" for name, _ in headers):  # A worker's lease token replaces the client's token.
            more = [each for each in more if each[0] != b"authorization"]
        url = f"{self._base}/{codec.quote_path(path)}" if path else self._base
        left_s = max(min(ATTEMPT_S, end_s - _now()), 0.001)
        request = asyncio.ensure_future(
            self._client.request(
                method,
                url,
                headers=[*more, *headers],
                content=body,
                params={**self._params, **(params or {})} or None,
                timeout=httpx.Timeout(left_s, connect=min(CONNECT_S, left_s)),
            )
        )
        self._requests.add(request)
        request.add_done_callback(self._requests.discard)
        try:
            response = await request
        except asyncio.CancelledError:
            if not self._closed:
                raise  # The caller was cancelled.
            if method in CHANGES:
                raise errors.OutcomeUnknownError("the client was closed; it may or may not have happened") from None
            raise errors.ClientClosedError("this client was closed") from None
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout) as error:
            raise errors.UnavailableError(f"cannot connect to {self._base}: {_words(error)}") from None
        except httpx.TransportError as error:
            if method in ("GET", "HEAD"):
                raise errors.UnavailableError(f"no response from {self._base}: {_words(error)}") from None
            why = f"no response from {self._base}: {_words(error)}; it may or may not have happened"
            raise errors.OutcomeUnknownError(why) from None
        answer = codec.Answer(response.status_code, response.headers, response.content)
        if response.status_code >= 300 and not codec.is_rejection(path, response.status_code):
            sent = response.request.url.raw_path.decode()
            raise error_of(answer, Asked(method, sent, headers))
        return answer

    def _check(self) -> None:
        if self._closed:
            raise errors.ClientClosedError("this client was closed")

    async def aclose(self) -> None:
        """Cancel all requests and close the connection pool."""
        self._closed = True
        waiting = [*self._appends, *self._requests]
        for task in waiting:
            task.cancel()
        if waiting:
            await asyncio.wait(waiting)
        await self._client.aclose()


def _at_last(error: DurableStreamError, *, unknown: bool, changes: bool) -> DurableStreamError:
    """Return the error to raise after the last attempt, given that an earlier one may have taken effect."""
    if changes and unknown and (error.retryable or isinstance(error, errors.ClientClosedError)):
        return errors.OutcomeUnknownError(f"{error}; an earlier attempt may have taken effect")
    return error


def _words(error: Exception) -> str:
    return str(error) or type(error).__name__


def _now() -> float:
    return asyncio.get_running_loop().time()
