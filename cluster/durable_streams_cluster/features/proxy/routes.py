"""The ``/v1/proxy`` API: create, read, abort and delete proxied responses (PROXY_PROTOCOL 4 to 7)."""

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from urllib.parse import parse_qsl
from uuid import UUID

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress import headers as forwarding
from durable_streams_cluster.egress.allowlist import Allowed, Target
from durable_streams_cluster.egress.client import Reply, UpstreamError, Upstreams, UpstreamTimeout
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy import paths, signed_urls
from durable_streams_cluster.features.proxy.manager import Responses
from durable_streams_cluster.features.proxy.metadata import BINARY, Ending, Entry, RefusedError, body_path
from durable_streams_cluster.features.proxy.signed_urls import Verdict
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import requests
from durable_streams_cluster.http_api import responses as status
from durable_streams_cluster.http_api.extensions import Gateway, Message, Request
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.requests import Live
from durable_streams_cluster.http_api.responses import CLOSED, Header, Response

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
ERROR_BYTES = 64 * 1024
"""The maximum size of an upstream error body that is forwarded to the client."""


class ProxyError(Exception):
    """A failed proxy request, with the HTTP response to send."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status)
        self.response = response


def refusal(
    code: int, name: str, message: str, headers: tuple[Header, ...] = (), field: str | None = None
) -> ProxyError:
    """Build an error with a JSON body (PROXY_PROTOCOL 11). ``field`` names the invalid header or parameter."""
    details = {} if field is None else {"field": field}
    return ProxyError(status.problem(code, name, message, headers, **details))


class ProxyApi:
    """The ``http_api.extensions.Api`` for ``/v1/proxy``."""

    def __init__(
        self, config: ProxyConfig, gateway: Gateway, responses: Responses, upstreams: Upstreams, clock: Clock
    ) -> None:
        self._secrets = config.secrets
        self._allowed = Allowed(config.allow)
        self._gateway = gateway
        self._responses = responses
        self._asking = Asking(upstreams)
        self._clock = clock

    def drain(self) -> None:
        """Reject new upstream requests."""
        self._responses.drain()

    async def serve(self, request: Request) -> Response | None:
        """Handle a request. Return its response, or None if the response has already been streamed."""
        try:
            response = request.path[len(paths.PROXY) :].decode("latin-1").strip("/")
            return await self._serve(request, response, _parameters(request.query))
        except ProxyError as error:
            return error.response

    async def _serve(self, request: Request, response: str, query: Mapping[str, str]) -> Response | None:
        match request.method, bool(response):
            case "POST", False:
                return await self._create(request, await self._authenticate(request, query))
            case "GET", True:
                if not {"expires", "signature"} <= query.keys():
                    await self._authenticate(request, query)
                else:
                    self._verify(response, query)
                return await self._read(request, response)
            case "HEAD", True:
                await self._authenticate(request, query)
                return await self._head(response)
            case "PATCH", True:
                return await self._abort(response, query)
            case "DELETE", True:
                await self._authenticate(request, query)
                if _is_id(response):
                    await self._responses.ledger.delete(response)
                return Response(204, [*COMMON])
            case _:
                message = "no such route; use POST /v1/proxy, or GET, HEAD, PATCH or DELETE /v1/proxy/<id>"
                raise refusal(404, "NOT_FOUND", message)

    # -------------------------------------------------------------------------------------------------- authentication

    async def _authenticate(self, request: Request, query: Mapping[str, str]) -> str | None:
        """Authenticate a request by a proxy secret (PROXY_PROTOCOL 9.1) or a token with the ``proxy`` scope.

        The ``secret`` query parameter takes precedence over the ``Authorization`` header.

        Returns:
            The owner of the response, or None if the request used a secret, which identifies no principal.
        """
        given = query.get("secret", "")
        if not given:
            scheme, _, rest = dict(request.headers).get(b"authorization", b"").decode("latin-1").partition(" ")
            given = rest.strip() if scheme.lower() == "bearer" else ""
        if not given:
            raise refusal(401, "MISSING_SECRET", "missing proxy secret; use ?secret=... or Authorization: Bearer ...")
        if signed_urls.is_secret(self._secrets, given):
            return None
        if not self._gateway.asks_who:
            raise refusal(401, "INVALID_SECRET", "invalid proxy secret")
        return await self._gateway.check_proxy(given)

    def _verify(self, response: str, query: Mapping[str, str]) -> None:
        expires, signature = query["expires"], query["signature"]
        verdict = signed_urls.verify(self._secrets, response, expires, signature, self._clock.wall_ms() / 1000)
        if verdict is not Verdict.GOOD:
            raise refusal(401, verdict.value, "the signed URL has expired or is invalid; request a new one")

    def location(self, request: Request, response: str, expires_s: int) -> bytes:
        """Return a signed URL that authorizes reading and aborting a response until Unix time ``expires_s``."""
        signature = signed_urls.sign(self._secrets[0], response, str(expires_s))
        query = f"{response}?expires={expires_s}&signature={signature}"
        return request.origin + paths.PROXY + query.encode()

    # ------------------------------------------------------------------------------------------------------- responses

    async def _create(self, request: Request, owner: str | None) -> Response:
        method, target = self._asked(request.headers)
        body = await self._gateway.body(h.index(request.headers), request.receive)
        with self._responses.room():
            reply = await self._asking.ask(method, target, forwarding.onward(request.headers), body)
            try:
                content_type = await _success(reply)
                response, expires_s = await self._responses.store(reply, content_type, owner)
            except (ClusterError, RefusedError) as error:
                reply.close()
                raise refusal(502, "STORAGE_ERROR", f"failed to store the response: {error}", _upstream(502)) from None
            except BaseException:
                reply.close()
                raise
        location = (b"location", self.location(request, response, expires_s))
        kind = (b"upstream-content-type", content_type.encode())
        return Response(201, [*COMMON, location, kind, (b"cache-control", b"no-store")])

    def _asked(self, headers: RawHeaders) -> tuple[str, Target]:
        """Validate the ``Upstream-*`` headers, and return the method and target (PROXY_PROTOCOL 4.1)."""
        urls = [value for name, value in headers if name == b"upstream-url"]
        if len(urls) != 1:
            raise refusal(400, "MISSING_UPSTREAM_URL", "exactly one Upstream-URL is required", field="Upstream-URL")
        method = dict(headers).get(b"upstream-method", b"").decode("latin-1").upper()
        rule = f"Upstream-Method must be one of {', '.join(METHODS)}"
        if not method:
            raise refusal(400, "MISSING_UPSTREAM_METHOD", rule, field="Upstream-Method")
        if method not in METHODS:
            raise refusal(400, "INVALID_UPSTREAM_METHOD", rule, field="Upstream-Method")
        target = self._allowed.target(urls[0].decode("latin-1"))
        if target is None:
            raise refusal(403, "UPSTREAM_NOT_ALLOWED", "Upstream-URL does not match any pattern in proxy.allow")
        return method, target

    async def _read(self, request: Request, response: str) -> Response | None:
        entry = await self._find(response)
        asked = requests.decode_read(request.query, h.index(request.headers))
        known = _known(entry)

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], *known]}
            await request.send(message)

        async with AsyncExitStack() as stack:
            if asked.live is not Live.NO:
                await stack.enter_async_context(self._responses.read(response, entry))
            found = await self._gateway.read(body_path(response), asked, request.scope, request.receive, send)
        if found is None:
            return None
        return await self._told(found, response, entry)

    async def _head(self, response: str) -> Response:
        entry = await self._find(response)
        return await self._told(await self._gateway.head(body_path(response)), response, entry)

    async def _told(self, found: Response, response: str, entry: Entry) -> Response:
        """Add the ``Upstream-*`` headers to the result of reading a body stream. Raises ProxyError if it is gone."""
        if found.status in (404, 410):
            raise _missing()
        if CLOSED in found.headers and entry.ending is None:
            entry = await self._responses.ledger.find(response, fresh=True) or entry
        found.headers += _known(entry)
        return found

    async def _abort(self, response: str, query: Mapping[str, str]) -> Response:
        if not {"expires", "signature"} <= query.keys():
            raise refusal(401, "MISSING_SIGNATURE", "aborting a response requires its signed URL")
        self._verify(response, query)
        if query.get("action") != "abort":
            raise refusal(400, "INVALID_ACTION", "action must be abort", field="action")
        await self._responses.ledger.end(response, Ending.ABORTED)
        return Response(204, [*COMMON])

    async def _find(self, response: str) -> Entry:
        entry = await self._responses.find(response) if _is_id(response) else None
        if entry is None:
            raise _missing()
        return entry


class Asking:
    """A wrapper for the upstream client that converts its failures to ``ProxyError``."""

    def __init__(self, upstreams: Upstreams) -> None:
        self._upstreams = upstreams

    async def ask(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> Reply:
        """Send a request and return as soon as the response headers arrive."""
        try:
            return await self._upstreams.ask(method, target, headers, body)
        except UpstreamTimeout as error:
            raise refusal(504, "UPSTREAM_TIMEOUT", str(error)) from None
        except UpstreamError as error:
            raise refusal(502, "UPSTREAM_ERROR", str(error), _upstream(502)) from None


async def _success(reply: Reply) -> str:
    """Return the content type of a 2xx response. Otherwise raise a ProxyError (PROXY_PROTOCOL 4.1, 6.1)."""
    content_type = dict(reply.headers).get(b"content-type", BINARY.encode())
    if 200 <= reply.status < 300:
        return content_type.decode("latin-1")
    if 300 <= reply.status < 400:
        raise refusal(400, "REDIRECT_NOT_ALLOWED", "redirects are not followed", field="Upstream-URL")
    body = b""
    try:
        async for piece in reply.pieces():
            body += piece
            if len(body) >= ERROR_BYTES:
                break
    except UpstreamError:
        pass  # A partial error body is more useful to the client than the read failure.
    headers = [*COMMON, (b"content-type", content_type), (b"cache-control", b"no-store")]
    raise ProxyError(Response(502, [*headers, *_upstream(reply.status, content_type)], body[:ERROR_BYTES]))


def _upstream(code: int, content_type: bytes = b"application/json") -> tuple[Header, ...]:
    """Return the headers that every 502 needs. The official client builds its response from them, or throws."""
    return status.integer(b"upstream-status", code), (b"upstream-content-type", content_type)


def _known(entry: Entry) -> Sequence[Header]:
    headers = [(b"upstream-content-type", entry.opened.content_type.encode("latin-1"))]
    if entry.ending is not None:
        headers.append((b"upstream-outcome", entry.ending.value.encode()))
    return headers


def _missing() -> ProxyError:
    return refusal(404, "STREAM_NOT_FOUND", "response not found; it may have been deleted or expired")


def _parameters(query: bytes) -> Mapping[str, str]:
    return dict(parse_qsl(query.decode("latin-1"), keep_blank_values=True))


def _is_id(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False
