"""Webhook failover test that kills the leader at each stage of a delivery.

Every append must be processed, and acknowledged work must never be delivered again. ``WAKES_KILLS`` sets the number of
kills (default: one per stage; use 100 for a long run).
"""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import Client
from durable_streams_client.errors import WorkLostError
from durable_streams_client.subscriptions.webhooks import Wake, WebhookReceiver
from tests.e2e.three_nodes import NAMES, readiness, start, three
from tests.support.fake_webhook import Hooks, Told, hooks, response
from tests.support.server_process import LOOPBACK, Server, until

pytestmark = pytest.mark.nightly(part="e2e")

LEASE_S = 3.0
DONE_S = 60.0


class Life:
    """A cluster and a webhook handler. A stage can override the handling of the next delivery."""

    def __init__(self, servers: dict[str, Server], there: Hooks, client: Client, receiver: WebhookReceiver) -> None:
        self.servers, self.there, self.client, self.receiver = servers, there, client, receiver
        self.subscription = client.subscription("jobs")
        self.seen = set[int]()
        self.floor = "-1"
        """An offset up to which the stream is known to be acknowledged."""
        self.wakes = Counter[str]()
        self.leader: Server
        self.first: Callable[[Wake], Awaitable[bytes]] | None = None
        there.answer = self.answer

    def find_leader(self) -> None:
        """Find the leader in advance, so that it can be killed without delay."""
        leading = list[Server]()
        until(lambda: bool(leading.extend(self._leading()) or leading), "no leader was elected")
        self.leader = leading[0]

    def _leading(self) -> list[Server]:
        return [each for each in self.servers.values() if "leader in term" in readiness(each)]

    def kill_leader(self) -> None:
        self.leader.kill()

    async def answer(self, told: Told) -> bytes:
        wake = await self.receiver.wake(told.headers, told.body)
        (stream,) = told.json()["streams"]
        if not self.wakes[wake.wake_id]:
            assert stream["acked_offset"] >= self.floor, "acknowledged work was delivered again"
        self.wakes[wake.wake_id] += 1
        first, self.first = self.first, None
        if first is not None:
            return await first(wake)
        await self.work(wake)
        return response()

    async def work(self, wake: Wake) -> dict[str, str]:
        """Process the pending messages and return the offset reached in each stream."""
        claim = wake.claim(self.client, LEASE_S)
        found = {}
        for each in claim.streams:
            page = await self.client.stream(each.path).read(each.offset)
            self.seen |= set(page.json())
            found[each.path] = page.next_offset
        return found

    async def done(self, number: int) -> None:
        """Wait until message ``number`` is processed and the subscription is acknowledged up to the tail."""
        async with asyncio.timeout(DONE_S):
            while True:
                (stream,) = (await self.subscription.read()).streams
                tail = (await self.client.stream("jobs/1").head()).offset
                if stream.offset == tail and number in self.seen:
                    self.floor = tail
                    return
                await asyncio.sleep(0.05)


# --- Stages at which the leader is killed


async def before_it_is_told(life: Life) -> None:
    life.kill_leader()


async def as_it_is_told(life: Life) -> None:
    async def first(_: Wake) -> bytes:
        life.kill_leader()
        return b""

    life.first = first


async def as_it_answers(life: Life) -> None:
    async def first(wake: Wake) -> bytes:
        await life.work(wake)
        asyncio.get_running_loop().call_soon(life.kill_leader)
        return response()

    life.first = first


async def before_it_is_told_again(life: Life) -> None:
    async def first(_: Wake) -> bytes:
        asyncio.get_running_loop().call_later(0.3, life.kill_leader)
        return response(503, b"")

    life.first = first


async def while_it_works(life: Life) -> None:
    async def later(wake: Wake) -> None:
        claim = wake.claim(life.client, LEASE_S)
        await claim.ack({})
        life.kill_leader()
        done = await life.work(wake)
        await said(claim.ack(done, done=True))

    life.first = lambda wake: accepted(later(wake))


async def as_it_says_that_it_is_done(life: Life) -> None:
    async def later(wake: Wake) -> None:
        saying = asyncio.ensure_future(said(wake.claim(life.client, LEASE_S).ack(await life.work(wake), done=True)))
        life.kill_leader()
        await saying

    life.first = lambda wake: accepted(later(wake))


async def accepted(later: Awaitable[None]) -> bytes:
    running.add(asyncio.ensure_future(later))
    return response(202, b"")


async def said(ack: Awaitable[Any]) -> None:
    """Await an acknowledgement and count it if it is fenced. The work is then delivered again."""
    try:
        await ack
    except WorkLostError:
        lost.append(1)


running, lost = set[asyncio.Future[None]](), list[int]()
STEPS = (
    before_it_is_told,
    as_it_is_told,
    as_it_answers,
    before_it_is_told_again,
    while_it_works,
    as_it_says_that_it_is_done,
)
KILLS = int(os.environ.get("WAKES_KILLS", str(len(STEPS))))


def test_nothing_is_lost_and_nothing_done_comes_back(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    special = {name: Server(tmp_path / name, webhooks_allow="http://127.0.0.1:*") for name in NAMES}

    async def play(servers: dict[str, Server]) -> Life:
        targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        async with hooks() as there, Client(targets, timeout_s=60) as client:
            await client.subscription("jobs").create("jobs/*", webhook=there.url, lease_s=LEASE_S)
            life = Life(servers, there, client, WebhookReceiver(client, "jobs"))
            stream = client.stream("jobs/1", content_type="application/json")
            await stream.create()
            for number in range(KILLS):
                step = STEPS[number % len(STEPS)]
                await asyncio.to_thread(life.find_leader)
                if step is not before_it_is_told:
                    await step(life)
                await stream.producer(f"p{number}").append(number)
                if step is before_it_is_told:
                    await step(life)
                await life.done(number)
                assert life.leader.process is not None
                assert not life.leader.process.running, step.__name__
                await asyncio.to_thread(start, life.leader)
            await asyncio.gather(*running)
            assert life.seen == set(range(KILLS))
            return life

    with three(tmp_path, special) as servers:
        life = asyncio.run(play(servers))
    with capsys.disabled():
        told, wakes = sum(life.wakes.values()), len(life.wakes)
        print(f"\n{KILLS} leaders killed: {wakes} wakes, {told} deliveries, {len(lost)} fenced; nothing lost")
