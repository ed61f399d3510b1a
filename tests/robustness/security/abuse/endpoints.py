"""A valid request for every route and RPC, captured from the rows of the access table instead of being sent."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import httpx
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from durable_streams_cluster.grpc_api.health import PUBLIC_SERVICES
from tests.cluster.server.access_harness import BINARY, Tenant
from tests.cluster.server.test_access_table import HTTP, RPCS, Row, rpc
from tests.robustness.security.pathological import HttpRequest
from tests.support.multiplex import URL as MULTIPLEX_URL

JSON = "application/json"


@dataclass(frozen=True)
class RpcRequest:
    path: str
    metadata: Mapping[str, str]
    message: Message


Request = HttpRequest | RpcRequest


class _Captured(Exception):
    def __init__(self, request: Request) -> None:
        self.request = request


class CapturingTenant(Tenant):
    """A tenant that can return the request of a row instead of sending it."""

    _is_capturing = False

    async def capture(self, row: Row) -> Request:
        self._is_capturing = True
        try:
            await row.send(self)
        except _Captured as captured:
            return captured.request
        finally:
            self._is_capturing = False
        raise AssertionError("the row has sent no request")

    async def send(self, line: str, headers: Mapping[str, str] | None = None, **body: Any) -> httpx.Response:
        if not self._is_capturing:
            return await super().send(line, headers, **body)
        method, target = line.format(t=self.name).split()
        content = json.dumps(body["json"]).encode() if "json" in body else body.get("content", b"")
        all_headers = {"authorization": self.bearer(), "content-type": BINARY, **(headers or {})}
        raise _Captured(HttpRequest(method, target, all_headers, content))

    async def multiplex(self, body: object) -> str:
        return await self.http(f"POST {MULTIPLEX_URL}", {"content-type": JSON}, json=body)

    async def rpc(self, name: str, **fields: Any) -> str:
        if not self._is_capturing:
            return await super().rpc(name, **fields)
        full_name = name if name.startswith("grpc.") else f"durable_streams.v1.{name}"
        method = descriptor_pool.Default().FindMethodByName(full_name)
        metadata = {"authorization": self.bearer(), "ds-shard": "0"}
        message = GetMessageClass(method.input_type)(**fields)
        raise _Captured(RpcRequest(f"/{method.containing_service.full_name}/{method.name}", metadata, message))


def all_rows() -> dict[str, Row]:
    """Return the rows of the access table, and one for each method of gRPC's standard services."""
    rows = {**HTTP, **RPCS}
    for service in map(descriptor_pool.Default().FindServiceByName, sorted(PUBLIC_SERVICES)):
        rows |= {method.full_name: Row(rpc(method.full_name), None) for method in service.methods}
    return rows
