"""Tests for a node's handling of a corrupt data directory, and for its gRPC health status."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.server import open_store
from durable_streams_cluster.server.node import Node, open_node, run_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.storage import quarantine
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from tests.cluster.server.test_open_store import N1, N2, THREE, members
from tests.cluster.transport.harness import run

OPEN = Security(None, None, clock=SystemClock())
"""Security with authentication and TLS disabled."""


# --- Corrupt data directories.


def told(path: Path, **settings: str) -> Config:
    return Config.load({"data-dir": str(path), **settings}, {}, None)


def broken(path: Path, others: tuple[tuple[NodeId, str], ...]) -> CorruptData:
    """Write the identity of a member with the given peers, and return a corruption error for it."""
    IdentityFile(path).write(StoredIdentity(N1, 7, "c-1", members(7), begun=True, others=others))
    return CorruptData("log was rolled back")


def test_it_is_marked_also_if_it_cannot_be_repaired_yet(tmp_path: Path) -> None:
    """Regression: without the marker, the next start accepted the store, because a stale store looks intact."""
    damage = broken(tmp_path, ((N2, "host:2"),))
    for number in (1, 2):
        (tmp_path / f"damaged-{number}").mkdir()
    assert open_store.note_damage(told(tmp_path), damage) is not None
    for _ in range(2):
        with pytest.raises(
            StorageError, match=r"stores damaged-1 and damaged-2.*Next step: .*remove these directories"
        ):
            asyncio.run(open_node(told(tmp_path), OPEN))
    (tmp_path / "damaged-1").rmdir()
    node = asyncio.run(open_node(told(tmp_path), OPEN))
    assert "log was rolled back" in node._check_cluster()[1]


def test_an_image_from_before_there_were_others_is_marked_once_it_has_met_them(tmp_path: Path) -> None:
    damage = broken(tmp_path, ())
    assert open_store.note_damage(told(tmp_path), damage) is None
    quarantine.check(tmp_path)
    assert open_store.note_damage(told(tmp_path), damage, others=True) is not None
    for settings in ({}, {"initial-cluster": "n1=host:1"}):
        with pytest.raises(CorruptData, match=r"Next step: start this node with --join .*log was rolled back"):
            asyncio.run(open_node(told(tmp_path, **settings), OPEN))
    for settings in ({"join": "host:2"}, {"initial-cluster": THREE}):
        assert isinstance(asyncio.run(open_node(told(tmp_path, **settings), OPEN))._store, open_store.CorruptStore)
    with pytest.raises(CorruptData, match=r"^log was rolled back$"):
        quarantine.check(tmp_path)


@pytest.mark.parametrize(
    ("has_peers", "step"), [(False, "put back a copy"), (True, "restart this node")], ids=["single node", "member"]
)
def test_damage_that_is_met_while_it_runs_is_told_with_the_one_step_that_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, step: str, *, has_peers: bool
) -> None:
    start = Node.start

    async def meets_damage(node: Node, on_ready: Callable[[Addresses], None]) -> None:
        await start(node, on_ready)
        assert node._services.value is not None
        node._services.value.driver.fail(CorruptData("9.sst is damaged. Next step: put back a copy"))

    monkeypatch.setattr(Node, "start", meets_damage)
    monkeypatch.setattr(Node, "has_peers", has_peers)
    config = told(tmp_path, **dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0"))
    with pytest.raises(CorruptData, match=rf"^9\.sst is damaged\. Next step: {step}") as raised:
        run(run_node(config, asyncio.Event(), lambda _: None))
    assert str(raised.value).count("Next step: ") == 1
    logged = " ".join(f"{record.message} {vars(record).get('fields')}" for record in caplog.records)
    assert "9.sst is damaged" in logged
    assert "Next step" not in logged, "only the final error should give the advice"
    assert quarantine.is_marked(tmp_path) == has_peers
    assert not has_peers or (tmp_path / "needs-repair").read_text() == "9.sst is damaged\n"


# --- gRPC health.


def test_its_health_is_that_of_readyz_and_bad_from_the_moment_on_that_it_drains() -> None:
    async def main() -> None:
        listeners = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
        config = Config.load({"in-memory": "true", **listeners}, {}, None)
        node = await open_node(config, OPEN)
        node._grpc._sleep = lambda _: asyncio.Event().wait()  # Disable the periodic health check.
        ready: asyncio.Future[Addresses] = asyncio.get_running_loop().create_future()
        await node.start(ready.set_result)
        async with grpc.aio.insecure_channel(str((await ready).grpc)) as channel:
            stub: Any = HealthStub(channel)
            assert (await stub.Check(HealthCheckRequest())).status == HealthCheckResponse.SERVING
            node._readiness.checks["disk"] = lambda: (False, "almost full")
            assert (await stub.Check(HealthCheckRequest())).status == HealthCheckResponse.NOT_SERVING
            del node._readiness.checks["disk"]
            watch = stub.Watch(HealthCheckRequest())
            assert (await watch.read()).status == HealthCheckResponse.SERVING
            assert node._services.value is not None
            drain, told = node._services.value.drain, []

            async def draining() -> None:
                told.append((await watch.read()).status)
                await drain()

            node._services.value.drain = draining  # type: ignore[method-assign]
            await node.stop()
            assert told == [HealthCheckResponse.NOT_SERVING]
            assert await watch.read() is grpc.aio.EOF

    run(main())
