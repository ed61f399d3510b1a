"""The ``/v1/proxy`` API: create, read, abort and delete proxied responses (PROXY_PROTOCOL 4 to 7)."""

from collections.abc import Mapping
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from hashlib import sha256
from uuid import UUID

from durable_streams_cluster.auth.credential_ref import PROXY_SECRET_CREDENTIAL
from durable_streams_cluster.auth.principal import PolicyEpoch, Principal, UsageCounters
from durable_streams_cluster.auth.scopes import ADMIN, PROXY, Scopes
from durable_streams_cluster.common.asgi import Message
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Forbidden, Overloaded, OverQuota
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress import headers as forwarding
from durable_streams_cluster.egress.allowlist import Allowlist, Target
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy import paths, relay, signed_urls
from durable_streams_cluster.features.proxy.errors import NO_UPSTREAM_RESPONSE, proxy_error
from durable_streams_cluster.features.proxy.manager import ResponseManager
from durable_streams_cluster.features.proxy.metadata import (
    BINARY_TYPE,
    CreateRejectedError,
    Recording,
    ResponseMetadata,
    ResponseOutcome,
    StartRecord,
    body_path,
)
from durable_streams_cluster.features.proxy.signed_urls import SignatureStatus
from durable_streams_cluster.http_api import requests
from durable_streams_cluster.http_api.conditions import Conditions
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpApi, Request, RequestRejected, Route
from durable_streams_cluster.http_api.headers import COMMON, SANDBOX
from durable_streams_cluster.http_api.requests import ReadMode
from durable_streams_cluster.http_api.responses import CLOSED, Header, Response, integer_header
from durable_streams_proto.proxy_headers import REQUEST_NAME

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
_RESPONSE_ROUTES: Mapping[str, str] = {
    "GET": "proxy.read",
    "HEAD": "proxy.head",
    "PATCH": "proxy.abort",
    "DELETE": "proxy.delete",
}
"""Names of the routes of one response, by method."""
_NO_STORE = (b"cache-control", b"no-store")
_DELETED_RESPONSE_PRINCIPAL = Principal(Scopes([PROXY]), PolicyEpoch(), UsageCounters())
"""The principal of a valid signed URL whose response no longer exists. A read gets 404, and an abort has no effect."""


class ProxyApi:
    """The routes under ``/v1/proxy``. Their target is a response ID."""

    def __init__(self, config: ProxyConfig, host: ExtensionHost, responses: ResponseManager, clock: Clock) -> None:
        self._secrets = config.secrets
        self._max_bytes = config.max_bytes
        self._allowlist = Allowlist(config.allow)
        self._host = host
        self._responses = responses
        self._clock = clock

    def build_api(self) -> HttpApi[str]:
        """Declare the routes."""
        credentials_only = Conditions(delete_parameters=["secret", "expires", "signature"])
        routes = {
            "proxy.create": Route(require_proxy_scope, self._create, self._authenticate_client, conditions=None),
            "proxy.read": Route(require_proxy_scope, self._read, self._authenticate_client),
            "proxy.read_signed": Route(require_proxy_scope, self._read, self._authenticate_signed_url),
            "proxy.head": Route(require_proxy_scope, self._head, self._authenticate_client),
            "proxy.abort": Route(require_proxy_scope, self._abort, self._authenticate_signed_url),
            "proxy.abort_named": Route(require_proxy_scope, self._abort_named, self._authenticate_client),
            "proxy.delete": Route(require_proxy_scope, self._delete, self._authenticate_client, credentials_only),
        }
        # Every route needs a secret, a token or a signed URL.
        routes = {name: replace(route, has_own_credentials=True) for name, route in routes.items()}
        return HttpApi(routes=routes, resolve=_resolve, drain=self._responses.drain)

    # -------------------------------------------------------------------------------------------------- authentication

    async def _authenticate_client(self, request: Request, _response_id: str) -> Principal:
        """Authenticate a request by a proxy secret (PROXY_PROTOCOL 9.1) or a token.

        The ``secret`` query parameter takes precedence over the ``Authorization`` header.
        """
        credential = request.parse_query().get("secret") or request.bearer_token()
        if not credential:
            raise proxy_error(
                401, "MISSING_SECRET", "missing proxy secret; use ?secret=... or Authorization: Bearer ..."
            )
        return await self.authenticate(credential)

    async def authenticate(self, credential: str) -> Principal:
        """Authenticate a proxy secret or, if authentication is enabled, a token."""
        if signed_urls.is_secret(self._secrets, credential):
            return await self._host.auth.resolve(PROXY_SECRET_CREDENTIAL)
        if not self._host.auth.is_enabled:
            raise proxy_error(401, "INVALID_SECRET", "invalid proxy secret")
        return await self._host.auth.authenticate_token(credential)

    async def _authenticate_signed_url(self, request: Request, response_id: str) -> Principal:
        """Return the principal that requested the response, so that its limits and its revocation cover the URL."""
        query = request.parse_query()
        if not _is_signed(query):
            raise proxy_error(401, "MISSING_SIGNATURE", "aborting a response requires its signed URL")
        expires = query["expires"]
        signature = query["signature"]
        result = signed_urls.verify(self._secrets, response_id, expires, signature, self._clock.wall_ms() / 1000)
        if result is not SignatureStatus.VALID:
            raise proxy_error(401, result.value, "the signed URL has expired or is invalid; request a new one")
        metadata = await self._responses.metadata.find(response_id)
        if metadata is None:
            return _DELETED_RESPONSE_PRINCIPAL
        return await self._host.auth.resolve(metadata.start.credential)

    def signed_url(self, request: Request, response_id: str, expires_s: int) -> bytes:
        """Return a signed URL that authorizes reading and aborting a response until Unix time ``expires_s``."""
        signature = signed_urls.sign(self._secrets[0], response_id, str(expires_s))
        query = f"{response_id}?expires={expires_s}&signature={signature}"
        return request.origin + paths.PROXY + query.encode()

    # ------------------------------------------------------------------------------------------------------- responses

    async def _create(self, request: Request, _response_id: str, principal: Principal) -> Response | None:
        method, target = self._parse_upstream_request(request.scope["headers"])
        body = await self._host.read_body(request, principal, is_forwarded=True)
        with self._responses.request_bodies.hold(len(body)):
            return await self._forward(request, principal, method, target, body)

    async def _forward(
        self, request: Request, principal: Principal, method: str, target: Target, body: bytes
    ) -> Response | None:
        auth = self._host.auth
        request_headers = forwarding.proxy_request_headers(request.scope["headers"])
        name = request.headers.get(REQUEST_NAME)
        claim = self._responses.open_claim(principal, name) if name else None
        if claim is not None:
            digest = sha256(f"{method} {target.url}\n".encode() + body).hexdigest()
            if recording := await self._responses.acquire_claim(claim, digest, principal, auth):
                return await self._describe_created(request, recording, principal)
        async with claim.release_on_failure() if claim else nullcontext(), AsyncExitStack() as stack:
            async with claim.keep_alive() if claim else nullcontext():
                sending = self._responses.request(principal, auth, method, target, request_headers, body)
                upstream = await stack.enter_async_context(sending)
            headers = forwarding.response_headers(upstream.headers)
            if upstream.status >= 300:
                await self._send_upstream_error(request, upstream, headers)
                return None
            try:
                recording = await self._responses.start_recording(upstream, headers, principal, auth)
            except OverQuota:
                raise  # A client would retry after 502, and pay for the upstream request again.
            except Overloaded:
                raise  # The usual response names the limit, and tells the client when to retry.
            except (ClusterError, CreateRejectedError) as error:
                message = f"failed to store the response: {error}"
                raise proxy_error(502, "STORAGE_ERROR", message, NO_UPSTREAM_RESPONSE) from None
            await stack.aclose()  # The recorder now owns the upstream response, and has its own permit.
            if claim is not None:
                await claim.publish(recording)
        return await self._describe_created(request, recording, principal)

    async def _describe_created(self, request: Request, recording: Recording, principal: Principal) -> Response:
        start = (await self._find(recording.response_id, principal)).start
        location = (b"location", self.signed_url(request, *recording))
        return Response(201, [*COMMON, location, _NO_STORE, *_describe_upstream(start.status, start.raw_headers)])

    async def _send_upstream_error(self, request: Request, upstream: UpstreamResponse, headers: RawHeaders) -> None:
        """Relay an unsuccessful response as a 502 (PROXY_PROTOCOL 4.1)."""
        own_headers = [*COMMON, (b"content-type", _content_type(headers)), _NO_STORE, SANDBOX]
        all_headers = [*own_headers, *_describe_upstream(upstream.status, headers)]
        await relay.send_unrecorded(upstream, 502, all_headers, request.send, self._max_bytes)

    def _parse_upstream_request(self, headers: RawHeaders) -> tuple[str, Target]:
        """Validate the ``Upstream-*`` headers, and return the method and target (PROXY_PROTOCOL 4.1)."""
        urls = [value for name, value in headers if name == b"upstream-url"]
        if len(urls) != 1:
            raise proxy_error(400, "MISSING_UPSTREAM_URL", "exactly one Upstream-URL is required", field="Upstream-URL")
        method = dict(headers).get(b"upstream-method", b"").decode("latin-1").upper()
        rule = f"Upstream-Method must be one of {', '.join(METHODS)}"
        if not method:
            raise proxy_error(400, "MISSING_UPSTREAM_METHOD", rule, field="Upstream-Method")
        if method not in METHODS:
            raise proxy_error(400, "INVALID_UPSTREAM_METHOD", rule, field="Upstream-Method")
        target = self._allowlist.match(urls[0].decode("latin-1"))
        if target is None:
            raise proxy_error(403, "UPSTREAM_NOT_ALLOWED", "Upstream-URL does not match any pattern in proxy.allow")
        return method, target

    async def _read(self, request: Request, response_id: str, principal: Principal) -> Response | None:
        metadata = await self._find(response_id, principal)
        read_request = requests.decode_read(request.query, request.headers, principal)
        outcome = metadata.outcome
        if read_request.live is ReadMode.SSE and not await self._responses.metadata.is_body_open(response_id):
            outcome = await self._responses.metadata.find_outcome(response_id)

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], *_describe_recording(metadata.start, outcome)]}
            await request.send(message)

        response = await self._host.read(body_path(response_id), read_request, request._replace(send=send))
        if response is None:
            return None
        return await self._add_metadata_headers(response, response_id, metadata)

    async def _head(self, _request: Request, response_id: str, principal: Principal) -> Response:
        metadata = await self._find(response_id, principal)
        return await self._add_metadata_headers(await self._host.head(body_path(response_id)), response_id, metadata)

    async def _add_metadata_headers(self, response: Response, response_id: str, metadata: ResponseMetadata) -> Response:
        """Add the ``Upstream-*`` headers to the result of reading a body. Raises RequestRejected if it is gone."""
        if response.status in (404, 410):
            raise _not_found_error()
        if response.status >= 400:  # The proxy's own error must not carry an upstream Retry-After.
            return response
        outcome = metadata.outcome
        if CLOSED in response.headers and outcome is None:
            outcome = await self._responses.metadata.find_outcome(response_id)
        response.headers += _describe_recording(metadata.start, outcome)
        return response

    async def _delete(self, _request: Request, response_id: str, principal: Principal) -> Response:
        if _is_response_id(response_id):
            if (metadata := await self._responses.metadata.find(response_id)) is not None:
                _check_owner(principal, metadata)
            await self._responses.metadata.delete(response_id)
        return Response(204, [*COMMON])

    async def _abort(self, request: Request, response_id: str, _principal: Principal) -> Response:
        _check_abort_action(request)
        await self._responses.metadata.set_outcome(response_id, ResponseOutcome.ABORTED)
        await self._responses.metadata.find(response_id, refresh=True)  # Authentication cached it without an outcome.
        return Response(204, [*COMMON])

    async def _abort_named(self, request: Request, _response_id: str, principal: Principal) -> Response:
        _check_abort_action(request)
        if not (name := request.headers.get(REQUEST_NAME)):
            message = "name the request to abort in Durable-Request, or use its signed URL"
            raise proxy_error(400, "MISSING_REQUEST_NAME", message, field="Durable-Request")
        await self._responses.open_claim(principal, name).abort()
        return Response(204, [*COMMON])

    async def _find(self, response_id: str, principal: Principal) -> ResponseMetadata:
        metadata = await self._responses.metadata.find(response_id) if _is_response_id(response_id) else None
        if metadata is None:
            raise _not_found_error()
        _check_owner(principal, metadata)
        return metadata


def require_proxy_scope(_request: Request, _target: object, principal: Principal) -> None:
    """Authorize a request to any route of the proxy."""
    principal.check_proxy()


def _check_abort_action(request: Request) -> None:
    if request.parse_query().get("action") != "abort":
        raise proxy_error(400, "INVALID_ACTION", "action must be abort", field="action")


def _check_owner(principal: Principal, metadata: ResponseMetadata) -> None:
    """Require the principal that requested the response, an admin or the proxy secret (PROXY_PROTOCOL 9.1)."""
    is_owner = principal.credential.principal == metadata.start.credential.principal
    if not (is_owner or principal.scopes.is_admin or principal.credential == PROXY_SECRET_CREDENTIAL):
        raise Forbidden(f"permission denied: the response belongs to another principal; required scope: {ADMIN}", ADMIN)


def _resolve(request: Request) -> tuple[str, str]:
    response_id = request.path[len(paths.PROXY) :].decode("latin-1").strip("/")
    if request.method == "POST" and not response_id:
        return "proxy.create", ""
    if request.method == "PATCH" and not response_id:
        return "proxy.abort_named", ""
    if request.method not in _RESPONSE_ROUTES or not response_id:
        message = "no such route; use POST or PATCH /v1/proxy, or GET, HEAD, PATCH or DELETE /v1/proxy/<id>"
        raise proxy_error(404, "NOT_FOUND", message)
    if request.method == "GET" and _is_signed(request.parse_query()):
        return "proxy.read_signed", response_id
    return _RESPONSE_ROUTES[request.method], response_id


def _is_signed(query: Mapping[str, str]) -> bool:
    return "expires" in query and "signature" in query


def _content_type(headers: RawHeaders) -> bytes:
    return dict(headers).get(b"content-type", BINARY_TYPE.encode())


def _describe_upstream(status_code: int, headers: RawHeaders) -> list[Header]:
    """Return the headers that carry the status and the headers of an upstream response."""
    return [
        integer_header(b"upstream-status", status_code),
        (b"upstream-content-type", _content_type(headers)),
        *relay.expose(relay.rename_reserved(headers)),
    ]


def _describe_recording(start: StartRecord, outcome: ResponseOutcome | None) -> list[Header]:
    headers = _describe_upstream(start.status, start.raw_headers)
    if outcome is not None:
        headers.append((b"upstream-outcome", outcome.value.encode()))
    return headers


def _not_found_error() -> RequestRejected:
    return proxy_error(404, "STREAM_NOT_FOUND", "response not found; it may have been deleted or expired")


def _is_response_id(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False
