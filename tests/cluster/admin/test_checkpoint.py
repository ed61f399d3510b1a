"""Checkpoints for backups: one at a time, always cleaned up, and never fatal to the node."""

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from durable_streams_cluster.admin import checkpoint as module
from durable_streams_cluster.admin.checkpoint import CheckpointService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import DataLoss, Overloaded, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_proto.v1.admin_pb2 import CheckpointRequest, CheckpointResponse
from tests.cluster.replica.harness import make_single_replica
from tests.support.virtual_time_node import new_driver, start_driver

STORED_IDENTITY = StoredIdentity(NodeId("n1"), 7, "c-1", bootstrapped=True)
APPEND = Append("s", "text/plain", b"y", False, None, None)


@asynccontextmanager
async def checkpoint_service(
    directory: Path, bucket: Bucket | None = None
) -> AsyncIterator[tuple[CheckpointService, LocalStreamService]]:
    def fatal(error: BaseException) -> None:
        raise error

    kv = RocksKv.open(directory, memory_budget=64 * MIB)
    clock = SystemClock()
    driver = new_driver(make_single_replica(kv, Now(clock.monotonic_ms(), clock.wall_ms())), kv, clock, on_fatal=fatal)
    try:
        streams = await start_driver(driver)
        IdentityFile(directory).write(STORED_IDENTITY)
        await streams.submit(Create("s", "text/plain", None, None, False, b"x" * 100_000, None))
        yield CheckpointService(directory, kv, driver, STORED_IDENTITY, bucket), streams
        await driver.drain()
    finally:
        driver.close()
        kv.close()


class FakeClient:
    """A client that requests the given file indexes and records the responses."""

    def __init__(self, *file_indexes: int) -> None:
        self.file_indexes = file_indexes
        self.responses: list[CheckpointResponse] = []
        self.can_request = asyncio.Event()

    async def read(self) -> object:
        await self.can_request.wait()
        return CheckpointRequest(file_indexes=self.file_indexes)

    async def send(self, response: CheckpointResponse) -> None:
        self.responses.append(response)


async def test_serves_one_checkpoint_at_a_time_without_blocking_appends(tmp_path: Path) -> None:
    async with checkpoint_service(tmp_path) as (checkpoints, streams):
        first = FakeClient()
        serve_task = asyncio.create_task(checkpoints.serve(first.read, first.send))
        while not first.responses:
            assert isinstance(await streams.submit(APPEND), Appended)
        with pytest.raises(Overloaded, match="already in progress"):
            await checkpoints.serve(first.read, first.send)
        assert checkpoints._driver.group.metrics.limit_registry.rejections == {Limit.BACKUPS: 1}
        assert (tmp_path / "checkpoint" / "db" / "CURRENT").exists()
        first.file_indexes = tuple(range(len(first.responses[0].manifest.files)))
        first.can_request.set()
        await serve_task
        assert sum(len(response.chunk) for response in first.responses) == sum(
            file.size for file in first.responses[0].manifest.files
        )
        assert not (tmp_path / "checkpoint").exists()


async def test_next_checkpoint_waits_for_cleanup_of_previous_one(tmp_path: Path) -> None:
    async with checkpoint_service(tmp_path) as (checkpoints, _):
        first = FakeClient()
        second = FakeClient()
        second.can_request.set()
        has_finished = asyncio.Event()

        async def request_nothing() -> None:
            has_finished.set()

        serve_task = asyncio.create_task(checkpoints.serve(request_nothing, first.send))
        await has_finished.wait()
        await checkpoints.serve(second.read, second.send)
        await serve_task
        manifest = second.responses[0].manifest
        assert manifest.next_stream_id == manifest.generation_floor + 1 > 1
        assert not manifest.has_predecessor


async def test_rejects_idle_client_and_invalid_file_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "IDLE_TIMEOUT_S", 0.01)
    async with checkpoint_service(tmp_path) as (checkpoints, _):
        idle_client = FakeClient()
        invalid_client = FakeClient(10_000)
        with pytest.raises(Unavailable, match="the client was idle"):
            await checkpoints.serve(idle_client.read, idle_client.send)
        assert not (tmp_path / "checkpoint").exists()
        invalid_client.can_request.set()
        with pytest.raises(BadRequest, match="is out of range"):
            await checkpoints.serve(invalid_client.read, invalid_client.send)


async def test_node_keeps_serving_after_failed_checkpoint(tmp_path: Path) -> None:
    async with checkpoint_service(tmp_path) as (checkpoints, streams):
        (tmp_path / "checkpoint").write_bytes(b"in the way")
        client = FakeClient()
        with pytest.raises(Unavailable, match="cannot create checkpoint"):
            await checkpoints.serve(client.read, client.send)
        assert isinstance(await streams.submit(APPEND), Appended)


async def test_removes_leftover_checkpoint_at_startup(tmp_path: Path) -> None:
    async with checkpoint_service(tmp_path):
        pass
    (tmp_path / "checkpoint" / "db").mkdir(parents=True)
    async with checkpoint_service(tmp_path):
        assert not (tmp_path / "checkpoint").exists()


async def test_cleans_up_after_cancellation_at_any_point(tmp_path: Path) -> None:
    async with checkpoint_service(tmp_path) as (checkpoints, _):
        for iterations in range(0, 60, 3):
            client = FakeClient()
            serve_task = asyncio.create_task(checkpoints.serve(client.read, client.send))
            for _iteration in range(iterations):
                await asyncio.sleep(0)
            serve_task.cancel()
            await asyncio.wait({serve_task})
            serve_task.cancel()
            if checkpoints._cleanup_task is not None:
                await checkpoints._cleanup_task
            assert not (tmp_path / "checkpoint").exists()
        client = FakeClient()
        client.can_request.set()
        await checkpoints.serve(client.read, client.send)


def put_rows(checkpoints: CheckpointService, *rows: ObjectRow) -> None:
    batch = WriteBatch()
    epoch = checkpoints._driver.group.view.epoch
    for row in rows:
        batch.put(ColumnFamily.DATA, keys.object_row(epoch, row.number), codecs.encode_object_row(row))
    checkpoints._kv.write(batch)


async def test_lists_objects_that_are_live_in_the_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with checkpoint_service(tmp_path) as (checkpoints, _):
        put_rows(
            checkpoints,
            ObjectRow(1, "p", "retired", 1, is_used=True, retired_ms=0),
            ObjectRow(2, "p", "live", 2, is_used=True, sha256=b"digest"),
            ObjectRow(3, "p", "uploading", 3),
        )
        copy_store = checkpoints._copy_store

        def copy_store_and_retire() -> object:
            result = copy_store()
            put_rows(checkpoints, ObjectRow(2, "p", "live", 2, is_used=True, retired_ms=1))
            return result

        monkeypatch.setattr(checkpoints, "_copy_store", copy_store_and_retire)
        client = FakeClient()
        client.can_request.set()
        await checkpoints.serve(client.read, client.send)
    files = [file for file in client.responses[0].manifest.files if file.path.startswith("objects/")]
    assert [(file.path, file.size, file.sha256) for file in files] == [("objects/live", 2, b"digest")]


@pytest.mark.parametrize("stored_bytes", [None, 4, 9, 10])
async def test_sends_object_only_if_it_is_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored_bytes: int | None
) -> None:
    monkeypatch.setattr(module, "OBJECT_READ_BYTES", 4)
    monkeypatch.setattr(module, "CHUNK_BYTES", 3)
    content = b"0123456789"
    bucket = ObjectStoreBucket(str(tmp_path))
    if stored_bytes is not None:
        await bucket.put("p/a", content[:stored_bytes])
    async with checkpoint_service(tmp_path / "data", bucket) as (checkpoints, _):
        put_rows(checkpoints, ObjectRow(1, "p", "a", 10, is_used=True, sha256=hashlib.sha256(content).digest()))
        client = FakeClient(0)
        client.can_request.set()
        if stored_bytes == len(content):
            await checkpoints.serve(client.read, client.send)
            assert [response.chunk for response in client.responses[1:]] == [b"012", b"3", b"456", b"7", b"89"]
        else:
            with pytest.raises(DataLoss, match="p/a is missing from the bucket or damaged"):
                await checkpoints.serve(client.read, client.send)


def test_content_id_distinguishes_blob_files_with_same_name_size_and_last_value(tmp_path: Path) -> None:
    for second, name in enumerate(("old", "new")):
        file = tmp_path / name / "000009.blob"
        file.parent.mkdir()
        file.write_bytes(name.encode() + bytes(module.CONTENT_ID_BYTES))
        os.utime(file, (second, second))
    (tmp_path / "checkpoint").mkdir()
    os.link(tmp_path / "new" / "000009.blob", tmp_path / "checkpoint" / "000009.blob")
    (old,), (new,), (linked,) = (module._list_files(tmp_path / name) for name in ("old", "new", "checkpoint"))
    assert old.content_id != new.content_id == linked.content_id
