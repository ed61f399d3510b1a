"""A seeded model of workers that use the exchange on three shards, under faults. All times are virtual.

Workers die and pause, responses are lost, requests arrive late or twice, the subscription's shard restarts, and another
shard is cut off. The invariants:

- No stream is in two workers whose leases are valid by their own clocks.
- Each grant of a stream has a higher generation than the previous one.
- No cursor passes a message that was not processed, and all messages are acknowledged once the faults end.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import ExchangeRequest, ExchangeResult, StreamGrant, WorkerAck
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.features.subscriptions import compactor
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.interface import OnBehalfOf
from tests.cluster.features.subscriptions.test_sharding import HOME, Cluster, running_cluster

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual", timeout_s=300)]

PRINCIPAL = OnBehalfOf(UNRESTRICTED_PRINCIPAL.scopes.texts, None)
LEASE_S = 2
SLOTS = 2
WRITES = 40


class Model:
    """The state that the invariants need, and the network between the workers and the cluster."""

    def __init__(self, cluster: Cluster, random: Random, tasks: asyncio.TaskGroup) -> None:
        self.cluster = cluster
        self.random = random
        self._tasks = tasks
        self.has_faults = True
        self.is_finished = False
        self.workers = [ModelWorker(self, f"w{number}") for number in range(3)]
        self.processed: dict[str, str] = {}
        self._generations: dict[str, int] = {}

    def is_fault(self, probability: float) -> bool:
        return self.has_faults and self.random.random() < probability

    async def send(self, request: ExchangeRequest) -> ExchangeResult:
        if self.is_fault(0.2):
            self._tasks.create_task(self._deliver_late(request))
        if self.is_fault(0.05):
            raise TimeoutError("the request was lost")
        result = await self._deliver(request)
        if self.is_fault(0.1):
            raise TimeoutError("the response was lost")
        return result

    async def _deliver_late(self, request: ExchangeRequest) -> None:
        await asyncio.sleep(self.random.choice([0, 0.1, 2 * LEASE_S]) * self.random.random())
        with suppress(ClusterError, SubscriptionError, TimeoutError):
            await self._deliver(request)

    async def _deliver(self, request: ExchangeRequest) -> ExchangeResult:
        async with asyncio.timeout(LEASE_S):
            return await self.cluster.nodes[2].api.exchange(self.cluster.name, request, PRINCIPAL)

    def check_grant(self, grant: StreamGrant, generation: int) -> None:
        holders = [worker.name for worker in self.workers if grant.path in worker.held and worker.has_lease]
        assert not holders, f"{grant.path} was granted while {holders} held it"
        assert generation > self._generations.get(grant.path, 0), f"{grant.path} has an old generation"
        self._generations[grant.path] = generation
        assert grant.offset <= self.processed.get(grant.path, "-1"), f"a message of {grant.path} was skipped"


class ModelWorker:
    """A worker that asks for streams only if a wake event or a response gives it a reason."""

    def __init__(self, model: Model, name: str) -> None:
        self._model = model
        self.name = name
        self._wake_offset = ""
        self._restart()

    def _restart(self) -> None:
        self._claim_id = self._model.random.randbytes(8).hex()
        self._sequence = 0
        self._expiry_s = 0.0
        self._expects_work = True
        self._acks: list[WorkerAck] = []
        self.held: dict[str, StreamGrant] = {}

    @property
    def has_lease(self) -> bool:
        return loop_time() < self._expiry_s

    async def run(self) -> None:
        model = self._model
        while not model.is_finished:
            await asyncio.sleep(model.random.uniform(0.05, 0.4))
            if model.is_fault(0.02):
                self._restart()
            if model.is_fault(0.03):
                await asyncio.sleep(model.random.uniform(0, 2 * LEASE_S))
            wake_offset = await model.cluster.nodes[2].tail(model.cluster.wake_stream)
            self._expects_work |= wake_offset != self._wake_offset
            self._wake_offset = wake_offset
            self._process()
            if self.held or self._acks or self._expects_work:
                await self._exchange()

    def _process(self) -> None:
        if not self.has_lease:
            self.held.clear()
        for path in list(self.held):
            if self._model.random.random() < 0.4:
                tail = self.held.pop(path).tail
                self._model.processed[path] = max(tail, self._model.processed.get(path, tail))
                self._acks.append(WorkerAck(path, tail))

    async def _exchange(self) -> None:
        self._sequence += 1
        take = SLOTS - len(self.held)
        request = ExchangeRequest(self.name, self._claim_id, self._sequence, tuple(self._acks), tuple(self.held), take)
        sent_s = loop_time()
        try:
            result = await self._model.send(request)
        except ClusterError, TimeoutError:
            self._expects_work = True
            return
        except SubscriptionError as error:
            if error.code not in ("FENCED", "ALREADY_CLAIMED"):
                raise
            self._expects_work = error.code == "FENCED"
            self._acks.clear()
            self.held.clear()
            return
        self._acks.clear()
        self._expects_work = result.has_more or bool(result.warning)
        self._expiry_s = sent_s + LEASE_S
        for grant in result.grants:
            self._model.check_grant(grant, result.generation)
            self.held[grant.path] = grant


async def disturb_shards(cluster: Cluster, random: Random) -> None:
    await asyncio.sleep(random.uniform(1, 6))
    await cluster.restart(HOME)
    await asyncio.sleep(random.uniform(1, 4))
    cluster.deployment.cut(0)
    await asyncio.sleep(random.uniform(0, 2 * LEASE_S))
    cluster.deployment.heal(0)


@pytest.mark.parametrize("sharing", ["at creation", "under load", "never"])
async def test_no_stream_is_in_two_workers_or_lost(sharing: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "COMPACTION_THRESHOLD_BYTES", 4000)
    random = Random(seed)
    async with running_cluster() as cluster, asyncio.TaskGroup() as tasks:
        await cluster.subscribe(LEASE_S * 1000, pattern="a/**", shared=sharing == "at creation")
        paths = [cluster.deployment.path_on(shard, f"a/{tenant}/job") for shard in (0, 2) for tenant in "xyz"]
        model = Model(cluster, random, tasks)
        for worker in model.workers:
            tasks.create_task(worker.run())
        disturbance = tasks.create_task(disturb_shards(cluster, random))
        tails = {}
        for number in range(WRITES):
            path = random.choice(paths)
            await cluster.write(path, number)
            tails[path] = await cluster.nodes[cluster.deployment.slots.shard_of(path)].tail(path)
            await asyncio.sleep(random.uniform(0, 0.8))
            if sharing == "under load" and number == WRITES // 2:
                await disturbance
                assert (await cluster.request("share"))[0] == 204
        await disturbance
        model.has_faults = False
        while model.processed != tails or cluster.subscription.pending:  # noqa: ASYNC110
            await asyncio.sleep(1)
        model.is_finished = True
        assert await cluster.nodes[2].acked_offsets(cluster.name) == tails
