"""The proxy over HTTP: have another server asked, read its answer, end it, forget it (PROXY_PROTOCOL 4 to 7)."""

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
"""Of the body of an answer that is no success, handed on."""


class ProxyError(Exception):
    """A request that is refused, as it is answered."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status)
        self.response = response


def refusal(
    code: int, name: str, message: str, headers: tuple[Header, ...] = (), field: str | None = None
) -> ProxyError:
    """An error with a JSON body (PROXY_PROTOCOL 11); ``field``: the header or parameter that is wrong."""
    details = {} if field is None else {"field": field}
    return ProxyError(status.problem(code, name, message, headers, **details))


class ProxyApi:
    """See ``http_api.extensions.Api``."""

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
        """See ``http_api.extensions.Api``."""
        self._responses.drain()

    async def serve(self, request: Request) -> Response | None:
        """See ``http_api.extensions.Api``."""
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
                message = "no such route: there are POST /v1/proxy, and GET, HEAD, PATCH and DELETE /v1/proxy/<id>"
                raise refusal(404, "NOT_FOUND", message)

    # -------------------------------------------------------------------------------------------------------- who asks

    async def _authenticate(self, request: Request, query: Mapping[str, str]) -> str | None:
        """By a secret in the query, else in the header (PROXY_PROTOCOL 9.1); or by a token that allows it.

        Returns:
            Whose the response is. Who knows the secret is not known.
        """
        given = query.get("secret", "")
        if not given:
            scheme, _, rest = dict(request.headers).get(b"authorization", b"").decode("latin-1").partition(" ")
            given = rest.strip() if scheme.lower() == "bearer" else ""
        if not given:
            raise refusal(401, "MISSING_SECRET", "give a secret: ?secret=..., or Authorization: Bearer ...")
        if signed_urls.is_secret(self._secrets, given):
            return None
        if not self._gateway.asks_who:
            raise refusal(401, "INVALID_SECRET", "this is not a secret of this proxy")
        return await self._gateway.check_proxy(given)

    def _verify(self, response: str, query: Mapping[str, str]) -> None:
        expires, signature = query["expires"], query["signature"]
        verdict = signed_urls.verify(self._secrets, response, expires, signature, self._clock.wall_ms() / 1000)
        if verdict is not Verdict.GOOD:
            raise refusal(401, verdict.value, "ask for a new URL: this one has expired, or was changed")

    def location(self, request: Request, response: str, expires_s: int) -> bytes:
        """A URL that reads and ends a response, until ``expires_s`` (Unix seconds)."""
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
                raise refusal(502, "STORAGE_ERROR", f"it could not be stored: {error}", _upstream(502)) from None
            except BaseException:
                reply.close()
                raise
        location = (b"location", self.location(request, response, expires_s))
        kind = (b"upstream-content-type", content_type.encode())
        return Response(201, [*COMMON, location, kind, (b"cache-control", b"no-store")])

    def _asked(self, headers: RawHeaders) -> tuple[str, Target]:
        """What is to be asked of whom (PROXY_PROTOCOL 4.1)."""
        urls = [value for name, value in headers if name == b"upstream-url"]
        if len(urls) != 1:
            raise refusal(400, "MISSING_UPSTREAM_URL", "give one URL that is to be asked for", field="Upstream-URL")
        method = dict(headers).get(b"upstream-method", b"").decode("latin-1").upper()
        rule = f"Upstream-Method must be one of {', '.join(METHODS)}"
        if not method:
            raise refusal(400, "MISSING_UPSTREAM_METHOD", rule, field="Upstream-Method")
        if method not in METHODS:
            raise refusal(400, "INVALID_UPSTREAM_METHOD", rule, field="Upstream-Method")
        target = self._allowed.target(urls[0].decode("latin-1"))
        if target is None:
            raise refusal(403, "UPSTREAM_NOT_ALLOWED", "Upstream-URL matches no pattern of the setting proxy.allow")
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
        """What the protocol says of its body, and what is known besides."""
        if found.status in (404, 410):
            raise _missing()
        if CLOSED in found.headers and entry.ending is None:
            entry = await self._responses.ledger.find(response, fresh=True) or entry
        found.headers += _known(entry)
        return found

    async def _abort(self, response: str, query: Mapping[str, str]) -> Response:
        if not {"expires", "signature"} <= query.keys():
            raise refusal(401, "MISSING_SIGNATURE", "only the URL that came with the response ends it")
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
    """Asks another server; what goes wrong is a ``ProxyError``."""

    def __init__(self, upstreams: Upstreams) -> None:
        self._upstreams = upstreams

    async def ask(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> Reply:
        """The answer, once its head is here."""
        try:
            return await self._upstreams.ask(method, target, headers, body)
        except UpstreamTimeout as error:
            raise refusal(504, "UPSTREAM_TIMEOUT", str(error)) from None
        except UpstreamError as error:
            raise refusal(502, "UPSTREAM_ERROR", str(error), _upstream(502)) from None


async def _success(reply: Reply) -> str:
    """The type of an answer that is a success; any other is raised as it is told (PROXY_PROTOCOL 4.1, 6.1)."""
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
        pass  # What came says more than that it broke off.
    headers = [*COMMON, (b"content-type", content_type), (b"cache-control", b"no-store")]
    raise ProxyError(Response(502, [*headers, *_upstream(reply.status, content_type)], body[:ERROR_BYTES]))


def _upstream(code: int, content_type: bytes = b"application/json") -> tuple[Header, ...]:
    """On each 502: the official client makes a response of these, and throws without them."""
    return status.integer(b"upstream-status", code), (b"upstream-content-type", content_type)


def _known(entry: Entry) -> Sequence[Header]:
    headers = [(b"upstream-content-type", entry.opened.content_type.encode("latin-1"))]
    if entry.ending is not None:
        headers.append((b"upstream-outcome", entry.ending.value.encode()))
    return headers


def _missing() -> ProxyError:
    return refusal(404, "STREAM_NOT_FOUND", "there is no such response: it was deleted, or has expired")


def _parameters(query: bytes) -> Mapping[str, str]:
    return dict(parse_qsl(query.decode("latin-1"), keep_blank_values=True))


def _is_id(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False
