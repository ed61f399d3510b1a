"""Authentication cannot fail open: every entry point requires the authenticator and enforces it."""

import asyncio
import inspect
from annotationlib import Format
from collections.abc import Callable
from pathlib import Path

import grpc
import httpx
import pytest
from google.protobuf.message_factory import GetMessageClass

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.grpc_api.server import GrpcServer
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.embedded import _Run
from durable_streams_cluster.server.features import GRPC_SERVICES
from durable_streams_cluster.server.gateway import Gateway
from durable_streams_cluster.server.node import Node, open_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import admin_pb2, streams_pb2
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

SERVICES = (streams_pb2.DESCRIPTOR.services_by_name["Streams"], admin_pb2.DESCRIPTOR.services_by_name["Admin"])


@pytest.mark.parametrize(
    ("constructor", "name"),
    [
        (GrpcServer, "authenticator"),
        (HttpApp, "authenticator"),
        (NodeCore, "authenticator"),
        (LocalStreamService, "authenticator"),
        (Node, "security"),
        (Gateway, "security"),
        (_Run, "security"),
    ],
)
def test_authenticator_is_a_required_keyword_argument(constructor: Callable[..., object], name: str) -> None:
    parameter = inspect.signature(constructor, annotation_format=Format.STRING).parameters[name]
    assert (parameter.kind, parameter.default) == (parameter.KEYWORD_ONLY, parameter.empty)


async def status_of_every_rpc(port: int) -> dict[str, grpc.StatusCode]:
    """Call each RPC without credentials. Requests that have a path get a valid one."""
    codes = {}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        for service in (*SERVICES, *GRPC_SERVICES):
            for method in service.methods:
                message = GetMessageClass(method.input_type)
                request = message(path="s") if "path" in method.input_type.fields_by_name else message()
                call = channel.unary_stream(f"/{service.full_name}/{method.name}")(request.SerializeToString())
                codes[method.full_name] = await call.code()
    return codes


@pytest.mark.parametrize("joined", [False, True], ids=["before the join", "after the join"])
async def test_node_rejects_every_call_without_credentials(tmp_path: Path, *, joined: bool) -> None:
    (tmp_path / "auth.toml").write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]')
    settings = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
    settings |= {"in-memory": "true"} if joined else {"data-dir": str(tmp_path / "data"), "join": "127.0.0.1:1"}
    config = Config.load(settings, {}, None)
    node = await open_node(
        config,
        Security(str(tmp_path / "auth.toml"), None, clock=SystemClock(), supervisor=Supervisor(Metrics())),
        Metrics(),
    )
    ready: list[Addresses] = []
    starting = asyncio.create_task(node.start(ready.append))
    try:
        await wait_until(lambda: bool(ready) if joined else "cannot join" in node._check_cluster()[1])
        codes = await status_of_every_rpc(node._grpc.port)
        assert codes == dict.fromkeys(codes, grpc.StatusCode.UNAUTHENTICATED)
        async with httpx.AsyncClient() as client:
            assert (await client.get(f"http://127.0.0.1:{node._ops.port}/readyz")).is_success is joined
            if joined:
                assert (await client.put(f"http://{ready[0].http}/v1/stream/s")).status_code == 401
    finally:
        starting.cancel()
        await node.stop()
