"""A transport for httpx and httpx2 that sends requests through the durable proxy of a node or gateway."""

import asyncio
import importlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

from durable_streams_common.fsync import replace_file
from durable_streams_proto.proxy_headers import restore_headers

if TYPE_CHECKING:
    import httpx
    import httpx2

    class _Transport(httpx.AsyncBaseTransport, httpx2.AsyncBaseTransport):
        async def handle_async_request(self, request: Any) -> Any: ...

else:
    _Transport = object  # Each library rejects the other's objects, so neither can be the base class at run time.

REQUEST_NAME_HEADER = "durable-request"
READ_TIMEOUT_S = 90.0
"""The timeout for reading a recorded response. It exceeds the server's long-poll timeout."""
RESPONSE_TIMEOUT_S = 630.0
"""The default wait for response headers. It slightly exceeds the proxy's own upstream timeout."""
RETRY_DELAY_S = 0.5
"""The delay before a failed read is retried."""
TOO_MANY_REQUESTS = 429
GONE_STATUSES = (401, 403, 404, 410)
"""Statuses that mean that a response's signed URL is no longer valid, or that the response was deleted."""
MAX_READ_FAILURES = 60
"""The number of consecutive failed reads after which the response is abandoned."""

_UNSENT_HEADERS = (b"host", b"content-length", b"transfer-encoding", REQUEST_NAME_HEADER.encode())


class ResumeStore(Protocol):
    """Storage for the URLs of recorded responses, keyed by the ``Durable-Request`` header."""

    async def load(self, name: str) -> str | None:
        """Look up the response URL of an earlier request.

        Args:
            name: The request's ``Durable-Request`` header.

        Returns:
            The saved URL, or None if there is none.
        """
        ...

    async def save(self, name: str, url: str) -> None:
        """Save a response URL. Keep it for as long as the proxy retains responses (one day by default).

        Args:
            name: The request's ``Durable-Request`` header.
            url: The signed URL of the recorded response.
        """
        ...


class FileResumeStore:
    """A ``ResumeStore`` that keeps one file per request, so that it survives restarts."""

    def __init__(self, directory: str | Path) -> None:
        """Create a store without accessing the file system.

        Args:
            directory: An existing directory for the files. They are never deleted automatically.
        """
        self._directory = Path(directory)

    async def load(self, name: str) -> str | None:
        """Look up the response URL of an earlier request.

        Args:
            name: The request's ``Durable-Request`` header.

        Returns:
            The saved URL, or None if there is none.

        Raises:
            OSError: The file exists but cannot be read.
        """
        try:
            return await asyncio.to_thread(self._path_for(name).read_text)
        except FileNotFoundError:
            return None

    async def save(self, name: str, url: str) -> None:
        """Save a response URL, atomically replacing any earlier one with the same name.

        Args:
            name: The request's ``Durable-Request`` header.
            url: The signed URL of the recorded response.

        Raises:
            OSError: The file cannot be written.
        """
        await asyncio.to_thread(replace_file, self._path_for(name), url.encode())

    def _path_for(self, name: str) -> Path:
        return self._directory / f"{name.encode().hex()}.url"


class MemoryResumeStore:
    """A ``ResumeStore`` that keeps URLs in memory."""

    def __init__(self) -> None:
        self._urls: dict[str, str] = {}

    async def load(self, name: str) -> str | None:
        """Return the saved URL, or None if there is none."""
        return self._urls.get(name)

    async def save(self, name: str, url: str) -> None:
        """Save a response URL, replacing any earlier one with the same name."""
        self._urls[name] = url


class DurableTransport(_Transport):
    """An httpx or httpx2 transport whose responses survive broken connections and restarts.

    ::

        http = httpx2.AsyncClient(transport=DurableTransport("http://127.0.0.1:4437/v1/proxy", secret))
        client = openai.AsyncOpenAI(http_client=http)

    The proxy records each response in a stream. If the connection breaks, the transport resumes from the last offset.
    If a request has a ``Durable-Request`` header, a later request with the same value (after a restart, for example)
    receives the recorded response, and the model is not called again.

    The OpenAI and Anthropic packages have moved from httpx to httpx2, and neither library accepts the other's objects.
    This transport works with both.
    """

    def __init__(
        self,
        proxy_url: str,
        secret: str,
        *,
        store: ResumeStore | None = None,
        transport: "httpx.AsyncBaseTransport | httpx2.AsyncBaseTransport | None" = None,
    ) -> None:
        """Configure the transport. Connections are opened on first use.

        Args:
            proxy_url: The URL of the proxy, ``http://HOST:PORT/v1/proxy``.
            secret: One of the values of the server's ``proxy.secret`` setting.
            store: The storage for the response URLs of named requests. Defaults to an in-memory store.
            transport: The transport for connections to the proxy, from the same library as the client that uses this
                transport. Defaults to that library's standard transport.
        """
        self._proxy_url = proxy_url
        self._secret = secret
        self._store = store or MemoryResumeStore()
        self._transport = transport
        self._client: Any = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request through the proxy. The httpx or httpx2 client calls this method.

        Args:
            request: The ``httpx.Request`` or ``httpx2.Request`` for the upstream server.

        Returns:
            A response of the same library, with the status, headers and body of the upstream server, or of the proxy
            if there is no upstream response. Cookies, credentials and hop-by-hop headers are removed. On success, the
            body streams from the recording, and the ``Durable-Location`` header is the recording's signed URL. Reading
            the body raises ``ReadError`` if it cannot be resumed, or ``RemoteProtocolError`` if the upstream response
            ended prematurely.

        Raises:
            httpx.TransportError: The proxy is unreachable, or it could not report whether a named request already has a
                response. An httpx2 client raises the httpx2 equivalent.
        """
        http = importlib.import_module(type(request).__module__.partition(".")[0])
        if self._client is None:
            self._client = http.AsyncClient(
                transport=self._transport,
                timeout=http.Timeout(10.0, read=READ_TIMEOUT_S),
                limits=http.Limits(max_connections=None, max_keepalive_connections=100),
            )
        name = request.headers.get(REQUEST_NAME_HEADER)
        url = await self._store.load(name) if name else None
        if url is not None and (head := await self._find_recording(http, url)) is not None:
            return self._build_response(http, url, head, request)
        response = await self._client.send(await self._build_proxy_request(http, request))
        if response.status_code != 201:
            # Return the upstream server's error, or the proxy's own if there was no upstream response.
            status = int(response.headers.get("upstream-status", response.status_code))
            headers = http.Headers(restore_headers(response.headers.raw))
            headers.setdefault("content-type", response.headers.get("content-type", "text/plain"))
            return http.Response(status, headers=headers, stream=http.ByteStream(response.content), request=request)
        url = str(response.url.join(response.headers["location"]))
        if name:
            await self._store.save(name, url)
        return self._build_response(http, url, response, request)

    async def aclose(self) -> None:
        """Close all connections to the proxy."""
        if self._client is not None:
            await self._client.aclose()

    async def _build_proxy_request(self, http: Any, request: Any) -> Any:
        """Wrap a request for the proxy. Unlike ``AsyncClient.post``, this adds no default headers."""
        headers = [
            (b"upstream-authorization" if name.lower() == b"authorization" else name, value)
            for name, value in request.headers.raw
            if name.lower() not in _UNSENT_HEADERS
        ]
        headers += [
            (b"authorization", f"Bearer {self._secret}".encode()),
            # The client has already turned the URL's user name and password into an Authorization header.
            (b"upstream-url", str(request.url.copy_with(userinfo=b"", fragment=None)).encode()),
            (b"upstream-method", request.method.encode()),
        ]
        timeout = http.Timeout(10.0, read=request.extensions.get("timeout", {}).get("read", RESPONSE_TIMEOUT_S))
        content = await request.aread()
        return http.Request(
            "POST", self._proxy_url, headers=headers, content=content, extensions={"timeout": timeout.as_dict()}
        )

    async def _find_recording(self, http: Any, url: str) -> Any:
        """Return the proxy's response to an empty read of a recording, or None if it is gone or ended prematurely.

        Raises:
            httpx.TransportError: The state of the response is unknown. The request must not be repeated in this case,
                because the model provider would charge for it again.
        """
        head = await self._client.get(http.URL(url).copy_merge_params({"offset": "now"}))
        if head.status_code == 200:
            outcome = head.headers.get("upstream-outcome")
            is_usable = "stream-closed" not in head.headers or outcome in (None, "complete")
            return head if is_usable else None
        if head.status_code in GONE_STATUSES:
            return None
        raise http.ReadError(f"cannot check for a recorded response: the proxy returned HTTP {head.status_code}")

    def _build_response(self, http: Any, url: str, head: Any, request: Any) -> Any:
        """Rebuild the upstream response from ``head``, a response of the proxy that describes the recording."""
        status = int(head.headers["upstream-status"])
        response = http.Response(status, content=self._stream_body(http, url), request=request)
        # Passing the headers to the constructor would add Transfer-Encoding to them.
        response.headers = http.Headers(restore_headers(head.headers.raw))
        response.headers["durable-location"] = url
        return response

    async def _stream_body(self, http: Any, url: str) -> AsyncIterator[bytes]:
        """Yield a recorded response body from its start, resuming after failed reads."""
        offset, failures = "-1", 0
        mode = {"paged": "true"}
        while True:
            try:
                response = await self._client.get(http.URL(url).copy_merge_params({"offset": offset, **mode}))
                if response.status_code not in (200, 204):
                    response.raise_for_status()
            except http.HTTPError as error:
                failures += 1
                status = error.response.status_code if isinstance(error, http.HTTPStatusError) else 500
                is_permanent = status < 500 and status != TOO_MANY_REQUESTS
                if is_permanent or failures == MAX_READ_FAILURES:
                    raise http.ReadError(f"failed to resume the response: {error}") from error
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            failures, offset = 0, response.headers["stream-next-offset"]
            if response.content:
                yield response.content
            if "stream-closed" in response.headers:
                outcome = response.headers.get("upstream-outcome", "complete")
                if outcome != "complete":
                    raise http.RemoteProtocolError(f"upstream response is incomplete: {outcome}")
                return
            if "stream-up-to-date" in response.headers:
                mode = {"live": "long-poll"}
