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
from tests.e2e.three_nodes import NODE_NAMES, get_readiness, start_servers, three_node_cluster
from tests.support.fake_webhook import Delivery, FakeWebhookServer, response, running_webhook_server
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

LEASE_S = 3.0
TIMEOUT_S = 60.0


class Scenario:
    """A cluster and a webhook handler. A stage can override the handling of the next delivery."""

    def __init__(
        self, servers: dict[str, Server], endpoint: FakeWebhookServer, client: Client, receiver: WebhookReceiver
    ) -> None:
        self.servers = servers
        self.endpoint = endpoint
        self.client = client
        self.receiver = receiver
        self.subscription = client.subscription("jobs")
        self.processed = set[int]()
        self.acked_offset = "-1"
        """An offset up to which the stream is known to be acknowledged."""
        self.wakes = Counter[str]()
        self.leader: Server
        self.next_handler: Callable[[Wake], Awaitable[bytes]] | None = None
        endpoint.responder = self.handle_delivery

    def find_leader(self) -> None:
        """Find the leader in advance, so that it can be killed without delay."""
        leaders = list[Server]()
        wait_until(lambda: bool(leaders.extend(self._find_leaders()) or leaders), "no leader was elected")
        self.leader = leaders[0]

    def _find_leaders(self) -> list[Server]:
        return [server for server in self.servers.values() if "leader in term" in get_readiness(server)]

    def kill_leader(self) -> None:
        self.leader.kill()

    async def handle_delivery(self, delivery: Delivery) -> bytes:
        wake = await self.receiver.verify(delivery.headers, delivery.body)
        (stream,) = delivery.json()["streams"]
        if not self.wakes[wake.wake_id]:
            assert stream["acked_offset"] >= self.acked_offset, "acknowledged work was delivered again"
        self.wakes[wake.wake_id] += 1
        handler = self.next_handler
        self.next_handler = None
        if handler is not None:
            return await handler(wake)
        await self.process(wake)
        return response()

    async def process(self, wake: Wake) -> dict[str, str]:
        """Process the pending messages and return the offset reached in each stream."""
        claim = wake.claim(self.client)
        offsets = {}
        for pending in claim.streams:
            page = await self.client.stream(pending.path).read(pending.offset)
            self.processed |= set(page.json())
            offsets[pending.path] = page.next_offset
        return offsets

    async def wait_until_acked(self, number: int) -> None:
        """Wait until message ``number`` is processed and the subscription is acknowledged up to the tail."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                (stream,) = (await self.subscription.read()).streams
                tail = (await self.client.stream("jobs/1").head()).offset
                if stream.offset == tail and number in self.processed:
                    self.acked_offset = tail
                    return
                await asyncio.sleep(0.05)


# --- Stages at which the leader is killed


async def kill_before_delivery(scenario: Scenario) -> None:
    scenario.kill_leader()


async def kill_during_delivery(scenario: Scenario) -> None:
    async def handler(_: Wake) -> bytes:
        scenario.kill_leader()
        return b""

    scenario.next_handler = handler


async def kill_during_response(scenario: Scenario) -> None:
    async def handler(wake: Wake) -> bytes:
        await scenario.process(wake)
        asyncio.get_running_loop().call_soon(scenario.kill_leader)
        return response()

    scenario.next_handler = handler


async def kill_before_redelivery(scenario: Scenario) -> None:
    async def handler(_: Wake) -> bytes:
        asyncio.get_running_loop().call_later(0.3, scenario.kill_leader)
        return response(503, b"")

    scenario.next_handler = handler


async def kill_during_processing(scenario: Scenario) -> None:
    async def work(wake: Wake) -> None:
        claim = wake.claim(scenario.client)
        await claim.ack({})
        scenario.kill_leader()
        offsets = await scenario.process(wake)
        await await_ack(claim.ack(offsets, done=True))

    scenario.next_handler = lambda wake: accept_and_run(work(wake))


async def kill_during_final_ack(scenario: Scenario) -> None:
    async def work(wake: Wake) -> None:
        ack_task = asyncio.ensure_future(
            await_ack(wake.claim(scenario.client).ack(await scenario.process(wake), done=True))
        )
        scenario.kill_leader()
        await ack_task

    scenario.next_handler = lambda wake: accept_and_run(work(wake))


async def accept_and_run(work: Awaitable[None]) -> bytes:
    background_tasks.add(asyncio.ensure_future(work))
    return response(202, b"")


async def await_ack(ack: Awaitable[Any]) -> None:
    """Await an acknowledgement and count it if it is fenced. The work is then delivered again."""
    try:
        await ack
    except WorkLostError:
        fenced_acks.append(1)


background_tasks = set[asyncio.Future[None]]()
fenced_acks = list[int]()
STAGES = (
    kill_before_delivery,
    kill_during_delivery,
    kill_during_response,
    kill_before_redelivery,
    kill_during_processing,
    kill_during_final_ack,
)
KILLS = int(os.environ.get("WAKES_KILLS", str(len(STAGES))))


def test_leader_failure_loses_no_work_and_repeats_no_acked_work(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = {name: Server(tmp_path / name, webhooks_allow="http://127.0.0.1:*") for name in NODE_NAMES}

    async def run_scenario(servers: dict[str, Server]) -> Scenario:
        targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        async with running_webhook_server() as endpoint, Client(targets, timeout_s=60) as client:
            await client.subscription("jobs").create("jobs/*", webhook=endpoint.url, lease_s=LEASE_S)
            scenario = Scenario(servers, endpoint, client, WebhookReceiver(client, "jobs"))
            stream = client.stream("jobs/1", content_type="application/json")
            await stream.create()
            for number in range(KILLS):
                stage = STAGES[number % len(STAGES)]
                await asyncio.to_thread(scenario.find_leader)
                if stage is not kill_before_delivery:
                    await stage(scenario)
                await stream.producer(f"p{number}").append(number)
                if stage is kill_before_delivery:
                    await stage(scenario)
                await scenario.wait_until_acked(number)
                assert scenario.leader.process is not None
                assert not scenario.leader.process.running, stage.__name__
                await asyncio.to_thread(start_servers, scenario.leader)
            await asyncio.gather(*background_tasks)
            assert scenario.processed == set(range(KILLS))
            return scenario

    with three_node_cluster(tmp_path, nodes) as servers:
        scenario = asyncio.run(run_scenario(servers))
    with capsys.disabled():
        deliveries = sum(scenario.wakes.values())
        wakes = len(scenario.wakes)
        print(
            f"\n{KILLS} leaders killed: {wakes} wakes, {deliveries} deliveries, {len(fenced_acks)} fenced; nothing lost"
        )
