"""Clients on httpx or httpx2, made durable: what they ask goes through the proxy of a node or gateway.

::

    http = httpx2.AsyncClient(transport=DurableTransport("http://127.0.0.1:4437/v1/proxy", secret))
    client = openai.AsyncOpenAI(http_client=http)

OpenAI's and Anthropic's packages were on httpx, and are on httpx2 now; each takes nothing of the other.

A connection that breaks is no end of an answer: it is read on from where it was. With a name, given as the header
``Durable-Request``, a request that is made again, after a restart say, gets the answer to the first one, and the model
is not asked twice.
"""

import asyncio
import importlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

if TYPE_CHECKING:
    import httpx
    import httpx2

    class _Transport(httpx.AsyncBaseTransport, httpx2.AsyncBaseTransport):
        async def handle_async_request(self, request: Any) -> Any: ...

else:
    _Transport = object  # Either library refuses what is of the other.

REQUEST_NAME = "durable-request"
SILENCE_S = 90.0
"""Of whoever reads an answer: a long-poll ends sooner."""
ANSWER_S = 630.0
"""So long an answer may take to begin, if whoever asks does not say it: a little longer than a proxy waits."""
WAIT_S = 0.5
"""Before reading on after a failure."""
TOO_MANY = 429
GONE = (401, 403, 404, 410)
"""The URL of an answer holds no longer, or the answer is there no more."""
PATIENCE = 60
"""Failures in a row."""


class ResumeStore(Protocol):
    """Keeps where answers are, by the names of their requests."""

    async def load(self, name: str) -> str | None:
        """The URL that was saved; None: there is none."""
        ...

    async def save(self, name: str, url: str) -> None:
        """Keep it for a day, or as long as the proxy keeps answers."""
        ...


class FileResumeStore:
    """In a folder, a file for each."""

    def __init__(self, folder: str | Path) -> None:
        self._folder = Path(folder)

    async def load(self, name: str) -> str | None:
        """See ``ResumeStore``."""
        try:
            return await asyncio.to_thread(self._file(name).read_text)
        except FileNotFoundError:
            return None

    async def save(self, name: str, url: str) -> None:
        """See ``ResumeStore``. Raises OSError."""
        await asyncio.to_thread(self._file(name).write_text, url)

    def _file(self, name: str) -> Path:
        return self._folder / f"{name.encode().hex()}.url"


class MemoryResumeStore:
    """For as long as this object."""

    def __init__(self) -> None:
        self._urls: dict[str, str] = {}

    async def load(self, name: str) -> str | None:
        """See ``ResumeStore``."""
        return self._urls.get(name)

    async def save(self, name: str, url: str) -> None:
        """See ``ResumeStore``."""
        self._urls[name] = url


class DurableTransport(_Transport):
    """See the module."""

    def __init__(
        self,
        proxy: str,
        secret: str,
        *,
        store: ResumeStore | None = None,
        transport: "httpx.AsyncBaseTransport | httpx2.AsyncBaseTransport | None" = None,
    ) -> None:
        """Which proxy.

        Args:
            proxy: its URL, ``http://HOST:PORT/v1/proxy``.
            secret: one of its ``proxy.secret``.
            store: where answers are; None: kept in memory.
            transport: to the proxy, of the library that this one is used with; None: its own.
        """
        self._proxy = proxy
        self._secret = secret
        self._store = store or MemoryResumeStore()
        self._transport = transport
        self._client: Any = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def handle_async_request(self, request: Any) -> Any:
        """See httpx."""
        http = importlib.import_module(type(request).__module__.partition(".")[0])
        if self._client is None:
            self._client = http.AsyncClient(
                transport=self._transport,
                timeout=http.Timeout(10.0, read=SILENCE_S),
                limits=http.Limits(max_connections=None, max_keepalive_connections=100),
            )
        name = request.headers.pop(REQUEST_NAME, "")
        url = await self._store.load(name) if name else None
        if url is not None and (kind := await self._kept(http, url)) is not None:
            return self._response(http, url, kind, request)
        headers = [(key, value) for key, value in request.headers.raw if key.lower() not in (b"host", b"authorization")]
        if (authorization := request.headers.get("authorization")) is not None:
            headers.append((b"upstream-authorization", authorization.encode()))
        headers += [
            (b"authorization", f"Bearer {self._secret}".encode()),
            (b"upstream-url", str(request.url).encode()),
            (b"upstream-method", request.method.encode()),
        ]
        read_s = request.extensions.get("timeout", {}).get("read", ANSWER_S)
        made = await self._client.post(
            self._proxy, headers=headers, content=await request.aread(), timeout=http.Timeout(10.0, read=read_s)
        )
        if made.status_code != 201:
            # What the server that was to be asked said, or the proxy in its place.
            status = int(made.headers.get("upstream-status", made.status_code))
            kind = made.headers.get("upstream-content-type", made.headers.get("content-type", "text/plain"))
            return http.Response(status, headers={"content-type": kind}, content=made.content, request=request)
        url = str(made.url.join(made.headers["location"]))
        if name:
            await self._store.save(name, url)
        return self._response(http, url, made.headers["upstream-content-type"], request)

    async def aclose(self) -> None:
        """See httpx."""
        if self._client is not None:
            await self._client.aclose()

    async def _kept(self, http: Any, url: str) -> str | None:
        """The content type of the answer of before; None: it is gone, or did not come to its end.

        Raises httpx.TransportError: nobody can say. To ask the model once more would be paid for once more.
        """
        head = await self._client.get(http.URL(url).copy_merge_params({"offset": "now"}))
        if head.status_code == 200:
            is_whole = "stream-closed" not in head.headers or head.headers.get("upstream-outcome") in (None, "complete")
            return head.headers["upstream-content-type"] if is_whole else None
        if head.status_code in GONE:
            return None
        raise http.ReadError(f"whether there is an answer already cannot be said now: {head.status_code}")

    def _response(self, http: Any, url: str, content_type: str, request: Any) -> Any:
        headers = {"content-type": content_type, "durable-location": url}
        return http.Response(200, headers=headers, content=self._body(http, url), request=request)

    async def _body(self, http: Any, url: str) -> AsyncIterator[bytes]:
        """An answer from its start, whatever breaks in between."""
        offset, failures = "-1", 0
        more: dict[str, str] = {}
        while True:
            try:
                read = await self._client.get(http.URL(url).copy_merge_params({"offset": offset, **more}))
                if read.status_code not in (200, 204):
                    read.raise_for_status()
            except http.HTTPError as error:
                failures += 1
                status = error.response.status_code if isinstance(error, http.HTTPStatusError) else 500
                given_up = status < 500 and status != TOO_MANY
                if given_up or failures == PATIENCE:
                    raise http.ReadError(f"the answer cannot be read on: {error}") from error
                await asyncio.sleep(WAIT_S)
                continue
            failures, offset = 0, read.headers["stream-next-offset"]
            if read.content:
                yield read.content
            if "stream-closed" in read.headers:
                outcome = read.headers.get("upstream-outcome", "complete")
                if outcome != "complete":
                    raise http.RemoteProtocolError(f"the answer is not whole: {outcome}")
                return
            if "stream-up-to-date" in read.headers:
                more = {"live": "long-poll"}
