"""SDK failover test: a fast producer and a consumer run while nodes are killed, paused and restarted.

``SDK_FAULTS`` sets the number of faults of each kind (default 3; use 50 for a long run).
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client import Client, ProducerConfig
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

FAULTS = int(os.environ.get("SDK_FAULTS", "3"))
RECORDS_BETWEEN_FAULTS = 5_000
"""The number of records sent between faults."""
SUSPEND_S = 10.0
"""Longer than an election and than the keepalive timeout of a connection."""


def wait_for_leader(servers: dict[str, Server]) -> Server:
    leaders: list[Server] = []
    wait_until(lambda: bool(leaders) or bool(leaders.extend(_find_leaders(servers))), "no leader was elected")
    return leaders[0]


def _find_leaders(servers: dict[str, Server]) -> list[Server]:
    return [server for server in servers.values() if "leader: leader" in get_readiness(server)]


def kill_leader(servers: dict[str, Server]) -> None:
    """Kill the leader and restart it."""
    server = wait_for_leader(servers)
    server.kill()
    start_servers(server)


def suspend_leader(servers: dict[str, Server]) -> None:
    """Suspend the leader for ten seconds."""
    server = wait_for_leader(servers)
    assert server.process is not None
    os.kill(server.process.pid, signal.SIGSTOP)
    time.sleep(SUSPEND_S)
    os.kill(server.process.pid, signal.SIGCONT)


def rolling_restart(servers: dict[str, Server]) -> None:
    """Restart the nodes one at a time."""
    for server in servers.values():
        assert server.stop() == 0
        start_servers(server)


class Traffic:
    """A producer and a consumer of consecutive numbers, on separate clients."""

    def __init__(self, servers: dict[str, Server]) -> None:
        self._targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        self.sent = 0
        self.received: list[int] = []
        self._stop = False

    async def run(self, faults: Callable[[], None]) -> None:
        """Run until ``faults`` returns and all records have arrived. Producer and consumer errors propagate."""
        async with Client(self._targets) as producer_client, Client(self._targets[::-1]) as consumer_client:
            stream = producer_client.stream("numbers", content_type="text/plain")
            await stream.create()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._consume(consumer_client))
                producing = tasks.create_task(self._produce(producer_client))
                await asyncio.to_thread(faults)
                self._stop = True
                await producing
                await stream.close()

    async def _produce(self, client: Client) -> None:
        stream = client.stream("numbers", content_type="text/plain")
        async with stream.producer(config=ProducerConfig(batch_records=200)) as producer:
            while not self._stop:
                await producer.append(f"{self.sent}\n")
                self.sent += 1
                if self.sent % 1000 == 0:
                    await asyncio.sleep(0.02)  # Limit the rate to 50,000 records/s, to leave CPU for the nodes.

    async def _consume(self, client: Client) -> None:
        partial_line = b""
        async for page in client.stream("numbers").consume():
            *lines, partial_line = (partial_line + page.data).split(b"\n")
            self.received += map(int, lines)


@pytest.mark.parametrize("fault", [kill_leader, suspend_leader, rolling_restart])
def test_delivers_exactly_once_in_order_despite_faults(
    fault: Callable[[dict[str, Server]], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with three_node_cluster(tmp_path) as servers:
        traffic = Traffic(servers)

        def wait_for_progress() -> None:
            goal = traffic.sent + RECORDS_BETWEEN_FAULTS
            wait_until(lambda: traffic.sent >= goal, "the producer has stalled")

        def faults() -> None:
            for _ in range(FAULTS):
                wait_for_progress()
                fault(servers)
            wait_for_progress()

        asyncio.run(traffic.run(faults))
        assert traffic.received == list(range(traffic.sent))
        with capsys.disabled():
            print(f"\n{fault.__name__} {FAULTS} times: {traffic.sent} records delivered exactly once and in order")
