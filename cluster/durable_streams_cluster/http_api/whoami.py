"""``GET /v1/whoami``, which tells a caller whether authentication is enabled and what its credentials allow."""

from functools import partial
from typing import Literal

from durable_streams_cluster.api.validation import EXPIRES_AT_LIMIT_MS
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.scopes import OPERATIONS
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpApi, HttpRoutes, Request, Route, match_route
from durable_streams_cluster.http_api.headers import format_time
from durable_streams_cluster.http_api.openapi.whoami import SECTION
from durable_streams_cluster.http_api.responses import Response

PATH = b"/v1/whoami"


def build_whoami_routes(host: ExtensionHost, *, server_kind: Literal["node", "gateway"]) -> HttpRoutes:
    """Declare the route. It needs no scope, because it describes only the caller."""

    async def describe_caller(_request: Request, _target: None, principal: Principal) -> Response:
        scopes = principal.scopes
        expires_at_ms = principal.expires_at_ms
        return responses.json_document(
            {
                "authEnabled": host.auth.is_enabled,
                "anonymous": principal.is_anonymous,
                "name": principal.name,
                # RFC 3339 cannot express a later time, so such an expiry is reported as none.
                "expiresAt": format_time(int(expires_at_ms)) if expires_at_ms < EXPIRES_AT_LIMIT_MS else None,
                "scopes": scopes.texts,
                "admin": scopes.is_admin,
                "grants": {operation: scopes.granted_paths(operation) for operation in OPERATIONS},
                "server": {"kind": server_kind, "version": __version__},
            }
        )

    api = HttpApi(
        routes={"whoami": Route(lambda _request, _target, _principal: None, describe_caller)},
        resolve=partial(match_route, {PATH: {"GET": "whoami", "HEAD": "whoami"}}),
    )
    return HttpRoutes(apis={PATH + b"/": api}, description=SECTION)
