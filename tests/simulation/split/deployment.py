"""A deployment with every feature, and the split of its stores."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any
from unittest.mock import AsyncMock

from durable_streams_cluster.admin.offline import _claim_prefix
from durable_streams_cluster.admin.split import copy_shard
from durable_streams_cluster.admin.usage import LIST_USAGE
from durable_streams_cluster.auth import policy
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.cold_tier.ownership import generate_prefix
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.features.yjs import wiring as yjs
from durable_streams_cluster.raft import EntryId, Membership
from durable_streams_cluster.replica.unsafe_recovery import LogSummary, force_new_cluster, verify_data
from durable_streams_cluster.server.features import FEATURES
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.snapshot import Pair, SnapshotExport
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import SetWriteMode, WriteMode
from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS
from durable_streams_cluster.streams.objects import PrefixClaim
from durable_streams_cluster.streams.outcomes import WriteModeSet
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.slots import SlotMap
from tests.cluster.cold_tier.harness import MemoryBucket
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.simulation.shard_state import ALL, ShardState
from tests.support.sharded import Deployment, MemoryDirectoryCache, ShardNode
from tests.support.virtual_time_node import SimulatedClock, StallingKv

SIGNING_KEY = "5a" * 32
TENANT_STREAMS = 4
POLICY = policy.parse(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n[tenants]\nstreams = {TENANT_STREAMS}\n')
CONFIG = replace(
    Config.from_arguments({"yjs.compaction-threshold": 1024, "prefixes": "rooms/ compact-state=1KiB"}),
    directory=(Address("seed", 1),),
    pack_after_s=3,
    erase_within_s=16,
)
INLINE_YJS = replace(yjs.FEATURE, on_node=partial(yjs.build_on_node, create_pool=InlineMerger))


class SharedBucket(MemoryBucket):
    """The bucket of all deployments of a test.

    Attributes:
        modified_prefixes: The prefixes of all uploads and deletions.
        rejects_uploads: Set it to keep a deployment from taking over its inherited objects.
    """

    def __init__(self) -> None:
        super().__init__()
        self.modified_prefixes: set[str] = set()
        self.rejects_uploads = False

    async def put(self, path: str, content: bytes) -> None:
        self.modified_prefixes.add(path.partition("/")[0])
        if self.rejects_uploads:
            raise Unavailable("the bucket rejects uploads")
        await super().put(path, content)

    async def get(self, path: str, start: int, end: int) -> bytes:
        self.requests["download"] += end - start > 1  # A probe reads one byte.
        return await super().get(path, start, end)

    async def delete(self, path: str) -> None:
        self.modified_prefixes.add(path.partition("/")[0])
        await super().delete(path)

    def remove_prefixes(self, prefixes: set[str]) -> None:
        self.objects = {path: data for path, data in self.objects.items() if path.partition("/")[0] not in prefixes}


class FullDeployment(Deployment):
    """A deployment on existing stores, with authentication and all features."""

    def __init__(self, stores: Sequence[StallingKv], bucket: SharedBucket | None, random: Random) -> None:
        self.stores = stores
        self._random = random
        config = replace(CONFIG, shards=len(stores), bucket="s3://bucket" if bucket is not None else None)
        features = [INLINE_YJS if feature is yjs.FEATURE else feature for feature in FEATURES]
        super().__init__(config, {"features": features, "bucket": bucket}, background=True)

    def create_node(self, shard: int) -> ShardNode:
        return ShardNode(self, shard, self.stores[shard], MemoryDirectoryCache(), _cluster_id(shard, len(self.stores)))

    def node_options(self) -> dict[str, Any]:
        clock = SimulatedClock()
        authenticator = Authenticator(POLICY, JwksCache(AsyncMock(), clock), clock, Supervisor(Metrics(clock)))
        return self.options | {"authenticator": authenticator, "seed": self._random.getrandbits(64)}

    def states(self) -> list[ShardState]:
        return [ShardState(kv) for kv in self.stores]

    def snapshots(self) -> list[tuple[Pair, ...]]:
        """Return the pairs that each shard would send as a snapshot."""
        return [SnapshotExport(kv, StreamReader(kv).epoch).next_chunk(2**40, ALL) for kv in self.stores]

    async def set_write_mode(self, mode: WriteMode, *, expected: WriteMode | None = None) -> None:
        """Request ``mode`` on all shards, and check the mode that they have afterwards."""
        for node in self._random.sample(self.shards, len(self.shards)):
            assert await node.group.propose(SetWriteMode(mode)) == WriteModeSet(expected or mode)

    async def usage(self) -> Counter[str]:
        """Return the stream count and the stored bytes of each owner, summed over all shards."""
        totals = Counter[str]()
        calls = (self.shards[0].calls.call(node.shard, LIST_USAGE, "", timeout_s=5) for node in self.shards)
        for page in await asyncio.gather(*calls):
            for owner, usage in page:
                totals.update({f"streams of {owner}": usage.streams, f"bytes of {owner}": usage.stored_bytes})
        return totals


def _cluster_id(shard: int, shard_count: int) -> str:
    return f"c{shard}-of-{shard_count}"


def install_snapshot(current: Sequence[Pair], stale: Sequence[Pair]) -> MemoryKv:
    """Return the store of a follower that has installed ``current``, and has not collected the other epochs yet."""
    kv = MemoryKv()
    batch = WriteBatch()
    for epoch, pairs in ((0, stale), (2, stale[: len(stale) // 2]), (1, current)):
        for key, value in pairs:
            batch.put(ColumnFamily.DATA, keys.with_epoch(key, epoch), value)
    epochs = codecs.InstallEpochs(current=1, latest=2, is_gc_done=False)
    batch.put(ColumnFamily.DATA, keys.INSTALL_EPOCHS, codecs.encode_install_epochs(epochs))
    kv.write(batch)
    return kv


def split_stores(parents: Sequence[KvView], shard_count: int, random: Random) -> list[StallingKv]:
    """Split the stores of a sealed deployment, as the restore of a final backup does."""
    groups = [StreamReader(kv).group_state() for kv in parents]
    predecessor = _cluster_id(0, len(parents))
    point = RestorePoint(
        backup_id=f"backup-of-{predecessor}",
        generation_floor=max(group.generation_floor for group in groups),
        predecessor=predecessor,
    )
    next_stream_id = max(group.next_stream_id for group in groups)
    (member,) = Membership.of("n1").members
    stores = [StallingKv() for _ in range(shard_count)]
    for shard, kv in enumerate(stores):
        parent = parents[shard // (shard_count // len(parents))]
        copy_shard(parent, kv, SlotMap.even(shard_count), shard, next_stream_id, lambda *_: None)
        applied = StreamReader(kv).applied
        last = EntryId(Term(applied.term), Index(applied.index))
        summary = LogSummary(last.term, last, last, Membership(()))
        batch = force_new_cluster(kv, summary, member, random.randrange(MAX_LOST_GENERATIONS), point)
        if url := StreamReader(kv).bucket_state().claim.url:
            _claim_prefix(kv, batch, (), PrefixClaim(generate_prefix(random), url, _cluster_id(shard, shard_count)))
        kv.write(batch)
        verify_data(kv)
    return stores
