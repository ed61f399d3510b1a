"""Tests for a node's handling of a corrupt data directory, its webhook URLs and its gRPC health status."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_client import Client, Tls
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.server import open_store, preflight
from durable_streams_cluster.server.node import Node, open_node, run_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.storage import quarantine
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.server.test_open_store import N1, N2, THREE, members
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

NO_SECURITY = Security(None, None, clock=SystemClock(), supervisor=Supervisor(Metrics()))
"""Security with authentication and TLS disabled."""


# --- Corrupt data directories.


def config_for(path: Path, **settings: str) -> Config:
    return Config.load({"data-dir": str(path), **settings}, {}, None)


def write_corrupt_member(path: Path, peers: tuple[tuple[NodeId, str], ...]) -> CorruptData:
    """Write the identity of a member with the given peers, and return a corruption error for it."""
    IdentityFile(path).write(StoredIdentity(N1, 7, "c-1", members(7), bootstrapped=True, peers=peers))
    return CorruptData("log was rolled back")


async def test_marks_corrupt_store_even_if_repair_must_wait(tmp_path: Path) -> None:
    """Regression: without the marker, the next start accepted the store, because a stale store looks intact."""
    corruption = write_corrupt_member(tmp_path, ((N2, "host:2"),))
    for number in (1, 2):
        (tmp_path / f"quarantine-{number}").mkdir()
    assert open_store.mark_corrupt(config_for(tmp_path), corruption) is not None
    for _ in range(2):
        with pytest.raises(
            StorageError, match=r"stores quarantine-1 and quarantine-2.*Next step: .*remove these directories"
        ):
            await open_node(config_for(tmp_path), NO_SECURITY, Metrics())
    (tmp_path / "quarantine-1").rmdir()
    node = await open_node(config_for(tmp_path), NO_SECURITY, Metrics())
    assert "log was rolled back" in node._check_cluster()[1]


async def test_marks_stale_single_node_directory_once_it_has_peers(tmp_path: Path) -> None:
    corruption = write_corrupt_member(tmp_path, ())
    assert open_store.mark_corrupt(config_for(tmp_path), corruption) is None
    quarantine.check_not_marked(tmp_path)
    assert open_store.mark_corrupt(config_for(tmp_path), corruption, has_peers=True) is not None
    for settings in ({}, {"initial-cluster": "n1=host:1"}):
        with pytest.raises(CorruptData, match=r"Next step: start this node with --join .*log was rolled back"):
            await open_node(config_for(tmp_path, **settings), NO_SECURITY, Metrics())
    for settings in ({"join": "host:2"}, {"initial-cluster": THREE}):
        assert isinstance(
            (await open_node(config_for(tmp_path, **settings), NO_SECURITY, Metrics()))._store,
            open_store.CorruptStore,
        )
    with pytest.raises(CorruptData, match=r"^log was rolled back$"):
        quarantine.check_not_marked(tmp_path)


@pytest.mark.parametrize(
    ("has_peers", "step"), [(False, "put back a copy"), (True, "restart this node")], ids=["single node", "member"]
)
@pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)
async def test_runtime_corruption_reports_one_matching_next_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, step: str, *, has_peers: bool
) -> None:
    start = Node.start

    async def start_and_fail(node: Node, on_ready: Callable[[Addresses], None]) -> None:
        await start(node, on_ready)
        assert node._services is not None
        node._services.driver.fail(CorruptData("9.sst is damaged. Next step: put back a copy"))

    monkeypatch.setattr(Node, "start", start_and_fail)
    monkeypatch.setattr(Node, "has_peers", has_peers)
    config = config_for(tmp_path, **dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0"))
    with pytest.raises(CorruptData, match=rf"^9\.sst is damaged\. Next step: {step}") as raised:
        await run_node(config, asyncio.Event(), lambda _: None)
    assert str(raised.value).count("Next step: ") == 1
    logged = " ".join(f"{record.message} {vars(record).get('fields')}" for record in caplog.records)
    assert "9.sst is damaged" in logged
    assert "Next step" not in logged, "only the final error should give the advice"
    assert quarantine.is_marked_corrupt(tmp_path) == has_peers
    assert not has_peers or (tmp_path / "needs-repair").read_text() == "9.sst is damaged\n"


# --- Webhook URLs.


async def test_webhook_created_over_grpc_has_https_urls_on_tls_node(tmp_path: Path) -> None:
    files = CertificateAuthority(tmp_path).files("node", verify_peers=True)
    listeners = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
    settings = f"""
        tls.cert = "{files.certificate}"
        tls.key = "{files.key}"
        webhooks.allow = ["http://127.0.0.1:1"]
    """
    config = Config.load({"in-memory": "true", **listeners}, {}, settings)
    stopping = asyncio.Event()
    ready: asyncio.Future[Addresses] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_node(config, stopping, ready.set_result))
    try:
        addresses = await ready
        async with Client(str(addresses.grpc), tls=Tls(files.ca)) as client:
            subscription = client.subscription("sub")
            info = await subscription.create("jobs/*", webhook="http://127.0.0.1:1/hook")
        # The callback URL has the same prefix.
        assert info.jwks_url == f"https://{addresses.http}/v1/stream/__ds/jwks.json"
    finally:
        stopping.set()
        await running


# --- Certificates.


async def test_starts_with_expired_certificate(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = CertificateAuthority(tmp_path)
    files = authority.files("node", pair=authority.issue("node", timedelta(minutes=-1)))
    listeners = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
    environment = {"DURABLE_STREAMS_TLS_CERT": files.certificate, "DURABLE_STREAMS_TLS_KEY": files.key}
    config = Config.load({"in-memory": "true", **listeners}, environment, None)
    preflight.check_files(config)  # The supervisor of several shards runs this at startup.
    stopping = asyncio.Event()
    await run_node(config, stopping, lambda _: stopping.set())
    (error,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert "the certificate has expired" in vars(error)["fields"]["error"]


# --- gRPC health.


async def test_grpc_health_follows_readiness_and_fails_on_drain() -> None:
    listeners = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
    config = Config.load({"in-memory": "true", **listeners}, {}, None)
    node = await open_node(config, NO_SECURITY, Metrics())
    node._grpc._sleep = lambda _: asyncio.Event().wait()  # Disable the periodic health check.
    ready: asyncio.Future[Addresses] = asyncio.get_running_loop().create_future()
    await node.start(ready.set_result)
    async with grpc.aio.insecure_channel(str((await ready).grpc)) as channel:
        stub: Any = HealthStub(channel)
        assert (await stub.Check(HealthCheckRequest())).status == HealthCheckResponse.SERVING
        node._core.readiness.checks["disk"] = lambda: (False, "almost full")
        assert (await stub.Check(HealthCheckRequest())).status == HealthCheckResponse.NOT_SERVING
        del node._core.readiness.checks["disk"]
        watch = stub.Watch(HealthCheckRequest())
        assert (await watch.read()).status == HealthCheckResponse.SERVING
        assert node._services is not None
        drain = node._services.drain
        statuses = []

        async def draining() -> None:
            statuses.append((await watch.read()).status)
            await drain()

        node._services.drain = draining  # type: ignore[method-assign]
        await node.stop()
        assert statuses == [HealthCheckResponse.NOT_SERVING]
        assert await watch.read() is grpc.aio.EOF
