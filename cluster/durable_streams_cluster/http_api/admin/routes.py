"""The routes of the admin API. They require the ``admin`` scope, except for the usage of a single tenant."""

from collections.abc import Callable
from typing import Protocol

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.policy import TENANT
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.http_api import requests, responses
from durable_streams_cluster.http_api.admin import documents
from durable_streams_cluster.http_api.admin.cross_site import CrossSiteGuard, restrict_to_same_origin
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpApi, HttpRoutes, Request, Route, match_route
from durable_streams_cluster.http_api.openapi.admin import SECTION
from durable_streams_cluster.http_api.responses import Response
from durable_streams_proto.scopes import TENANTS_PREFIX
from durable_streams_proto.v1.admin_pb2 import StatusResponse, UsageRequest, UsageResponse
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse, Traffic

PREFIX = b"/v1/admin/"
_ROUTES = {
    PREFIX + b"status": {"GET": "admin.status", "HEAD": "admin.status"},
    PREFIX + b"usage": {"GET": "admin.usage", "HEAD": "admin.usage"},
    PREFIX + b"transfer-leadership": {"POST": "admin.transfer_leadership"},
}


class ClusterAdmin(Protocol):
    """The operations that the routes call: ``AdminService`` on a node, and ``RemoteAdmin`` on a gateway."""

    async def status(self, *, members_only: bool) -> StatusResponse:
        """Return the members' status in bounded time. Raises ClusterError."""
        ...

    async def usage(self, request: UsageRequest) -> UsageResponse:
        """Return the storage used by each owner. Raises ClusterError."""
        ...

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership or transfer leadership in bounded time. Raises BadRequest or ClusterError."""
        ...


def build_admin_routes(
    host: ExtensionHost,
    *,
    admin: ClusterAdmin,
    public_url: str | None,
    gateway_traffic: Callable[[], Traffic] | None = None,
) -> HttpRoutes:
    """Declare the admin API. A gateway passes ``gateway_traffic``, because no node can report its counters."""
    guard = CrossSiteGuard(public_url)

    def resolve(request: Request) -> tuple[str, None]:
        guard.check_origin(request.headers)
        return match_route(_ROUTES, request)

    def authorize(request: Request, _target: None, principal: Principal) -> None:
        principal.check_admin()
        check_host(request, principal)

    def authorize_usage(request: Request, _target: None, principal: Principal) -> None:
        kind, _, name = _decode_usage_request(request).owner.partition(" ")
        if kind == TENANT and not principal.scopes.is_admin:
            principal.check_list(f"{TENANTS_PREFIX}{name}/")
        else:
            principal.check_admin()
        check_host(request, principal)

    def check_host(request: Request, principal: Principal) -> None:
        if principal.is_anonymous:  # A page that uses DNS rebinding has no credentials.
            guard.check_host(request.headers)

    async def get_status(_request: Request, _target: None, _principal: Principal) -> Response:
        status = await admin.status(members_only=False)
        traffic = gateway_traffic() if gateway_traffic is not None else None
        return _same_origin(responses.json_document(documents.describe_status(status, traffic)))

    async def get_usage(request: Request, _target: None, _principal: Principal) -> Response:
        usage = await admin.usage(_decode_usage_request(request))
        return _same_origin(responses.json_document(documents.describe_usage(usage)))

    async def transfer_leadership(request: Request, _target: None, principal: Principal) -> Response:
        _require_json(request)
        transfer = documents.decode_transfer(await host.read_body(request, principal))
        outcome = await admin.change_membership(MemberChangeRequest(transfer=transfer.to or "", shard=transfer.shard))
        return _same_origin(_transfer_response(transfer.shard or 0, outcome))

    routes = {
        "admin.status": Route(authorize, get_status),
        "admin.usage": Route(authorize_usage, get_usage),
        "admin.transfer_leadership": Route(authorize, transfer_leadership),
    }
    api = HttpApi(routes=routes, resolve=resolve, translate_error=_same_origin)
    return HttpRoutes(apis={PREFIX: api}, description=SECTION)


def _decode_usage_request(request: Request) -> UsageRequest:
    params = requests.decode_parameters(request.query, ("owner", "after"))
    if params.get("owner") == "":
        raise BadRequest("owner", "must not be empty; omit it to list all owners")
    if "owner" in params and "after" in params:
        raise BadRequest("after", "cannot be combined with owner")
    return UsageRequest(owner=params.get("owner", ""), after=params.get("after", ""))


def _require_json(request: Request) -> None:
    """Reject the content types of HTML forms, which old browsers submit to other sites without an ``Origin``."""
    if request.headers.get(b"content-type", b"").partition(b";")[0].strip().lower() != b"application/json":
        raise BadRequest("Content-Type", "must be application/json")


def _transfer_response(shard: int, outcome: MemberChangeResponse) -> Response:
    match outcome.result:
        case MemberChangeResponse.DONE:
            return responses.json_document({"shard": shard, "message": outcome.message or "leadership was transferred"})
        case MemberChangeResponse.REJECTED:
            return responses.problem(409, "transfer_rejected", outcome.message)
        case MemberChangeResponse.NO_LEADER:
            return responses.from_error(Unavailable(outcome.message))
        case _:
            return responses.from_error(OutcomeUnknown(outcome.message))


def _same_origin(response: Response) -> Response:
    return Response(response.status, restrict_to_same_origin(response.headers), response.body)
