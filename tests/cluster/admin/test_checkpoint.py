"""Checkpoints for backups: one at a time, always cleaned up, and never fatal to the node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from durable_streams_cluster.admin import checkpoint as module
from durable_streams_cluster.admin.checkpoint import CheckpointService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_proto.v1.admin_pb2 import CheckpointRequest, CheckpointResponse
from tests.cluster.auth.factories import looped
from tests.compat.content import append, create, streams_in

STORED = StoredIdentity(NodeId("n1"), 7, "c-1", begun=True)


@asynccontextmanager
async def node(folder: Path) -> AsyncIterator[tuple[CheckpointService, LocalStreams]]:
    async with streams_in(folder) as (streams, driver):
        IdentityFile(folder).write(STORED)
        await streams.create(create("s", body=b"x" * 100_000))
        yield CheckpointService(folder, driver._ready_loop._kv, driver, STORED), streams  # type: ignore[arg-type]


class Taker:
    """A client that requests the given file indexes and records the responses."""

    def __init__(self, *wanted: int) -> None:
        self.wanted = wanted
        self.got: list[CheckpointResponse] = []
        self.may_go_on = asyncio.Event()

    async def read(self) -> object:
        await self.may_go_on.wait()
        return CheckpointRequest(file_indexes=self.wanted)

    async def send(self, reply: CheckpointResponse) -> None:
        self.got.append(reply)


@looped
async def test_one_at_a_time_while_appends_go_on(tmp_path: Path) -> None:
    async with node(tmp_path) as (copies, streams):
        first = Taker()
        giving = asyncio.create_task(copies.give(first.read, first.send))
        while not first.got:
            assert isinstance(await streams.append(append("s", b"y")), Appended)
        with pytest.raises(Overloaded, match="already in progress"):
            await copies.give(first.read, first.send)
        assert (tmp_path / "copy" / "db" / "CURRENT").exists()
        first.wanted = tuple(range(len(first.got[0].manifest.files)))
        first.may_go_on.set()
        await giving
        assert sum(len(response.chunk) for response in first.got) == sum(
            file.size for file in first.got[0].manifest.files
        )
        assert not (tmp_path / "copy").exists()


@looped
async def test_whoever_falls_silent_or_asks_for_nonsense_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "IDLE_TIMEOUT_S", 0.01)
    async with node(tmp_path) as (copies, _):
        silent, strange = Taker(), Taker(10_000)
        with pytest.raises(Unavailable, match="the client was idle"):
            await copies.give(silent.read, silent.send)
        assert not (tmp_path / "copy").exists()
        strange.may_go_on.set()
        with pytest.raises(BadRequest, match="is out of range"):
            await copies.give(strange.read, strange.send)


@looped
async def test_a_copy_that_fails_costs_the_node_nothing(tmp_path: Path) -> None:
    async with node(tmp_path) as (copies, streams):
        (tmp_path / "copy").write_bytes(b"in the way")
        taker = Taker()
        with pytest.raises(Unavailable, match="cannot create checkpoint"):
            await copies.give(taker.read, taker.send)
        assert isinstance(await streams.append(append("s", b"y")), Appended)


@looped
async def test_what_an_earlier_life_left_is_removed(tmp_path: Path) -> None:
    (tmp_path / "copy" / "db").mkdir(parents=True)
    async with node(tmp_path):
        assert not (tmp_path / "copy").exists()


@looped
async def test_who_goes_in_the_midst_leaves_nothing_behind(tmp_path: Path) -> None:
    async with node(tmp_path) as (copies, _):
        for turns in range(0, 60, 3):
            taker = Taker()
            giving = asyncio.create_task(copies.give(taker.read, taker.send))
            for _turn in range(turns):
                await asyncio.sleep(0)
            giving.cancel()
            await asyncio.wait({giving})
            giving.cancel()
            if copies._ending is not None:
                await copies._ending
            assert not (tmp_path / "copy").exists()
        taker = Taker()
        taker.may_go_on.set()
        await copies.give(taker.read, taker.send)
