"""Subscriptions over HTTP: which request asks for what (PROTOCOL 6, 7)."""

import json
from random import Random
from typing import NamedTuple
from urllib.parse import unquote

from durable_streams_cluster.api.interface import Control, Controls
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import paths, responses
from durable_streams_cluster.http_api.extensions import Gateway, Request
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.responses import Response

JSON, KEYS = b"application/json", b"application/jwk-set+json"
SOON = b"public, max-age=300"
"""So long keys may be kept (PROTOCOL 6.5)."""
OF_WORKERS = ("report", "release")
"""Who asks for these shows what he was told with his work, and nothing else."""


class _Route(NamedTuple):
    operation: str
    name: str = ""
    stream: str | None = None
    """Which one is to be linked no more."""


class ControlApi:
    """See ``apis.Api``."""

    def __init__(self, gateway: Gateway, controls: Controls, rng: Random) -> None:
        self._gateway = gateway
        self._controls = controls
        self._rng = rng

    def drain(self) -> None:
        """See ``apis.Api``: nothing goes on."""

    async def serve(self, request: Request) -> Response | None:
        """See ``apis.Api``."""
        found = _routes(request.path[len(paths.CONTROL) :].decode("latin-1"))
        method = "GET" if request.method == "HEAD" else request.method
        route = found.get(method)
        if route is None:
            return _no_route(", ".join(found))
        headers = h.index(request.headers)
        may: tuple[str, ...] = ()
        owner, token = None, ""
        if route.operation in OF_WORKERS:
            scheme, _, given = headers.get(b"authorization", b"").decode("latin-1").partition(" ")
            token = given.strip() if scheme.lower() == "bearer" else ""
        elif route.operation != "keys":
            who = await self._gateway.who(request.scope, headers)
            may, owner = who.grants.texts, who.owner()
        body = await self._gateway.body(headers, request.receive)
        if route.stream is not None:
            body = json.dumps({"streams": [route.stream]}).encode()
        url = (request.origin + paths.PREFIX[:-1]).decode("latin-1")
        by = self._rng.randbytes(8).hex()
        told = await self._controls.control(Control(route.operation, route.name, body, token, url, may, owner, by))
        caching = SOON if route.operation == "keys" and told.status == 200 else b"no-store"
        kind = [(b"content-type", KEYS if route.operation == "keys" else JSON)] if told.body else []
        return Response(told.status, [*COMMON, *kind, (b"cache-control", caching)], told.body)


def _routes(path: str) -> dict[str, _Route]:
    """What may be asked for there, by method."""
    parts = path.split("/")
    name, rest = unquote(parts[1]) if len(parts) > 1 else "", parts[2:]
    match parts[0], rest:
        case "jwks.json", [] if len(parts) == 1:
            return {"GET": _Route("keys")}
        case "subscriptions", [] if not name:
            return {"GET": _Route("list")}
        case "subscriptions", []:
            return {"GET": _Route("read", name), "PUT": _Route("create", name), "DELETE": _Route("delete", name)}
        case "subscriptions", ["streams"]:
            return {"POST": _Route("link", name)}
        case "subscriptions", ["streams", *stream]:
            return {"DELETE": _Route("unlink", name, unquote("/".join(stream)))}
        case "subscriptions", ["claim"]:
            return {"POST": _Route("claim", name)}
        case "subscriptions", ["callback" | "ack"]:
            return {"POST": _Route("report", name)}
        case "subscriptions", ["release"]:
            return {"POST": _Route("release", name)}
        case _:
            return {}


def _no_route(methods: str) -> Response:
    if not methods:
        return responses.problem(404, "NOT_FOUND", "nothing is here: see /v1/stream/__ds/subscriptions")
    return responses.problem(405, "METHOD_NOT_ALLOWED", f"here are {methods}", ((b"allow", methods.encode()),))
