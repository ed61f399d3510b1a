"""The interface between the transport and an HTTP client, which sends each request exactly once."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from durable_streams_client.transport.http.codec import Headers


class Request(NamedTuple):
    """One HTTP request. ``url`` is percent-encoded and includes the query. Header names are lower-case."""

    method: str
    url: str
    headers: Headers
    body: bytes
    timeout_s: float
    """The limit of each step: the wait for a connection, the upload, and each wait for data of the response."""


@dataclass(frozen=True, slots=True)
class StreamedResponse:
    """A response whose body is unread. The caller must call ``aclose``. ``headers`` is keyed by lower-case name."""

    status: int
    headers: Mapping[str, str]
    chunks: AsyncIterator[bytes]
    """The body, still in its content coding. The iteration may raise ``ExchangeError``."""
    aclose: Callable[[], Awaitable[None]]
    is_close_delimited: bool = False
    """Whether only the end of the connection marks the end of the body (RFC 9112 6.3)."""


class ExchangeError(Exception):
    """A request got no complete response.

    Attributes:
        was_sent: False only if no byte of the request was written, so that it certainly had no effect.
        is_timeout: Whether a step of the request has timed out.
        is_disconnect: Whether the server has closed or reset an established connection.
        redirected_to: The URL that has failed, without its query, if a redirect has led to it.
    """

    def __init__(
        self, cause: str, *, was_sent: bool = True, is_timeout: bool = False, is_disconnect: bool = False
    ) -> None:
        super().__init__(cause)
        self.was_sent = was_sent
        self.is_timeout = is_timeout
        self.is_disconnect = is_disconnect
        self.redirected_to = ""


class HttpClient(Protocol):
    """A client that neither repeats a request nor follows a redirect."""

    async def send(self, request: Request) -> StreamedResponse:
        """Send a request, and return when the response's headers have arrived. Raise ``ExchangeError`` otherwise."""
        ...

    async def aclose(self) -> None:
        """Close all connections."""
        ...


def merge_headers(fields: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return a response's headers by lower-case name. The values of a repeated header are joined with commas."""
    headers: dict[str, str] = {}
    for field_name, field_value in fields:
        name = field_name.lower()
        value = field_value.rstrip(" \t")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers


def has_framing(headers: Mapping[str, str]) -> bool:
    """Return whether the headers of an HTTP/1 response tell where its body ends."""
    return "content-length" in headers or "transfer-encoding" in headers
