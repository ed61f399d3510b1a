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

from durable_streams_client import Client, ProducerLimits
from tests.e2e.three_nodes import readiness, start, three
from tests.support.server_process import LOOPBACK, Server, until

pytestmark = pytest.mark.nightly(part="e2e")

FAULTS = int(os.environ.get("SDK_FAULTS", "3"))
CALM = 5_000
"""The number of records sent between faults."""
SILENT_S = 10.0
"""Longer than an election and than the keepalive timeout of a connection."""


def leader(servers: dict[str, Server]) -> Server:
    found: list[Server] = []
    until(lambda: bool(found) or bool(found.extend(_leading(servers))), "no leader was elected")
    return found[0]


def _leading(servers: dict[str, Server]) -> list[Server]:
    return [each for each in servers.values() if "leader: leader" in readiness(each)]


def killed(servers: dict[str, Server]) -> None:
    """Kill the leader and restart it."""
    one = leader(servers)
    one.kill()
    start(one)


def silent(servers: dict[str, Server]) -> None:
    """Suspend the leader for ten seconds."""
    one = leader(servers)
    assert one.process is not None
    os.kill(one.process.pid, signal.SIGSTOP)
    time.sleep(SILENT_S)
    os.kill(one.process.pid, signal.SIGCONT)


def restarted(servers: dict[str, Server]) -> None:
    """Restart the nodes one at a time."""
    for one in servers.values():
        assert one.stop() == 0
        start(one)


class Traffic:
    """A producer and a consumer of consecutive numbers, on separate clients."""

    def __init__(self, servers: dict[str, Server]) -> None:
        self._targets = [f"{LOOPBACK}:{each.ports['grpc']}" for each in servers.values()]
        self.sent = 0
        self.got: list[int] = []
        self._stop = False

    async def run(self, faults: Callable[[], None]) -> None:
        """Run until ``faults`` returns and all records have arrived. Producer and consumer errors propagate."""
        async with Client(self._targets) as one, Client(self._targets[::-1]) as other:
            stream = one.stream("numbers", content_type="text/plain")
            await stream.create()
            async with asyncio.TaskGroup() as both:
                both.create_task(self._follow(other))
                producing = both.create_task(self._produce(one))
                await asyncio.to_thread(faults)
                self._stop = True
                await producing
                await stream.close()

    async def _produce(self, client: Client) -> None:
        stream = client.stream("numbers", content_type="text/plain")
        async with stream.producer(limits=ProducerLimits(batch_records=200)) as producer:
            while not self._stop:
                await producer.append(f"{self.sent}\n")
                self.sent += 1
                if self.sent % 1000 == 0:
                    await asyncio.sleep(0.02)  # Limit the rate to 50,000 records/s, to leave CPU for the nodes.

    async def _follow(self, client: Client) -> None:
        rest = b""
        async for page in client.stream("numbers").follow():
            *lines, rest = (rest + page.data).split(b"\n")
            self.got += map(int, lines)


@pytest.mark.parametrize("fault", [killed, silent, restarted])
def test_each_record_is_there_once_and_in_order_and_nobody_sees_an_exception(
    fault: Callable[[dict[str, Server]], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with three(tmp_path) as servers:
        traffic = Traffic(servers)

        def calm() -> None:
            goal = traffic.sent + CALM
            until(lambda: traffic.sent >= goal, "the producer has stalled")

        def faults() -> None:
            for _ in range(FAULTS):
                calm()
                fault(servers)
            calm()

        asyncio.run(traffic.run(faults))
        assert traffic.got == list(range(traffic.sent))
        with capsys.disabled():
            print(f"\n{fault.__name__} {FAULTS} times: {traffic.sent} records delivered exactly once and in order")
