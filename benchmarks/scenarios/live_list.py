"""Compare the cost of a live first page of 50 runs with a short history and with a long one.

The cluster has two single-node shards. The SDK follows the page over HTTP, through a relay that counts the bytes in
both directions. The CPU time is that of both nodes, and includes the writes of a workload. The scenario fails if the
long history costs more than twice as much as the short one.
"""

import argparse
import asyncio
import contextlib
import itertools
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import NamedTuple

import uvloop

from durable_streams_client import Client, ListedStream
from tests.support.server_process import LOOPBACK, Server, cpu_s, running

PREFIX = "runs/"
PAGE_RUNS = 50
SHORT_HISTORY_RUNS = 100
CONCURRENT_CREATES = 500
MAX_RATIO = 2
IDLE_CPU_S = 0.05
"""The nodes count as idle if they use less CPU time than this in one second."""
_revisions = itertools.count()


class Cost(NamedTuple):
    """The cost of one round of a workload."""

    transferred_bytes: float
    cpu_s: float


class Relay:
    """A TCP relay that counts bytes and can cut its connections."""

    def __init__(self, port: int) -> None:
        self.transferred_bytes = 0
        self._port = port
        self._writers: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(LOOPBACK, self._port)
        self._writers += [writer, node_writer]
        await asyncio.gather(self._copy(reader, node_writer), self._copy(node_reader, writer))

    def cut(self) -> None:
        while self._writers:
            self._writers.pop().close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                self.transferred_bytes += len(data)
                writer.write(data)


def run_path(number: int) -> str:
    return f"{PREFIX}{number:026}"


class Scenario:
    """The workloads, and the history on which they run."""

    def __init__(self, pids: Sequence[int], writer: Client, viewer: Client, relay: Relay) -> None:
        self._pids = pids
        self._writer = writer
        self._viewer = viewer
        self._relay = relay
        self._run_count = 0

    async def grow_history(self, run_count: int) -> None:
        """Add finished runs, and wait for the background work that they cause."""
        for first in range(self._run_count, run_count, CONCURRENT_CREATES):
            numbers = range(first, min(first + CONCURRENT_CREATES, run_count))
            streams = (self._writer.stream(run_path(number), content_type="text/plain") for number in numbers)
            await asyncio.gather(
                *(each.create(body="done", closed=True, metadata={"title": "A run"}) for each in streams)
            )
        self._run_count = run_count
        async with asyncio.timeout(300):
            while True:
                before_s = self._cpu_s()
                await asyncio.sleep(1)
                if self._cpu_s() - before_s < IDLE_CPU_S:
                    return

    async def measure(self, rounds: int) -> dict[str, Cost]:
        """Return the cost of each workload."""
        workloads = {
            "Load the page": self._load,
            "Reconnect, and change a run on the page": self._reconnect,
            "Change 50 older runs, and one on the page": self._change_older_runs,
        }
        costs = {}
        for title, workload in workloads.items():
            bytes_before = self._relay.transferred_bytes
            cpu_before_s = self._cpu_s()
            await workload(rounds)
            transferred_bytes = self._relay.transferred_bytes - bytes_before
            costs[title] = Cost(transferred_bytes / rounds, (self._cpu_s() - cpu_before_s) / rounds)
        return costs

    def _cpu_s(self) -> float:
        return sum(map(cpu_s, self._pids))

    @contextlib.asynccontextmanager
    async def _open_page(self) -> AsyncIterator[AsyncIterator[Sequence[ListedStream]]]:
        async with contextlib.aclosing(self._viewer.follow_newest(PREFIX, limit=PAGE_RUNS)) as pages:
            assert len(await anext(pages)) == PAGE_RUNS
            yield pages

    async def _load(self, rounds: int) -> None:
        for _ in range(rounds):
            async with self._open_page():
                pass

    async def _reconnect(self, rounds: int) -> None:
        async with self._open_page() as pages:
            for _ in range(rounds):
                self._relay.cut()
                await self._change_newest_run(pages)

    async def _change_older_runs(self, rounds: int) -> None:
        older_count = self._run_count - PAGE_RUNS
        older_runs = [self._writer.stream(run_path(index * older_count // 50)) for index in range(50)]
        async with self._open_page() as pages:
            for _ in range(rounds):
                await asyncio.gather(*(run.replace_metadata({"revision": next(_revisions)}) for run in older_runs))
                await self._change_newest_run(pages)

    async def _change_newest_run(self, pages: AsyncIterator[Sequence[ListedStream]]) -> None:
        metadata = {"revision": next(_revisions)}
        await self._writer.stream(run_path(self._run_count - 1)).replace_metadata(metadata)
        async for page in pages:
            if page[0].metadata == metadata:
                return


async def compare(servers: Sequence[Server], options: argparse.Namespace) -> float:
    """Print the costs, and return the highest ratio."""
    relay = Relay(servers[0].ports["http"])
    async with (
        await asyncio.start_server(relay.serve, LOOPBACK) as listener,
        Client(f"{LOOPBACK}:{servers[0].ports['grpc']}") as writer,
        Client(f"http://{LOOPBACK}:{listener.sockets[0].getsockname()[1]}") as viewer,
    ):
        scenario = Scenario([server.process.pid for server in servers if server.process], writer, viewer, relay)
        await scenario.grow_history(SHORT_HISTORY_RUNS)
        await scenario.measure(2)  # This warms up the nodes.
        short_costs = await scenario.measure(options.rounds)
        await scenario.grow_history(options.runs)
        long_costs = await scenario.measure(options.rounds)

    print(f"| Workload | {SHORT_HISTORY_RUNS} runs | {options.runs:,} runs | Byte ratio | CPU ratio |")
    print("|---|--:|--:|--:|--:|")
    highest_ratio = 0.0
    for title, short in short_costs.items():
        long = long_costs[title]
        costs = " | ".join(f"{cost.transferred_bytes:,.0f} bytes, {cost.cpu_s * 1000:.1f} ms" for cost in (short, long))
        byte_ratio = long.transferred_bytes / short.transferred_bytes
        cpu_ratio = long.cpu_s / short.cpu_s
        print(f"| {title} | {costs} | {byte_ratio:.2f} | {cpu_ratio:.2f} |")
        highest_ratio = max(highest_ratio, byte_ratio, cpu_ratio)
    return highest_ratio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=50_000, help="the size of the long history (default: 50,000)")
    parser.add_argument("--rounds", type=int, default=40, help="rounds of each workload (default: 40)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as directory:
        first = Server(Path(directory, "shard-0"), shards="2", shard="0")
        second = Server(
            Path(directory, "shard-1"), shards="2", shard="1", directory=f"{LOOPBACK}:{first.ports['peer']}"
        )
        with running(first), running(second):
            highest_ratio = uvloop.run(compare([first, second], options))
    if highest_ratio > MAX_RATIO:
        sys.exit(f"the long history costs {highest_ratio:.2f} times as much; the limit is {MAX_RATIO}")


if __name__ == "__main__":
    main()
