"""Reading through the application, for pages that cannot reach the cluster, or may not read everything."""

import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from urllib.parse import quote

import httpx
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client.transport.tls import Tls

Allow = Callable[[Request, str], bool | Awaitable[bool]]

PASSED = ("offset", "live", "cursor")
KEPT_HERE = frozenset(("connection", "content-encoding", "content-length", "date", "keep-alive", "transfer-encoding"))
END, DATA = b"\n\n", b"event: data\n"
SILENCE_S = 90.0
"""Longer than a live read says nothing."""


class ReadProxy:
    """An ASGI application that reads streams for whoever may.

    ::

        app.mount("/streams", ReadProxy("http://127.0.0.1:4437", allow))

        async def allow(request: Request, path: str) -> bool:
            return path.startswith(f"chats/{request.session['chat']}/")

    ``GET /streams/PATH`` is answered as the cluster answers ``GET /v1/stream/PATH``, live reads as they come.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        allow: Allow,
        *,
        headers: Mapping[str, str] | None = None,
        tls: Tls | None = None,
    ) -> None:
        """Where to read.

        Args:
            urls: of nodes or gateways, ``http://HOST:PORT``; when one does not answer, the next one is asked.
            allow: whether this request may read the stream at this path.
            headers: of the requests to it, such as ``Authorization``.
            tls: whom to believe, and what to show; None: this machine knows whom to believe.

        Raises:
            OSError: a file of ``tls`` cannot be read.
        """
        self._urls = [each.rstrip("/") for each in ([urls] if isinstance(urls, str) else urls)]
        self._allow = allow
        self._headers = dict(headers or {})
        self._verify = tls.for_http() if tls is not None else True
        self._client: httpx.AsyncClient | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3)."""
        if scope["type"] != "http":
            return
        await (await self._answer(Request(scope, receive)))(scope, receive, send)

    async def aclose(self) -> None:
        """End all connections to the cluster."""
        if self._client is not None:
            await self._client.aclose()
            self._client = None

    async def _answer(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("here streams are only read", 405, {"Allow": "GET, HEAD"})
        root: str = request.scope.get("root_path", "")
        path = request.scope["path"].removeprefix(root).lstrip("/")
        if not {"", ".", ".."}.isdisjoint(path.split("/")):
            return PlainTextResponse("no stream has such a path", 404)  # It could lead past what is allowed.
        allowed = self._allow(request, path)
        if not (await allowed if inspect.isawaitable(allowed) else allowed):
            return PlainTextResponse("this stream is not for you", 403)
        if self._client is None:
            self._client = httpx.AsyncClient(
                verify=self._verify,
                timeout=httpx.Timeout(10.0, read=SILENCE_S),
                limits=httpx.Limits(max_connections=None, max_keepalive_connections=100),
            )
        headers = {**self._headers, "accept-encoding": "identity"}
        if (tag := request.headers.get("if-none-match")) is not None:
            headers["if-none-match"] = tag
        params = {name: value for name, value in request.query_params.items() if name in PASSED}
        try:
            found = await self._ask(self._client, request.method, f"/v1/stream/{quote(path)}", params, headers)
        except httpx.TransportError as error:
            return PlainTextResponse(f"the cluster does not answer: {error}", 503, {"Retry-After": "1"})
        # Who may read it is decided here, so nobody in between keeps it.
        passed = {name: value for name, value in found.headers.items() if name not in KEPT_HERE}
        passed |= {"cache-control": "no-store", "x-accel-buffering": "no"}
        if found.is_closed:
            return Response(found.content, found.status_code, passed)
        return StreamingResponse(_events(found), found.status_code, passed)

    async def _ask(
        self, client: httpx.AsyncClient, method: str, path: str, params: Mapping[str, str], headers: Mapping[str, str]
    ) -> httpx.Response:
        """One node after the other, beginning with the one that answered last.

        Of events the head is here, of all else the whole answer. Raises httpx.TransportError: none answers.
        """
        *others, last = self._urls  # As they are now: other requests change them meanwhile.
        for url in others:
            with contextlib.suppress(httpx.TransportError):
                return await self._ask_one(url, client, method, path, params, headers)
            if self._urls[0] == url:
                self._urls.append(self._urls.pop(0))
        return await self._ask_one(last, client, method, path, params, headers)

    async def _ask_one(
        self,
        url: str,
        client: httpx.AsyncClient,
        method: str,
        path: str,
        params: Mapping[str, str],
        headers: Mapping[str, str],
    ) -> httpx.Response:
        asked = client.build_request(method, f"{url}{path}", params=params, headers=headers)
        found = await client.send(asked, stream=True)
        if found.headers.get("content-type") != "text/event-stream":
            await found.aread()
        return found


async def _events(found: httpx.Response) -> AsyncIterator[bytes]:
    """Events as they come, data never without the offset that follows it.

    When the node dies, the answer ends as if its time were up: the page comes back with the last offset, and reads what
    it was not given.
    """
    held = bytearray()
    begin = looked = 0  # Of the event that is not whole yet; and how far its end is not: one may come in many pieces.
    try:
        async for piece in found.aiter_raw():
            held += piece
            told = 0
            while (end := held.find(END, max(begin, looked))) >= 0:
                end += len(END)
                if not held.startswith(DATA, begin):
                    told = end
                begin = end
            if told:
                yield bytes(held[:told])
                del held[:told]
                begin -= told
            looked = len(held) - len(END) + 1
    except httpx.TransportError:
        pass
    finally:
        await found.aclose()
