"""The routes that measure and delete the streams under a prefix (a protocol extension)."""

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api import paths, requests, responses
from durable_streams_cluster.http_api.conditions import Conditions
from durable_streams_cluster.http_api.extensions import HttpApi, Request, Route, match_route
from durable_streams_cluster.service import prefixes

PATH = paths.CONTROL_PREFIX + b"prefix"
_ROUTES = {"GET": "prefix.measure", "DELETE": "prefix.delete"}
_DELETE_PARAMETERS = ("prefix", "after", "all")


def build_api(streams: StreamService, limits: Limits) -> HttpApi[None]:
    """Declare the routes."""

    def authorize(request: Request, _target: None, principal: Principal) -> None:
        prefixes.authorize(_decode(request), limits, principal)

    async def execute(request: Request, _target: None, principal: Principal) -> responses.Response:
        return responses.json_document(await prefixes.execute(streams, _decode(request), principal))

    route = Route(authorize, execute, conditions=Conditions(delete_parameters=_DELETE_PARAMETERS))
    routes = dict.fromkeys(_ROUTES.values(), route)
    return HttpApi(routes=routes, resolve=lambda request: match_route({PATH: _ROUTES}, request))


def _decode(request: Request) -> prefixes.PrefixRequest:
    is_deletion = request.method == "DELETE"
    params = requests.decode_parameters(request.query, _DELETE_PARAMETERS if is_deletion else ("prefix", "after"))
    if params.get("all", "true") != "true":
        raise BadRequest("all", "must be true, or be omitted")
    prefix = params.get("prefix", "")
    after = params.get("after", "")
    return prefixes.PrefixRequest(prefix=prefix, after=after, is_deletion=is_deletion, confirms_all="all" in params)
