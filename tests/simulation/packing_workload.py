"""Packing workload: streams keep their exact content while packing races with trims, forks and deletions.

The window between the building of a block and its commit is short. To widen it, the workload also acts as a stalled
packer: it builds a ``Pack`` from any replica, changes the stream, and only then proposes the command.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.service.scan import run_slices
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams import outcomes, packing
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Create,
    Delete,
    Fork,
    Pack,
    Producer,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import Offset
from tests.simulation.clients import PLAIN_PATHS, TEXT, BrokenConnection, Client

WRITERS = 3
STREAMS_PER_WRITER = 3
_NO_RESPONSE = (BrokenConnection, ConnectionRefusedError, ClusterError)


@dataclass
class _Stream:
    """The expected state of a stream."""

    path: str
    appends: list[tuple[Offset, bytes]] = field(default_factory=list)
    """The end offset and the body of each retained append."""
    next_seq: int = 0
    is_path_reusable: bool = True
    """False if the stream was forked, or if an unanswered request for it may still arrive."""


class PackingWorkload(Client):
    """Concurrent writers, each of which is the only user of its streams and therefore knows their content."""

    async def run(self) -> None:
        self._streams: list[list[_Stream]] = [[] for _ in range(WRITERS)]
        self._packed_refs: dict[StreamRef, str] = {}
        await asyncio.gather(*map(self._run_writer, self._streams))

    async def _run_writer(self, streams: list[_Stream]) -> None:
        try:
            while not self.world.clients_stopped:
                await asyncio.sleep(self.random.expovariate(4))
                await self.world.clients_enabled.wait()
                await self._step(streams)
        except AssertionError as error:
            self.world.violations.append(str(error))

    async def _step(self, streams: list[_Stream]) -> None:
        if not streams:
            streams.append(await self._create(self._new_path()))
        stream = self.random.choice(streams)
        commands = await self._build_commands(stream.path)
        action = self.random.choice(("append", "append", "trim", "trim", "fork", "delete"))
        if commands and self.random.random() < 0.5:
            # Without a wait, a command can be applied in the same batch as the action.
            proposing = asyncio.ensure_future(self._propose(stream.path, *commands))
            commands = ()
        else:
            proposing = None
        meta = self._find_meta(stream.path)
        is_packed = meta is not None and bool(meta.packed or meta.cold_upto)
        if action == "append" or len(stream.appends) < 2:
            await self._append(stream)
        elif action == "trim":
            await self._trim(stream)
            self.world.coverage["packed stream trimmed"] += is_packed
        elif action == "fork" and len(streams) < STREAMS_PER_WRITER:
            streams.append(await self._fork(stream))
            self.world.coverage["packed stream forked"] += is_packed
        else:
            streams.remove(stream)
            await self._submit(stream, Delete(stream.path))
            self.world.coverage["packed stream deleted"] += is_packed
            if stream.is_path_reusable:
                streams.append(await self._create(stream.path))
                self.world.coverage["packed stream recreated"] += is_packed
        await self._propose(stream.path, *commands)
        if proposing is not None:
            await proposing
        for other in streams:
            await self._check_content(other)

    def _new_path(self) -> str:
        self.count += 1
        return f"packed{self.count}"

    async def _submit(self, stream: _Stream, command: WriteCommand) -> Any:
        with contextlib.suppress(*_NO_RESPONSE):
            return await self.send_once(lambda streams: streams.submit(command), self.pick_process())
        stream.is_path_reusable = False
        return await self.retry_until_response(lambda streams: streams.submit(command))

    async def _create(self, path: str) -> _Stream:
        stream = _Stream(path)
        outcome = await self._submit(stream, Create(path, TEXT, None, None, False, b"", None, owner="p"))
        assert isinstance(outcome, outcomes.Created), f"cannot create {path}: {outcome}"
        await self._append(stream)
        return stream

    async def _append(self, stream: _Stream) -> None:
        for _ in range(self.random.randint(2, 4)):
            self.count += 1
            body = b"%019d\n" % self.count  # With equal sizes, a stale block fits the stream that replaces its own.
            producer = Producer(stream.path, 0, stream.next_seq)
            outcome = await self._submit(stream, Append(stream.path, TEXT, body, False, None, producer))
            assert isinstance(outcome, outcomes.Appended), f"cannot append to {stream.path}: {outcome}"
            stream.next_seq += 1
            stream.appends.append((outcome.next_offset, body))

    async def _trim(self, stream: _Stream) -> None:
        count = self.random.randrange(1, len(stream.appends))
        offset, _ = stream.appends[count - 1]
        outcome = await self._submit(stream, Trim(stream.path, None, offset.position, offset.generation))
        assert isinstance(outcome, outcomes.Trimmed), f"cannot trim {stream.path}: {outcome}"
        del stream.appends[:count]

    async def _fork(self, source: _Stream) -> _Stream:
        source.is_path_reusable = False
        fork = _Stream(self._new_path(), source.appends[: self.random.randint(1, len(source.appends))])
        origin = Fork(source.path, fork.appends[-1][0], 0)
        outcome = await self._submit(fork, Create(fork.path, TEXT, None, None, False, b"", origin, owner="p"))
        assert isinstance(outcome, outcomes.Created), f"cannot fork {source.path}: {outcome}"
        return fork

    async def _call_shard(self, path: str, call: Any) -> Any:
        """Run ``call`` with the group handle of any member of the stream's shard. Return None if that fails."""
        process = self.random.choice(self.world.cluster_of(path).nodes).serving
        with contextlib.suppress(*_NO_RESPONSE):
            return process and await self.send_once(lambda _: call(process.driver.group), process)

    async def _build_commands(self, path: str) -> Sequence[Command]:
        """Return the commands that race with the next change of a stream."""

        async def build(group: Any) -> Pack | None:
            if (stream := group.view.find_live(path)) is None:
                return None
            self._packed_refs[stream[0]] = path
            return await run_slices(packing.build_pack(group.view, *stream, 1 << 62, min_bytes=1), lambda: True)

        pack = await self._call_shard(path, build)
        return () if pack is None else (pack,)

    async def _propose(self, path: str, *commands: Command) -> None:
        """Propose commands one after another to the shard of ``path``."""
        for command in map(self._maybe_damage, commands):
            await self._call_shard(path, lambda group, command=command: group.propose(command))

    def _maybe_damage(self, command: Command) -> Command:
        """Sometimes damage a ``Pack``, as the faulty memory of a leader would."""
        if not (isinstance(command, Pack) and command.block and self.random.random() < 0.1):
            return command
        damaged = replace(command, block=command.block[:-1] + bytes([command.block[-1] ^ 1]))
        return self.random.choice((damaged, replace(command, end=command.end - 1)))

    def _find_meta(self, path: str) -> StreamMeta | None:
        leader = self.world.cluster_of(path).leader
        with contextlib.suppress(ClusterError):
            if leader is not None and leader.serving and (stream := leader.serving.driver.group.view.find_live(path)):
                return stream[1]
        return None

    async def _check_content(self, stream: _Stream) -> None:
        page = await self.retry_until_response(lambda streams: streams.read(stream.path, OffsetSentinel.START))
        assert isinstance(page, Page), f"cannot read {stream.path}: {page}"
        found = [pair for record in page.records for pair in zip(record.ends, record.appends, strict=True)]
        expected = [(offset.position, body) for offset, body in stream.appends]
        assert found == expected, f"{stream.path} has the appends {found}, expected {expected}"

    async def finish(self) -> None:
        """Check the content, and that no block of a deleted stream remains."""
        for streams in self._streams:
            for stream in streams:
                await self._check_content(stream)
        for ref, path in self._packed_refs.items():
            node = self.world.cluster_of(path).leader
            if node is None or node.serving is None or node.disk.kv is None:
                continue
            view = node.serving.driver.group.view
            if view.meta(ref) is None:
                key = node.disk.kv.first_key(ColumnFamily.DATA, *keys.stream_range(ref.slot, view.epoch, ref.id))
                assert key is None, f"the deleted stream {path} has left the key {key!r}"
        metas = map(self._find_meta, PLAIN_PATHS)
        self.world.coverage["packed by the leader"] += any(meta is not None and meta.packed for meta in metas)
