"""The HTTP route and the RPC that revoke tokens."""

from functools import partial

import msgspec

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.text import truncate
from durable_streams_cluster.features.revocation.logout import LogoutService
from durable_streams_cluster.features.revocation.openapi import SECTION
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpApi, HttpRoutes, Request, Route, match_route
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.responses import Response
from durable_streams_proto.v1.streams_pb2 import RevokeRequest, RevokeResponse

PATH = paths.CONTROL_PREFIX + b"revoke-tokens"


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    subject: str
    issued_before: float | None = None


def build_routes(service: LogoutService, host: ExtensionHost) -> HttpRoutes:
    """Declare the HTTP route."""

    async def revoke(request: Request, _target: None, principal: Principal) -> Response:
        try:
            body = msgspec.json.decode(await host.read_body(request, principal), type=_Body)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise BadRequest("body", f'must be JSON such as {{"subject": "ann"}}: {truncate(str(error))}') from None
        await service.log_out(body.subject, body.issued_before)
        return Response(204, [*COMMON])

    api = HttpApi(
        routes={"tokens.revoke": Route(lambda _request, _target, principal: principal.check_revoke(), revoke)},
        resolve=partial(match_route, {PATH: {"POST": "tokens.revoke"}}),
    )
    return HttpRoutes(apis={PATH + b"/": api}, description=SECTION)


async def serve_rpc(service: LogoutService, principal: Principal, request: RevokeRequest) -> RevokeResponse:
    """Serve ``Tokens.Revoke``."""
    principal.check_revoke()
    await service.log_out(request.subject, request.issued_before if request.HasField("issued_before") else None)
    return RevokeResponse()
