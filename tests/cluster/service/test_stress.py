"""A randomized stress test of one in-memory node, with racing requests, client disconnects and disk faults.

Time is virtual, and the seed determines every step. At the end:

- Every acknowledged or observed append is stored exactly once, in an order consistent with what clients saw.
- No rejected append is stored.
- An append with an unknown outcome is stored at most once.
- No waiters, reserved bytes or watches remain.
"""

import asyncio
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random

import pytest

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.streams.commands import Delete
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import StallingKv, World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = replace(
    Limits(),
    proposal_timeout_s=2.0,
    long_poll_timeout_s=4.0,
    sse_lifetime_s=9.0,
    sse_keepalive_s=3.0,
    max_read_bytes=40,
    max_pending_proposals=30,
)
STABLE_PATHS = ("k0", "k1")
VOLATILE_PATHS = ("w0", "w1", "w2")
EXPIRY_HEADERS = ("", "stream-ttl: 1\n", "stream-ttl: 6\n", "stream-expires-at: 2025-06-15T15:06:50Z\n")
STEPS = 250
FIRST_PRODUCER_TOKEN = 10_000
"""The first token value of idempotent producers."""


@dataclass
class TrackedRequest:
    """A request, with the steps at which it started and finished."""

    exchange: Exchange
    path: str
    token: str
    start_step: int
    end_step: int | None = None


class RecordingKv(StallingKv):
    """A store that records every write batch, and how many of them have been fsynced."""

    def __init__(self, batches: Iterable[WriteBatch] = ()) -> None:
        super().__init__()
        self.batches: list[WriteBatch] = []
        for batch in batches:
            self.write(batch)
        self.synced = len(self.batches)

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        self.batches.append(batch)

    def sync(self) -> int:
        self.synced = len(self.batches)
        return super().sync()


class StressRun:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.step = 0
        self.appends: list[TrackedRequest] = []
        self.reads: list[TrackedRequest] = []
        self.producer_attempts: dict[str, list[TrackedRequest]] = {path: [] for path in STABLE_PATHS}

    @property
    def all_requests(self) -> list[TrackedRequest]:
        return [
            *self.appends,
            *self.reads,
            *(attempt for attempts in self.producer_attempts.values() for attempt in attempts),
        ]

    async def start(self, kv: RecordingKv) -> None:
        self.kv = kv
        self.world = await start_node(kv, LIMITS)
        world = self.world
        self.background = asyncio.ensure_future(world.services.background.run())

    async def power_cut(self) -> None:
        """Crash the node during an fsync and restart it, losing a random suffix of the unsynced writes."""
        self.world.disk.hold = True
        actions = [self.append_to_stable, self.produce, self.produce, self.act_on_volatile, self.read]
        for action in self.random.sample(actions, len(actions)):  # Only the first write reaches the log.
            action()
            await settle()
        self.background.cancel()
        self.world.driver.close()
        for tracked in self.all_requests:
            tracked.exchange.cancel()
        await settle()
        survived = self.random.randint(self.kv.synced, len(self.kv.batches))
        await self.start(RecordingKv(self.kv.batches[:survived]))

    def send(self, request: str) -> Exchange:
        exchange = asgi.parse(request)
        exchange.start(self.world.app)
        return exchange

    def post(self, path: str, token: str, *headers: str) -> TrackedRequest:
        request = "\n".join([f"POST /v1/stream/{path}", "content-type: text/plain", *headers, "", token])
        return TrackedRequest(self.send(request), path, token, self.step)

    def append(self, path: str) -> None:
        self.appends.append(self.post(path, f"{len(self.appends)};"))

    def append_to_stable(self) -> None:
        self.append(self.random.choice(STABLE_PATHS))

    def produce(self) -> None:
        """Act as an idempotent producer, which sends one batch at a time and retries it until it is acknowledged."""
        path = self.random.choice(STABLE_PATHS)
        attempts = self.producer_attempts[path]
        if attempts and not attempts[-1].exchange.done:
            return
        acked = sum(attempt.exchange.status in (200, 204) for attempt in attempts)
        headers = ("producer-id: p", "producer-epoch: 0", f"producer-seq: {acked}")
        attempts.append(self.post(path, f"{FIRST_PRODUCER_TOKEN + acked};", *headers))

    def act_on_volatile(self) -> None:
        path = self.random.choice(VOLATILE_PATHS)
        source = self.random.choice((*VOLATILE_PATHS, *STABLE_PATHS))
        verb = self.random.choice(["append", "close", "delete", "create", "create", "fork", "fork", "get"])
        if verb == "append":
            self.append(path)
            return
        ttl = self.random.choice(EXPIRY_HEADERS)
        request = {
            "close": f"POST /v1/stream/{path}\nstream-closed: true\n\n",
            "delete": f"DELETE /v1/stream/{path}",
            "create": f"PUT /v1/stream/{path}\ncontent-type: text/plain\n{ttl}\nfirst;",
            "fork": f"PUT /v1/stream/{path}\nstream-forked-from: /v1/stream/{source}\n{ttl}\n",
            "get": f"GET /v1/stream/{path}?offset=-1",
        }[verb]
        self.reads.append(TrackedRequest(self.send(request), path, "", self.step))

    def read(self) -> None:
        path = self.random.choice((*STABLE_PATHS, *VOLATILE_PATHS))
        live = self.random.choice(["", "&live=long-poll", "&live=sse"])
        at = self.random.choice(["-1", "now"])
        self.reads.append(
            TrackedRequest(self.send(f"GET /v1/stream/{path}?offset={at}{live}"), path, at + live, self.step)
        )

    async def inject_fault(self) -> None:
        fault = self.random.choices(["hold", "release", "stall", "leave", "time", "die"], [40, 100, 20, 80, 80, 3])[0]
        if fault == "die":
            await self.power_cut()
        elif fault == "hold":
            self.world.disk.hold = True
        elif fault == "release":
            self.world.disk.release()
        elif fault == "stall":
            self.kv.stalls = self.random.choice([1, 2, 3, 600])
        elif fault == "leave":
            if self.reads:
                self.random.choice(self.reads).exchange.disconnect()
        else:
            await asyncio.sleep(self.random.choice([0.003, 0.2, 1.0, 3.0]))

    async def run(self) -> None:
        await self.start(RecordingKv())
        for path in STABLE_PATHS:
            await self.send(f"PUT /v1/stream/{path}\ncontent-type: text/plain\n\n").finish()
        for self.step in range(1, STEPS):
            for _ in range(self.random.choice([1, 1, 2, 5])):
                action = self.random.choices(
                    [self.append_to_stable, self.produce, self.act_on_volatile, self.read], [3, 1, 4, 3]
                )[0]
                action()
            if self.random.random() < 0.5:
                await settle()
            if self.random.random() < 0.4:
                await self.inject_fault()
            for tracked in self.appends:
                if tracked.end_step is None and tracked.exchange.done:
                    tracked.end_step = self.step

    async def finish(self) -> None:
        self.kv.stalls = 0
        self.world.disk.release()
        for tracked in self.all_requests:
            if not tracked.exchange.done:
                await asyncio.wait_for(tracked.exchange.finish(), 60)
        await settle()
        self.background.cancel()


def check_appends(run: StressRun, path: str, content: str) -> None:
    stored = content.split(";")[:-1]
    assert len(set(stored)) == len(stored), "an append is stored twice"
    positions = {token: number for number, token in enumerate(stored)}
    acked: list[TrackedRequest] = []
    for tracked in run.appends:
        if tracked.path != path:
            continue
        token = tracked.token[:-1]
        status = tracked.exchange.status
        if status == 204:
            assert token in positions, f"{token} was acknowledged but is not stored"
            acked.append(tracked)
        elif status in (429, 503):
            assert token not in positions, f"{token} was rejected but is stored"
        elif status is not None:
            assert b"outcome_unknown" in tracked.exchange.body
    for first in acked:
        for second in acked:
            if first.end_step is not None and first.end_step < second.start_step:
                assert positions[first.token[:-1]] < positions[second.token[:-1]], "appends are not in real-time order"


def check_producer(attempts: list[TrackedRequest], content: str) -> None:
    acked = [attempt.token for attempt in attempts if attempt.exchange.status in (200, 204)]
    assert all(attempt.exchange.status in (200, 204, 429, 503, 504, None) for attempt in attempts)
    stored = [token for token in re.findall(r"\d+;", content) if int(token[:-1]) >= FIRST_PRODUCER_TOKEN]
    assert stored[: len(acked)] == acked, "acknowledged batches must be stored once each, in order"
    assert len(stored) <= len(acked) + 1, "at most one unacknowledged batch may be stored"


def check_read(run: StressRun, tracked: TrackedRequest, content: str) -> None:
    exchange = tracked.exchange
    if exchange.status not in (200, 204):
        assert exchange.status in (429, 503, None), exchange.status
        return
    if "sse" in tracked.token:
        text = "".join(re.findall(r"data:(\d[\d;]*)\n", exchange.body.decode()))
        ends = re.findall(rb'"streamNextOffset":"\d+_(\d+)"', exchange.body)
        end = int(ends[-1]) if ends else 0
    else:
        text = exchange.body.decode()
        end = int((exchange.header(b"stream-next-offset") or b"").partition(b"_")[2])
    assert text == content[end - len(text) : end], "the body must match the stored data up to the reported offset"
    assert len(text) == end or not tracked.token.startswith("-1"), "a read from -1 must start at the first byte"
    if exchange.header(b"stream-up-to-date") is not None:
        completed = [
            attempt for attempt in run.appends if attempt.end_step is not None and attempt.end_step < tracked.start_step
        ]
        for attempt in completed:
            if attempt.path == tracked.path and attempt.exchange.status == 204:
                assert ";" + attempt.token in ";" + content[:end], "the read missed an append acknowledged before it"


async def delete_all_streams(world: World) -> None:
    """Delete all streams, and assert that only the group's own state remains in the store."""
    for _ in (*STABLE_PATHS, *VOLATILE_PATHS):
        for path in (*STABLE_PATHS, *VOLATILE_PATHS):
            await world.streams.submit(Delete(path))
    assert {key[:1] for key, _ in world.kv.scan(ColumnFamily.DATA, b"", b"\xff")} == {b"G", b"O"}


@pytest.mark.leaves_work_unfinished  # On the nodes that have crashed.
async def test_no_lost_duplicated_or_phantom_appends_under_faults(seed: int) -> None:
    run = StressRun(Random(seed))
    await run.run()
    await run.finish()
    world = run.world
    assert not world.fatal
    assert (
        world.driver.admission.pending_writes,
        world.driver.admission.inflight_bytes,
        world.driver.replica.pending,
    ) == (0, 0, 0)
    assert not world.streams.watches.paths
    assert not any(world.metrics.live_readers.values())
    assert not world.app.live._renderer._in_flight
    assert not world.app._bodies.used
    restarted = await start_node(world.kv, replace(LIMITS, max_read_bytes=10**6))
    for path in (*STABLE_PATHS, *VOLATILE_PATHS):
        exchange = asgi.parse(f"GET /v1/stream/{path}?offset=-1")
        exchange.start(restarted.app)
        await exchange.finish()
        if path in STABLE_PATHS:
            assert exchange.status == 200
            check_appends(run, path, exchange.body.decode())
            check_producer(run.producer_attempts[path], exchange.body.decode())
            for tracked in run.reads:
                if tracked.path == path:
                    check_read(run, tracked, exchange.body.decode())
    await delete_all_streams(restarted)
