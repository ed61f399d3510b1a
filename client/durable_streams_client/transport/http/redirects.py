"""Following of the redirects of reads."""

from urllib.parse import parse_qs, urljoin, urlsplit

from durable_streams_client._internal.urls import redact_url
from durable_streams_client.errors import AuthenticationError, DurableStreamError
from durable_streams_client.transport.http.exchange import ExchangeError, HttpClient, Request, StreamedResponse

MAX_REDIRECTS = 20
_STATUSES = (301, 302, 303, 307, 308)
_DEFAULT_PORTS = {"http": 80, "https": 443}
_ORIGIN_HEADERS = (b"authorization", b"cookie", b"host")
"""The headers that are not sent to another origin."""


class RedirectingClient:
    """A client that follows the redirects of GET and HEAD requests."""

    def __init__(self, client: HttpClient) -> None:
        self._client = client

    async def send(self, request: Request) -> StreamedResponse:
        """Send a request, and return the first response that is not a redirect."""
        response = await self._client.send(request)
        if request.method not in ("GET", "HEAD") or not _is_redirect(response):
            return response
        current = request
        for _ in range(MAX_REDIRECTS):
            await response.aclose()
            current = _redirect(current, response.headers["location"])
            try:
                response = await self._client.send(current)
            except ExchangeError as error:
                error.redirected_to = redact_url(current.url)
                raise
            if not _is_redirect(response):
                break
        if problem := _find_problem(request, current, response):
            await response.aclose()
            raise problem
        return response

    async def aclose(self) -> None:
        """Close all connections."""
        await self._client.aclose()


def _is_redirect(response: StreamedResponse) -> bool:
    return response.status in _STATUSES and "location" in response.headers


def _redirect(request: Request, location: str) -> Request:
    try:
        url = urljoin(request.url, location)
        keeps_credentials = _is_same_server(request.url, url)
    except ValueError, KeyError:
        raise ExchangeError(f"the server redirected to the invalid URL {redact_url(location)!r}") from None
    if keeps_credentials:
        return request._replace(url=_copy_userinfo(request.url, url))
    headers = [header for header in request.headers if header[0] not in _ORIGIN_HEADERS]
    return request._replace(url=url, headers=headers)


def _copy_userinfo(source_url: str, target_url: str) -> str:
    """Add the user and the password of the source to a target that has none."""
    userinfo = urlsplit(source_url).netloc.rpartition("@")[0]
    if not userinfo or "@" in urlsplit(target_url).netloc:
        return target_url
    return target_url.replace("//", f"//{userinfo}@", 1)


def _is_same_server(source_url: str, target_url: str) -> bool:
    """Return whether a redirect stays at its origin, or only upgrades to HTTPS on the default ports."""
    source = _origin(source_url)
    host = source[1]
    target = _origin(target_url)
    return source == target or (source, target) == (("http", host, 80), ("https", host, 443))


def _origin(url: str) -> tuple[str, str, int]:
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("the URL has no host")
    default_port = _DEFAULT_PORTS[parts.scheme]
    return parts.scheme, parts.hostname, parts.port or default_port


def _find_problem(first: Request, last: Request, response: StreamedResponse) -> Exception | None:
    """Return an error if the redirects do not end, or have removed something that the request needs."""
    location = redact_url(last.url)
    if _is_redirect(response):
        return ExchangeError(f"more than {MAX_REDIRECTS} redirects")
    if _has_token(first) and not _has_token(last) and response.status in (401, 403):
        return AuthenticationError(
            f"the server redirected to {location}, which responded {response.status}. The token is not sent to "
            "another origin. Next step: if you trust that server, use its URL instead"
        )
    if _has_offset(first) and not _has_offset(last):  # The response repeats the start of the stream.
        return DurableStreamError(
            f"the server redirected to {location} without the offset. Next step: use that server's URL instead"
        )
    return None


def _has_token(request: Request) -> bool:
    return b"authorization" in dict(request.headers)


def _has_offset(request: Request) -> bool:
    return "offset" in parse_qs(urlsplit(request.url).query, keep_blank_values=True)
