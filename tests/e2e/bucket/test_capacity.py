"""A cluster that stores five times more than its disks hold. The test mounts a tmpfs, which requires root."""

import asyncio
import contextlib
import hashlib
import shutil
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

import pytest

from durable_streams_cluster.cold_tier.tier import PROBE_INTERVAL_S
from durable_streams_cluster.common.limits import KIB, MIB
from tests.e2e.bucket.harness import BINARY, count_requests, read_metric, wait_until_offloaded
from tests.e2e.three_nodes import NODE_NAMES, get_readiness, start_servers, three_node_cluster
from tests.robustness.disk_faults.disk_full import small_disk
from tests.support.raw_http import Connection
from tests.support.seaweedfs import SeaweedFs
from tests.support.server_process import LOOPBACK, Server, peak_resident_mb, wait_until

pytestmark = pytest.mark.nightly(part="bucket")

DISK_MIB = 240
MEMORY_BUDGET_MIB = 256
PROCESS_OVERHEAD_MIB = 90
"""The limit on a node's memory is their sum (docs/operations/sizing.md)."""
STALL_TIMEOUT_S = 120
"""Time after which the cluster counts as stuck if it keeps rejecting an append."""
STREAMS = {
    "large-1": (1 * MIB, 4 * MIB, 300 * MIB),
    "large-2": (300 * KIB, 1 * MIB, 300 * MIB),
    "medium-1": (16 * KIB, 250 * KIB, 250 * MIB),
    "medium-2": (16 * KIB, 250 * KIB, 250 * MIB),
    "medium-3": (4 * KIB, 64 * KIB, 100 * MIB),
    "tokens-1": (4, 80, 200 * KIB),
    "tokens-2": (4, 80, 200 * KIB),
}
"""The smallest append, the largest append and the total size of each stream."""


class Writer:
    """An idempotent producer of one stream. It keeps only a digest of the data."""

    def __init__(self, path: str, server: Server) -> None:
        self.path = f"/v1/stream/{path}"
        self.digest = hashlib.sha256()
        self.size = 0
        self.statuses = Counter[int]()
        self.longest_wait_s = 0.0
        self._connection = Connection(LOOPBACK, server.ports["http"])

    async def write(self, min_bytes: int, max_bytes: int, total_bytes: int) -> None:
        rng = Random(self.path)
        seq = 0
        with contextlib.closing(self._connection):
            await self._send("PUT", BINARY, b"")
            while self.size < total_bytes:
                body = rng.randbytes(rng.randint(min_bytes, max_bytes))
                producer = {"producer-id": "writer", "producer-epoch": "0", "producer-seq": str(seq)}
                await self._send("POST", BINARY | producer, body)
                self.digest.update(body)
                self.size += len(body)
                seq += 1

    async def _send(self, method: str, headers: dict[str, str], body: bytes) -> None:
        started_s = time.monotonic()
        while True:
            response = await self._connection.request(method, self.path, headers, body, timeout_s=STALL_TIMEOUT_S)
            self.statuses[response.status] += 1
            self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - started_s)
            if response.status < 300:
                return
            assert response.status in {429, 503, 504, 507}, response
            assert self.longest_wait_s < STALL_TIMEOUT_S, f"the cluster is stuck: {response}"
            await asyncio.sleep(0.2)


async def write_all(writers: Sequence[Writer]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for writer, sizes in zip(writers, STREAMS.values(), strict=True):
            tasks.create_task(writer.write(*sizes))


async def verify_all(server: Server, writers: Sequence[Writer]) -> None:
    """Read all streams concurrently from one node, and compare them with what was written."""

    async def verify(writer: Writer) -> None:
        digest = hashlib.sha256()
        offset = "-1"
        with contextlib.closing(Connection(LOOPBACK, server.ports["http"])) as connection:
            while True:
                response = await connection.request("GET", f"{writer.path}?offset={offset}", timeout_s=STALL_TIMEOUT_S)
                assert response.status == 200, response
                digest.update(response.body)
                offset = response.offset
                if response.up_to_date:
                    break
        assert digest.digest() == writer.digest.digest(), f"{writer.path} has changed"

    await asyncio.gather(*map(verify, writers))


def read_applied_index(server: Server) -> float:
    return read_metric(server, "raft_applied_index")


def test_stores_five_times_the_disk_and_replaces_a_node_without_downloads(
    tmp_path: Path, seaweedfs: SeaweedFs, bucket: str, report: Callable[[str], None]
) -> None:
    with contextlib.ExitStack() as stack:
        servers = {}
        for name in NODE_NAMES:
            disk = stack.enter_context(small_disk(tmp_path / name, DISK_MIB))
            servers[name] = Server(disk, bucket=bucket, pack_after="1s", memory_budget=f"{MEMORY_BUDGET_MIB}MiB")
        nodes = list(stack.enter_context(three_node_cluster(tmp_path, servers)).values())

        started_s = time.monotonic()
        writers = [Writer(path, nodes[number % len(nodes)]) for number, path in enumerate(STREAMS)]
        asyncio.run(write_all(writers))
        total_bytes = sum(writer.size for writer in writers)
        assert total_bytes >= 5 * DISK_MIB * MIB
        statuses = sum((writer.statuses for writer in writers), Counter[int]())
        report(
            f"wrote {total_bytes // MIB} MiB in {time.monotonic() - started_s:.0f} s; responses: {dict(statuses)}; "
            f"longest wait for an append: {max(writer.longest_wait_s for writer in writers):.1f} s"
        )
        wait_until_offloaded(nodes, total_bytes - MIB)
        sizes = seaweedfs.list_sizes(bucket)
        applied_index = max(map(read_applied_index, nodes))
        wait_until(lambda: min(map(read_applied_index, nodes)) >= applied_index, "a follower is stuck on its full disk")

        started_s = time.monotonic()
        for node in nodes:
            asyncio.run(verify_all(node, writers))
        peaks_mib = [round(peak_resident_mb(node.process.pid)) for node in nodes]
        report(
            f"{len(sizes)} objects hold {sum(sizes.values()) // MIB} MiB; read everything from each node in "
            f"{time.monotonic() - started_s:.0f} s; peak memory: {peaks_mib} MiB"
        )

        name = next(name for name, node in servers.items() if "leader: follower" in get_readiness(node))
        replaced = servers[name]
        others = [node for node in nodes if node is not servers[name]]
        replaced.kill()
        shutil.rmtree(replaced.folder / "data")
        replaced.arguments = ["--node", name, "--join", f"{LOOPBACK}:{others[0].ports['peer']}"]
        applied_index = read_applied_index(others[0])
        started_s = time.monotonic()
        downloads = [count_requests(node, "get") for node in others]
        start_servers(replaced)
        wait_until(lambda: read_applied_index(replaced) >= applied_index, "the node did not catch up")
        report(f"an empty node caught up in {time.monotonic() - started_s:.1f} s")
        requests = [count_requests(node, "get") for node in (replaced, *others)]
        max_probes = 1 + (time.monotonic() - started_s) // PROBE_INTERVAL_S
        # Besides its probes, the new node may only check the access and the URL.
        for count, previous in zip(requests, [2, *downloads], strict=True):
            assert count <= previous + max_probes
        asyncio.run(verify_all(replaced, writers))
        assert max(peaks_mib) <= MEMORY_BUDGET_MIB + PROCESS_OVERHEAD_MIB
