"""Cold tier workload: stale commands race with trims, forks, deletions, sweeps and elections.

The workload acts as a stalled uploader. It builds an object from any replica, adds and uploads it, changes the stream,
and only then proposes the ``Offload`` commands. It also repeats old commands, and requests purges.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from durable_streams_cluster.cold_tier.ownership import generate_prefix
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.service.scan import run_slices
from durable_streams_cluster.storage.bucket import KEY_BYTES, decrypt_block, encrypt_block
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import offloading
from durable_streams_cluster.streams.blocks import Block, decode_block, encode_block
from durable_streams_cluster.streams.commands import AddObject, ClaimPrefix, Command, Delete, Offload, Purge
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow, PrefixClaim
from tests.simulation.clients import PLAIN_PATHS
from tests.simulation.cold_tier.bucket import SimObjectStore
from tests.simulation.cold_tier.observer import ColdObserver
from tests.simulation.packing_workload import PackingWorkload
from tests.simulation.shard_state import ShardState

if TYPE_CHECKING:
    from tests.simulation.world import World

SWEEP_TIMEOUT_S = 120.0
"""Deadline for the sweeps to clean up. With slow replication, each of their commands takes 100 ms."""


class ColdWorkload(PackingWorkload):
    """The packing workload for a cluster that has a bucket."""

    def __init__(self, world: World, number: int, random: Random, store: SimObjectStore) -> None:
        super().__init__(world, number, random)
        self._store = store
        self._upload_rate = random.choice((0.05, 0.3))
        """The share of the steps with an upload. Each one aborts the upload that the leader is running."""
        self._prefix_change_rate = random.choice((0.0, 0.0, 0.1))
        self._old_commands: list[tuple[str, Command]] = []
        """Earlier commands, each with a path on its shard."""

    async def _build_commands(self, path: str) -> Sequence[Command]:
        if self._old_commands and self.random.random() < 0.3:
            await self._propose(*self.random.choice(self._old_commands))
        if self.random.random() < 0.1:
            await self._propose(path, Purge(self._observer_of(path).prepare_purge()))
        if self.random.random() >= self._upload_rate:
            return await super()._build_commands(path) if self.random.random() < 0.2 else ()
        commands: list[Command] = await self._call_shard(path, lambda group: self._upload(group, path)) or []
        self._old_commands += ((path, command) for command in commands)
        self.random.shuffle(commands)
        if self.random.random() < self._prefix_change_rate:
            await self._change_prefix(path)
        return commands

    def _observer_of(self, path: str) -> ColdObserver:
        observer = self.world.cluster_of(path).cold_observer
        assert observer is not None
        return observer

    async def _upload(self, group: Any, path: str) -> list[Command]:
        """Add and upload an object with blocks of a stream, and return its ``Offload`` commands."""
        state = group.view.bucket_state()
        stream = group.view.find_live(path)
        if stream is None or not state.claim.prefix:
            return []
        ref = stream[0]
        number = state.last_object + 1
        self._packed_refs[ref] = path
        content = b""
        extents = []
        for block in [*self._copy_blocks(group.view, ref), *await self._collect_blocks(group.view, *stream)]:
            block_id = BlockId(ref, block.edges[0], block.edges[-1])
            key = self.random.randbytes(KEY_BYTES)
            encrypted = encrypt_block(key, block_id, encode_block(block))
            timing = block.timing
            extent = ColdExtent(
                start=block_id.start,
                end=block_id.end,
                block=block_id,
                object_number=number,
                object_offset=len(content),
                size=len(encrypted),
                key=key,
                last_cluster_ms=timing.cluster_ms[-1],
                first_wall_ms=timing.wall_ms[0],
                last_wall_ms=timing.wall_ms[-1],
                ends_with_cr=False,
            )
            extents.append(extent)
            content += encrypted
        row = ObjectRow(number, state.claim.prefix, self._new_name(number), len(content))
        add_object = AddObject(row, tuple(extent.block for extent in extents))
        # A deposed leader may also have claimed the group's first prefix.
        first_claim = ClaimPrefix(PrefixClaim(), replace(state.claim, prefix=generate_prefix(self.random)))
        self._old_commands += ((path, add_object), (path, first_claim))
        await group.propose(add_object)
        if group.view.object_row(number) != row:
            return []
        self._store.record_upload(row.path, content)
        self._store.objects[row.path] = content
        self.world.coverage["stalled upload"] += 1
        return [Offload(extent) for extent in extents]

    def _new_name(self, number: int) -> str:
        return f"{number:012}-{self.random.getrandbits(64):016x}"

    def _copy_blocks(self, view: StreamReader, ref: StreamRef) -> list[Block]:
        """Return the live parts of the stream's blocks in the bucket, as a sweep would rewrite them."""
        blocks = []
        for extent in view.extents(ref, 0):
            row = view.object_row(extent.object_number)
            if row is not None and (encoded := decrypt_block(extent, self._store.uploads[row.path])):
                blocks.append(decode_block(encoded).between(extent.start, extent.end))
        return blocks

    async def _collect_blocks(self, view: StreamReader, ref: StreamRef, meta: StreamMeta) -> list[Block]:
        """Return the stream's local data as blocks."""
        blocks = []
        start = offloading.offload_start(meta)
        while block := await run_slices(
            offloading.collect_block(view, ref, meta, start, 1 << 62, min_bytes=1), lambda: True
        ):
            blocks.append(block)
            start = offloading.first_stored(meta, block.edges[-1])
        return blocks

    async def _change_prefix(self, path: str) -> None:
        """Claim a new prefix, or write an object as a copy of the cluster would, so that the leader claims one."""
        observer = self._observer_of(path)
        claim = observer.load_state().view.bucket_state().claim
        if claim.prefix and self.random.random() < 0.5:
            foreign_path = f"{claim.prefix}/{self._new_name(1)}"
            self._store.foreign_paths.add(foreign_path)
            self._store.objects[foreign_path] = b""
            self.world.coverage["unknown object written"] += 1
        elif claim.prefix:
            command = ClaimPrefix(claim, replace(claim, prefix=generate_prefix(self.random)))
            observer.expected_prefixes.add(command.claim.prefix)
            await self._propose(path, command)

    async def finish(self) -> None:
        """Check the content, and that the sweeps leave no cut block and no inherited object."""
        await self._wait_for_sweeps(self._find_unswept)
        await super().finish()
        metas = map(self._find_meta, PLAIN_PATHS)
        self.world.coverage["offloaded by the leader"] += any(meta is not None and meta.cold_upto for meta in metas)

    async def delete_all(self) -> None:
        """Delete all streams, and check that the sweeps empty the claimed prefixes. No other client may run."""
        for observer in self._observers:
            for meta in observer.load_state().streams.values():
                if not meta.deleted and not meta.path.startswith(RESERVED_PREFIX):
                    await self.retry_until_response(lambda streams: streams.submit(Delete(meta.path)))  # noqa: B023
        await self._wait_for_sweeps(self._find_garbage)
        self.world.coverage["bucket emptied"] += 1

    @property
    def _observers(self) -> list[ColdObserver]:
        return [cluster.cold_observer for cluster in self.world.clusters if cluster.cold_observer is not None]

    async def _wait_for_sweeps(self, find_leftovers: Callable[[ShardState], list[str]]) -> None:
        def find_all() -> list[str]:
            return [leftover for observer in self._observers for leftover in find_leftovers(observer.load_state())]

        await self.world.wait_until(lambda: not find_all(), 0.0, SWEEP_TIMEOUT_S, interval_s=0.5)
        for observer in self._observers:
            observer.check_state()
        if leftovers := find_all():
            self.world.violations.append(f"not swept within {SWEEP_TIMEOUT_S} s: {', '.join(leftovers[:5])}")

    def _find_unswept(self, state: ShardState) -> list[str]:
        bucket_state = state.view.bucket_state()
        leftovers = [
            f"a cut block of {meta.path}"
            for ref, meta in state.streams.items()
            if any(extent.is_cut for extent in state.view.extents(ref, 0))
        ]
        if bucket_state.inherited_objects:
            leftovers.append(f"{bucket_state.inherited_objects} inherited objects")
        if bucket_state.rewritten_purge < state.view.group_state().last_purge:
            leftovers.append("an incomplete purge")
        return leftovers + sorted(self._store.foreign_paths & {*self._store.list_paths(bucket_state.claim.prefix)})

    def _find_garbage(self, state: ShardState) -> list[str]:
        return self._store.list_paths(state.view.bucket_state().claim.prefix)
