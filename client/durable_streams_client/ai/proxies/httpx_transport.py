"""A transport for httpx and httpx2 that sends requests through the durable proxy of a node or gateway."""

import asyncio
import contextlib
import importlib
import logging
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any, Self
from uuid import uuid4

from durable_streams_client._internal.tasks import wait_shielded
from durable_streams_client.ai.chats.remote_calls import REMOTE_CALLS, RemoteCall
from durable_streams_client.ai.proxies import httpx_bodies
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.http.missing_route import is_bare_not_found
from durable_streams_common.user_agent import USER_AGENT
from durable_streams_proto.proxy_headers import REQUEST_NAME, restore_headers

if TYPE_CHECKING:
    import httpx
    import httpx2

    class _Transport(httpx.AsyncBaseTransport, httpx2.AsyncBaseTransport):
        async def handle_async_request(self, request: Any) -> Any: ...

else:
    _Transport = object  # Each library rejects the other's objects, so neither can be the base class at run time.

log = logging.getLogger(__name__)

REQUEST_NAME_HEADER = REQUEST_NAME.decode()
ABORT_TIMEOUT_S = 10.0
"""The time for which an abort is retried."""
READ_TIMEOUT_S = 90.0
"""The timeout for reading a recorded response. It exceeds the server's long-poll timeout."""
RESPONSE_TIMEOUT_S = 630.0
"""The default wait for response headers. It slightly exceeds the proxy's own upstream timeout."""
RETRY_DELAY_S = 0.5
"""The delay before a failed read or abort is retried."""
REQUEST_ABORTED = 410
TOO_MANY_REQUESTS = 429
MAX_READ_FAILURES = 60
"""The number of consecutive failed reads after which the response is abandoned."""

_UNSENT_HEADERS = (b"host", b"content-length", b"transfer-encoding")


class DurableTransport(_Transport):
    """An httpx or httpx2 transport whose responses survive broken connections and restarts.

    ::

        http = httpx2.AsyncClient(transport=DurableTransport("http://127.0.0.1:4437/v1/proxy", secret))
        client = openai.AsyncOpenAI(http_client=http)

    The proxy records each response in a stream. If the connection breaks, the transport resumes from the last offset.
    If a request has a ``Durable-Request`` header, a later request with the same value (after a restart, for example)
    receives the recorded response, and the model is not called again.

    If a request is sent while ``AiSdkChats`` or ``TanStackChats`` generates a response, stopping that response
    aborts the request. A shutdown aborts it only if it has no name.

    The OpenAI and Anthropic packages have moved from httpx to httpx2, and neither library accepts the other's objects.
    This transport works with both.
    """

    def __init__(
        self,
        proxy_url: str,
        secret: str,
        *,
        transport: "httpx.AsyncBaseTransport | httpx2.AsyncBaseTransport | None" = None,  # noqa: UP037 (introspection)
    ) -> None:
        """Configure the transport. Connections are opened on first use.

        Args:
            proxy_url: The URL of the proxy, ``http://HOST:PORT/v1/proxy``.
            secret: One of the values of the server's ``proxy.secret`` setting, or a token with the ``proxy`` scope.
            transport: The transport for connections to the proxy, from the same library as the client that uses this
                transport. Defaults to that library's standard transport.
        """
        self._proxy_url = proxy_url
        self._secret = secret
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
            httpx.TransportError: The proxy is unreachable. An httpx2 client raises the httpx2 equivalent.
        """
        http = importlib.import_module(type(request).__module__.partition(".")[0])
        if self._client is None:
            self._client = self._create_client(http)
            httpx_bodies.restrict_codings(self._client)
        response = await self._send(http, await self._build_proxy_request(http, request))
        if response.status_code != 201:
            # Return the upstream server's error, or the proxy's own if there was no upstream response.
            status = int(response.headers.get("upstream-status", response.status_code))
            headers = http.Headers(restore_headers(response.headers.raw))
            headers.setdefault("content-type", response.headers.get("content-type", "text/plain"))
            return http.Response(status, headers=headers, stream=http.ByteStream(response.content), request=request)
        return self._build_response(http, response, request)

    async def aclose(self) -> None:
        """Close all connections to the proxy."""
        if self._client is not None:
            await self._client.aclose()

    def _create_client(self, http: Any) -> Any:
        return http.AsyncClient(
            transport=self._transport,
            headers={"user-agent": USER_AGENT},
            timeout=http.Timeout(10.0, read=READ_TIMEOUT_S),
            limits=http.Limits(max_connections=None, max_keepalive_connections=100),
        )

    async def _send(self, http: Any, request: Any) -> Any:
        """Send a request to the proxy, and let a stop of the current response abort it."""
        if (calls := REMOTE_CALLS.get()) is None:
            return await self._client.send(request)
        given_name = request.headers.get(REQUEST_NAME_HEADER)
        # Until the response starts, only a name can identify the request.
        name = request.headers[REQUEST_NAME_HEADER] = given_name or uuid4().hex
        sending = asyncio.create_task(self._client.send(request))
        sending.add_done_callback(_status_of)  # Retrieves the exception, even if the caller was cancelled.
        calls.append(RemoteCall(partial(self._abort, http, name, sending), is_resumable=bool(given_name)))
        return await wait_shielded(sending)

    async def _abort(self, http: Any, name: str, sending: asyncio.Task[Any]) -> None:
        """Abort a request. An abort can overtake it, so repeat the abort until the proxy has answered the request."""
        try:
            async with asyncio.timeout(ABORT_TIMEOUT_S):
                while not sending.done():
                    await self._try_abort(http, self._proxy_url, name)
                    await asyncio.wait([sending], timeout=RETRY_DELAY_S)
                status = _status_of(sending)
                # Prefer the signed URL, which cannot refer to a later request with the same name.
                url = _recording_url(sending.result()) if status == 201 else self._proxy_url
                while status != REQUEST_ABORTED and not await self._try_abort(http, url, name):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_DELAY_S)
        except TimeoutError:
            log.warning("failed to abort proxied request", extra={"fields": {"request": name}})
        finally:
            sending.cancel()

    async def _try_abort(self, http: Any, url: str, name: str) -> bool:
        """Send one abort, and return whether the proxy has accepted it."""
        headers = {b"authorization": f"Bearer {self._secret}".encode(), REQUEST_NAME: name.encode()}
        # A model client that lives only as long as the response has already closed this transport.
        connection = self._create_client(http) if self._client.is_closed else contextlib.nullcontext(self._client)
        try:
            async with connection as client:
                response = await client.patch(http.URL(url).copy_merge_params({"action": "abort"}), headers=headers)
        except http.HTTPError:
            return False
        return bool(response.is_success)

    async def _build_proxy_request(self, http: Any, request: Any) -> Any:
        """Wrap a request for the proxy. The only default header that this adds is ``User-Agent``."""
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
        if "user-agent" not in request.headers:
            headers.append((b"user-agent", USER_AGENT.encode()))
        timeout = http.Timeout(10.0, read=request.extensions.get("timeout", {}).get("read", RESPONSE_TIMEOUT_S))
        content = await request.aread()
        return http.Request(
            "POST", self._proxy_url, headers=headers, content=content, extensions={"timeout": timeout.as_dict()}
        )

    def _build_response(self, http: Any, head: Any, request: Any) -> Any:
        """Rebuild the upstream response from ``head``, a response of the proxy that describes the recording."""
        url = _recording_url(head)
        status = int(head.headers["upstream-status"])
        response = http.Response(status, content=self._stream_body(http, url), request=request)
        # Passing the headers to the constructor would add Transfer-Encoding to them.
        response.headers = http.Headers(restore_headers(head.headers.raw))
        response.headers["durable-location"] = url
        return response

    async def _stream_body(self, http: Any, url: str) -> AsyncIterator[bytes]:
        """Yield a recorded response body from its start, resuming after failed reads."""
        offset = "-1"
        failures = 0
        mode = {"paged": "true"}
        while True:
            request = self._client.build_request("GET", http.URL(url).copy_merge_params({"offset": offset, **mode}))
            try:
                response, content = await httpx_bodies.fetch(self._client, request)
                if response.status_code not in (200, 204):
                    # The message of raise_for_status() would disclose the signed URL.
                    message = f"the proxy returned status {response.status_code}"
                    raise http.HTTPStatusError(message, request=response.request, response=response)
            except (http.HTTPError, DurableStreamError) as error:
                failures += 1
                is_permanent = isinstance(error, http.HTTPStatusError) and not _is_temporary(error.response)
                if is_permanent or failures == MAX_READ_FAILURES:
                    raise http.ReadError(f"failed to resume the response: {error}") from error
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            failures = 0
            offset = response.headers["stream-next-offset"]
            if content:
                yield content
            if "stream-closed" in response.headers:
                outcome = response.headers.get("upstream-outcome", "complete")
                if outcome != "complete":
                    raise http.RemoteProtocolError(f"upstream response is incomplete: {outcome}")
                return
            if "stream-up-to-date" in response.headers:
                mode = {"live": "long-poll"}


def _is_temporary(response: Any) -> bool:
    """Return whether a failed read of a recording may succeed if it is repeated."""
    # The server has created the recording, so a bare 404 comes from a reverse proxy. MAX_READ_FAILURES limits the wait.
    status: int = response.status_code
    return status >= 500 or status == TOO_MANY_REQUESTS or is_bare_not_found(status, response.headers)


def _recording_url(created: Any) -> str:
    return str(created.url.join(created.headers["location"]))


def _status_of(sending: asyncio.Task[Any]) -> int | None:
    """Return the status with which the proxy has answered a request, or None if it has not."""
    has_response = sending.done() and not sending.cancelled() and sending.exception() is None
    return sending.result().status_code if has_response else None
