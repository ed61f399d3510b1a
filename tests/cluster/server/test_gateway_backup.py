"""Backups, purges and write modes through a standalone gateway, with in-process nodes that require authentication."""

import asyncio
import contextlib
import itertools
import json
import shutil
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import httpx
import jwt
import pytest

from durable_streams_client import Client
from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.operations import create_backup, list_backups, verify_backups
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.admin.client import Admin, Checkpoints
from durable_streams_client.cli import main as cli
from durable_streams_client.cli.backup import DEFAULT_RATE
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.admin.checkpoint import ReadFn, SendFn
from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.gateway.topology import TopologyWatcher
from durable_streams_cluster.server.gateway import Gateway
from durable_streams_cluster.server.node import open_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1.admin_pb2 import CheckpointResponse
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from tests.cluster.http_server.harness import wait_until
from tests.cluster.server.access_harness import GATEWAY_TOKEN, ISSUER_SECRET, TIMEOUT_S, auth_file
from tests.support.server_process import LOOPBACK, Server, free_ports, running

pytestmark = pytest.mark.slow

ADMIN_TOKEN = jwt.encode(
    {"iss": "test", "aud": "streams", "sub": "operator", "exp": 1 << 35}, jwt.Key.load(ISSUER_SECRET, "HS256")
)
LISTENERS = dict.fromkeys(("http", "grpc", "ops"), f"{LOOPBACK}:0")


def security_of(path: Path | None) -> Security:
    return Security(path and str(path), None, clock=SystemClock(), supervisor=Supervisor(Metrics()))


@contextlib.asynccontextmanager
async def running_gateway(
    directory: Path, shard_count: int, *, is_gateway_secured: bool = True, **settings: str
) -> AsyncIterator[tuple[str, TopologyWatcher]]:
    """Run one node per shard and a gateway that targets shard 0. Yield the gateway's gRPC address and topology."""
    path = directory / "auth.toml"
    peers = [f"{LOOPBACK}:{port}" for port in free_ports(shard_count)]
    path.write_text(auth_file())
    async with contextlib.AsyncExitStack() as stack:
        ready: list[Addresses] = []
        for shard, peer in enumerate(peers):
            flags = {**LISTENERS, "peer": peer, "data-dir": str(directory / str(shard)), "auth-file": str(path)}
            if shard_count > 1:
                flags |= {"shards": str(shard_count), "shard": str(shard), "directory": peers[0]}
            environ = {f"DURABLE_STREAMS_{name.upper()}": text for name, text in settings.items()}
            node = await open_node(Config.load(flags, environ, None), security_of(path), Metrics())
            stack.push_async_callback(node.stop)
            await asyncio.wait_for(node.start(ready.append), TIMEOUT_S)
        target = str(ready[0].grpc)
        gateway = Gateway(
            config=GatewayConfig.load({**LISTENERS, "target": target}, {}, None),
            security=security_of(path if is_gateway_secured else None),
            transport=GrpcTransport([target], GATEWAY_TOKEN),
            clock=SystemClock(),
            metrics=Metrics(),
        )
        stack.push_async_callback(gateway.stop)
        await asyncio.wait_for(gateway.start(ready.append), TIMEOUT_S)
        await wait_until(lambda: all(map(gateway._topology.replicas, range(shard_count))))
        yield str(ready[-1].grpc), gateway._topology


async def back_up(source: Checkpoints, repository: FileRepository) -> Manifest:
    return await create_backup(lambda: contextlib.nullcontext(source), repository, datetime.now(UTC), lambda *_: None)


@pytest.mark.parametrize("shard_count", [1, 2])
async def test_backs_up_every_shard(tmp_path: Path, shard_count: int) -> None:
    repository = FileRepository(tmp_path / "repository")
    async with running_gateway(tmp_path, shard_count) as (gateway, topology):
        async with Admin([gateway], TIMEOUT_S, ADMIN_TOKEN).checkpoints() as source:
            backup = await back_up(source, repository)
        clusters = [checkpoint.manifest.cluster for checkpoint in source.shards]
        assert len(set(clusters)) == shard_count
        assert backup.cluster == clusters[0] == topology.deployment
    assert backup.size
    assert not await verify_backups([backup], repository, lambda *_: None)


@pytest.mark.nightly(part="sharding")
@pytest.mark.loop("asyncio", timeout_s=120)
async def test_restores_objects_of_each_shard_under_its_own_prefix(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    repository = FileRepository(tmp_path / "repository")
    slots = SlotMap.even(2)
    paths = [next(f"s{n}" for n in itertools.count() if slots.shard_of(f"s{n}") == shard) for shard in range(2)]
    bucket.mkdir()
    async with running_gateway(tmp_path, 2, bucket=str(bucket), pack_after="1s") as (gateway, _):
        async with Client(gateway, token=GATEWAY_TOKEN) as client:
            for path in paths:
                stream = client.stream(path, content_type="text/plain")
                await stream.create()
                await stream.append(path * 200_000)
        while True:  # Repeat the backup until both shards have offloaded their stream.
            async with Admin([gateway], TIMEOUT_S, ADMIN_TOKEN).checkpoints() as source:
                if all(shard.manifest.files[0].path.startswith("objects/") for shard in source.shards):
                    await back_up(source, repository)
                    break
    shutil.rmtree(bucket)
    bucket.mkdir()
    restored = Server(tmp_path / "restored", ["--shards", "2"], bucket=str(bucket))
    command = ["admin", "restore", str(tmp_path / "repository"), str(restored.folder / "data"), "--bucket", str(bucket)]
    assert await asyncio.to_thread(cli.main, command) == 0
    assert len(list(bucket.glob("objects-*"))) == 2
    with running(restored):
        async with httpx.AsyncClient() as http:
            for path in paths:
                assert (await http.get(restored.stream(path), params={"offset": "-1"})).text == path * 200_000


@pytest.mark.nightly(part="sharding")
async def test_purges_every_shard(tmp_path: Path) -> None:
    async with running_gateway(tmp_path, 2) as (gateway, _):
        with pytest.raises(AdminError, match="pass an admin token"):
            await Admin([gateway], TIMEOUT_S).purge()
        assert await Admin([gateway], TIMEOUT_S, ADMIN_TOKEN).purge() == ["n1 (shard 0)", "n1 (shard 1)"]
    assert all((tmp_path / shard / "erased").exists() for shard in "01")


@pytest.mark.nightly(part="e2e")
async def test_relays_manifest_with_800_000_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    row = ObjectRow(1, "prefix", f"{1:012}-{1:016x}", 1 << 24, is_used=True, sha256=bytes(32))
    monkeypatch.setattr(StreamReader, "object_rows", lambda *_: itertools.repeat(row, 800_000))
    async with (
        running_gateway(tmp_path, 1) as (gateway, _),
        Admin([gateway], TIMEOUT_S, ADMIN_TOKEN).checkpoints() as source,
    ):
        assert len(source.shards[0].manifest.files) > 800_000


async def test_gateway_without_authentication_does_not_lend_its_token(tmp_path: Path) -> None:
    async with running_gateway(tmp_path, 1, is_gateway_secured=False) as (gateway, _):
        with pytest.raises(AdminError, match="pass an admin token"):
            async with Admin([gateway], TIMEOUT_S).checkpoints():
                pass


async def test_skips_member_that_is_down_or_of_another_shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_gateway(tmp_path, 2) as (gateway, topology):
        addresses = [f"{LOOPBACK}:{free_ports(1)[0]}", *topology.replicas(0), *topology.replicas(1)]
        monkeypatch.setattr(topology, "replicas", lambda _: addresses)
        async with contextlib.AsyncExitStack() as stack:
            checkpoint = await Admin([gateway], TIMEOUT_S, ADMIN_TOKEN)._first_checkpoint(stack, 1, [gateway])
        assert checkpoint.manifest.cluster != topology.deployment


async def run_admin(gateway: str, *argv: str) -> int:
    return await asyncio.to_thread(cli.main, ["admin", *argv, "--target", gateway, "--token", ADMIN_TOKEN], {})


@pytest.mark.parametrize("shard_count", [1, 2])
async def test_final_backup_seals_until_unsealed(
    tmp_path: Path, shard_count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    repository = tmp_path / "repository"
    async with running_gateway(tmp_path, shard_count) as (gateway, _):
        assert await run_admin(gateway, "backup", "create", str(repository), "--final") == 0
        preliminary, final = list_backups(FileRepository(repository)).backups
        assert (preliminary.is_final, final.is_final) == (False, True)
        assert f"--backup {final.id} --split-into N" in capsys.readouterr().out
        assert await run_admin(gateway, "read-only", "on", "-o", "json") == 0
        assert json.loads(capsys.readouterr().out) == {"write_modes": ["sealed"] * shard_count}
        assert await run_admin(gateway, "read-only", "off") == 1
        assert "Add --unseal only if" in capsys.readouterr().err
        assert await run_admin(gateway, "status") == 1
        assert "write mode: sealed" in capsys.readouterr().out
        assert await run_admin(gateway, "read-only", "off", "--unseal") == 0
        assert await run_admin(gateway, "status") == 0
        async with Client(gateway, token=GATEWAY_TOKEN) as client:
            await client.stream("s").create()


async def test_final_backup_can_be_repeated_after_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rates = []

    async def fail_second_backup(*arguments: Any, **options: Any) -> Any:
        rates.append(options["rate"])
        if len(rates) == 2:
            raise RepositoryError("the disk is full")
        return await create_backup(*arguments, **options)

    monkeypatch.setattr(operations, "create_backup", fail_second_backup)
    command = ("backup", "create", str(tmp_path / "repository"), "--final", "-o", "json")
    async with running_gateway(tmp_path, 2) as (gateway, _):
        assert await run_admin(gateway, *command) == 1
        assert "the disk is full. The deployment is writable again. To continue" in capsys.readouterr().err
        assert await run_admin(gateway, "status") == 0
        capsys.readouterr()
        assert await run_admin(gateway, *command) == 0
    assert json.loads(capsys.readouterr().out)["backups"][0]["final"]
    assert rates == [DEFAULT_RATE, None, DEFAULT_RATE, None]


async def test_final_backup_fails_if_unsealed_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    set_write_mode = Admin.set_write_mode

    async def set_and_unseal(admin: Admin, mode: Any) -> None:
        await set_write_mode(admin, mode)
        await set_write_mode(admin, "writable", unseal=True)

    monkeypatch.setattr(Admin, "set_write_mode", set_and_unseal)
    async with running_gateway(tmp_path, 1) as (gateway, _):
        assert await run_admin(gateway, "backup", "create", str(tmp_path / "repository"), "--final") == 1
    assert "is not final" in capsys.readouterr().err


async def test_checkpoint_reports_status_if_first_send_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel_send(_service: AdminService, _read: ReadFn, send: SendFn) -> None:
        task = asyncio.ensure_future(send(CheckpointResponse()))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        raise Unavailable("the send was cancelled")

    monkeypatch.setattr(AdminService, "checkpoint", cancel_send)
    async with (
        running_gateway(tmp_path, 1) as (_, topology),
        grpc.aio.insecure_channel(topology.replicas(0)[0]) as channel,
    ):
        metadata = (("authorization", f"Bearer {ADMIN_TOKEN}"), ("ds-shard", "0"))
        with pytest.raises(grpc.aio.AioRpcError, match="the send was cancelled"):
            _ = [response async for response in AdminStub(channel).Checkpoint(metadata=metadata, timeout=TIMEOUT_S)]
