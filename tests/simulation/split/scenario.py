"""The procedure of one seed: build a random state, split it once or more, and delete everything."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from random import Random

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import KvView
from durable_streams_cluster.storage.snapshot import Pair, is_group_key
from durable_streams_cluster.streams.commands import WriteMode
from durable_streams_proto.slots import SlotMap
from tests.simulation.split import feature_workloads
from tests.simulation.split.deployment import FullDeployment, SharedBucket, install_snapshot, split_stores
from tests.simulation.split.stores import check_stores, find_retained_data, measure_coverage
from tests.simulation.split.stream_workload import StreamWorkload
from tests.simulation.split.workload import SHORT_LIFETIME_S, HttpClient, Response
from tests.support.virtual_time_node import StallingKv

STEPS = 100
"""The number of operations in one round. Two rounds precede each split, and one follows the last split."""
DOWNTIME_S = SHORT_LIFETIME_S + 4
BACKGROUND_TIMEOUT_S = 60
WORKLOADS = (
    feature_workloads.AccessWorkload,
    feature_workloads.YjsWorkload,
    feature_workloads.StateWorkload,
    feature_workloads.ExpiryWorkload,
    feature_workloads.SubscriptionWorkload,
    StreamWorkload,  # It is last because its requests race with the seal.
)
LIST_ALL = "GET ?limit=1000"


class Scenario:
    """The run of one seed through a sequence of shard counts."""

    def __init__(self, shard_counts: Sequence[int], seed: int) -> None:
        self.coverage = Counter[str]()
        self._shard_counts = shard_counts
        random = self._random = Random(f"{shard_counts} {seed}")
        self._client = HttpClient(random)
        self._workloads = [workload(self._client, random, self.coverage) for workload in WORKLOADS]
        self._has_bucket = seed % 2 == 1
        self._bucket = SharedBucket()
        self._delays_takeover = seed % 4 == 3
        self._installs_snapshot = seed % 3 == 0
        self._old_prefixes: set[str] = set()
        self._responses: dict[str, Response] = {}
        self._usage = Counter[str]()

    @property
    def _deployment(self) -> FullDeployment:
        return self._client.deployment

    async def run(self) -> None:
        first, second, *others = self._shard_counts
        async with self._deploy([StallingKv() for _ in range(first)]).running():
            for workload in self._workloads:
                await workload.set_up()
            stores = await self._write_and_split(second)
        for shard_count in others:
            self._bucket.rejects_uploads = self._delays_takeover
            async with self._deploy(stores).running():
                await self._compare_and_resume()
                stores = await self._write_and_split(shard_count)
        self._bucket.rejects_uploads = False
        async with self._deploy(stores).running():
            await self._compare_and_resume()
            await self._run_round()
            await asyncio.sleep(SHORT_LIFETIME_S)
            await self._remove_old_prefixes()
            await self._verify()
            await self._delete_everything()

    def _deploy(self, stores: Sequence[StallingKv]) -> FullDeployment:
        self._bucket.requests.clear()
        self._client.deployment = FullDeployment(stores, self._bucket if self._has_bucket else None, self._random)
        return self._deployment

    async def _run_round(self) -> None:
        weights = [workload.weight for workload in self._workloads]
        for workload in self._random.choices(self._workloads, weights, k=STEPS):
            await workload.step()
            await asyncio.sleep(self._random.uniform(0, 0.1))

    async def _write_and_split(self, shard_count: int) -> list[StallingKv]:
        deployment = self._deployment
        await self._run_round()
        stale_snapshots = deployment.snapshots()
        await self._run_round()
        await self._seal_and_observe()
        self.coverage.update(measure_coverage(deployment, SlotMap.even(shard_count)))
        self._check_old_prefixes()
        self._old_prefixes |= self._bucket.modified_prefixes
        self._bucket.modified_prefixes.clear()
        parents: Sequence[KvView] = deployment.stores
        if self._installs_snapshot:
            parents = list(map(install_snapshot, deployment.snapshots(), stale_snapshots, strict=False))
            self.coverage["installed snapshot"] += 1
        return split_stores(parents, shard_count, self._random)

    async def _seal_and_observe(self) -> None:
        for workload in self._workloads:
            await workload.before_seal()
        await self._deployment.set_write_mode(WriteMode.SEALED)
        sealed_data = self._stored_data()
        await self._deployment.set_write_mode(WriteMode.WRITABLE, expected=WriteMode.SEALED)
        for workload in self._workloads:
            await workload.after_seal()
        await asyncio.sleep(DOWNTIME_S)
        assert not self._stored_data() ^ sealed_data, "the data of a sealed shard has changed"
        await self._verify()
        probes = [probe for workload in self._workloads for probe in workload.probes()]
        probes += (LIST_ALL, "GET __ds/prefix?prefix=chats/")
        self._responses = {probe: await self._observe(probe) for probe in probes}
        self._usage = await self._deployment.usage()
        self.coverage["compared response"] += len(self._responses)

    async def _compare_and_resume(self) -> None:
        await asyncio.sleep(3)  # Every background task runs at least once.
        transfers = [self._bucket.requests[operation] for operation in ("put", "delete", "download")]
        assert not any(transfers), "objects were transferred or deleted during the downtime"
        await self._client.send("PUT too-early", expect=(503,))
        for probe, expected in self._responses.items():
            assert await self._observe(probe) == expected, f"the split has changed the response to {probe}"
        assert await self._deployment.usage() == self._usage
        await self._verify()
        await self._deployment.set_write_mode(WriteMode.WRITABLE)
        await asyncio.sleep(3)  # A TTL or a lease that ran out during the downtime would expire now.
        for workload in self._workloads:
            await workload.resume()

    async def _observe(self, probe: str) -> Response:
        """Return a response without the only parts that may differ, and so its length.

        These are a listing's shard numbers, and a subscription's longest wait, which a node counts from its start.
        """
        response = await self._client.send(probe, expect=(200, 307, 400, 404, 410))
        if probe.startswith("GET ?"):
            body = response.json()
            for row in body["streams"]:
                assert row.pop("shard", 0) == self._deployment.slots.shard_of(row["path"])
        elif b'"longest_wait_ms"' in response.body:
            body = response.json()
            del body["longest_wait_ms"]
        else:
            return response
        del response.headers["content-length"]
        return response._replace(body=json.dumps(body).encode())

    def _stored_data(self) -> set[Pair]:
        pairs = (pair for pairs in self._deployment.snapshots() for pair in pairs)
        return {pair for pair in pairs if not is_group_key(pair[0]) and not _is_changed_by_heartbeat(pair)}

    async def _verify(self) -> None:
        check_stores(self._deployment)
        for workload in self._workloads:
            await workload.verify()
        assert not [error for node in self._deployment.shards for error in node.world.fatal]

    def _check_old_prefixes(self) -> None:
        assert not self._bucket.modified_prefixes & self._old_prefixes, "a shard has modified an old prefix"

    async def _remove_old_prefixes(self) -> None:
        """Wait for the takeover, remove the old objects, and restart all nodes to empty their caches."""
        shards = self._deployment.shards
        await _wait_until_empty(
            lambda: (
                f"shard {node.shard} has inherited objects"
                for node in shards
                if node.group.view.bucket_state().inherited_objects
            )
        )
        self._bucket.remove_prefixes(self._old_prefixes)
        for shard in range(len(shards)):
            await self._deployment.restart(shard)
        await self._deployment.wait_until_connected()

    async def _delete_everything(self) -> None:
        for workload in self._workloads:
            await workload.tear_down()
        rows = (await self._client.send(LIST_ALL)).json()["streams"]
        for row in self._random.sample(rows, len(rows)):
            await self._client.send(f"DELETE {row['path']}")
        await _wait_until_empty(lambda: find_retained_data(self._deployment))
        await _wait_until_empty(lambda: self._bucket.data_paths)
        self._check_old_prefixes()


def _is_changed_by_heartbeat(pair: Pair) -> bool:
    """Return whether a pair is the bucket state, or the row of an object to which no stream has ever referred."""
    key, value = pair
    if key[:1] == keys.object_row(0, 0)[:1]:
        return not codecs.decode_object_row(value).is_used
    return key[:1] == keys.bucket_state(0)[:1]


async def _wait_until_empty(find_remaining: Callable[[], Iterable[str]]) -> None:
    for _ in range(BACKGROUND_TIMEOUT_S):
        if not (remaining := list(find_remaining())):
            return
        await asyncio.sleep(1)
    raise AssertionError(f"after {BACKGROUND_TIMEOUT_S} s: {'; '.join(remaining[:10])}")
