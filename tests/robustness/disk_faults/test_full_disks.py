"""Full disks in a three-node cluster. The tests mount a tmpfs, which requires root."""

import asyncio
import json
import re
import threading
from pathlib import Path
from random import Random

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.admin.client import Admin
from durable_streams_cluster.common.limits import MIB, DiskPlan, Limits
from durable_streams_cluster.storage.ballast import stat_disk
from tests.cluster.cli.test_admin import admin
from tests.e2e.three_nodes import get_readiness, three_node_cluster
from tests.robustness.disk_faults.disk_full import small_disk
from tests.support.cluster_process import running_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="disk-faults")

TEXT = {"content-type": "text/plain"}
RESERVE_MIB = 24
DISK_MIB = 240
LARGE_APPEND_BYTES = 1_000_000


class SmallDiskServer(Server):
    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_DISK_RESERVE": f"{RESERVE_MIB}MiB"}


def find_leader(servers: dict[str, Server]) -> str:
    return next((name for name, server in servers.items() if "leader: leader" in get_readiness(server)), "")


def disk_metrics(server: Server) -> dict[str, int]:
    """Return the node's disk metrics by name, without their common prefix."""
    text = httpx.get(f"{server.ops_url}/metrics").text
    return {
        name: int(float(number))
        for name, number in re.findall(r"^durable_streams_disk_(\w+) (\S+)$", text, re.MULTILINE)
    }


def is_disk_full(server: Server) -> bool:
    return "durable_streams_follower_disk_full 1.0" in httpx.get(f"{server.ops_url}/metrics").text


class DiskFiller:
    """A file that consumes disk space, standing in for another process."""

    def __init__(self, disk: Path) -> None:
        self._file = disk / "hog"

    def leave_free(self, server: Server, share: float) -> None:
        """Resize the file until free space is ``share`` times the node's reserve, which can change meanwhile."""

        def adjust() -> bool:
            reserve = disk_metrics(server)["reserve_bytes"]
            excess = stat_disk(self._file).free_bytes - int(share * reserve)
            size = self._file.stat().st_size if self._file.exists() else 0
            with self._file.open("ab") as file:
                file.truncate(max(0, size + excess)) if excess < 0 else file.write(bytes(excess))
            return abs(excess) < reserve // 20

        wait_until(adjust, f"free space did not reach {share:.0%} of the reserve")

    def remove(self) -> None:
        self._file.unlink()


class ConsumerThread(threading.Thread):
    """A consumer of stream ``s``. It starts on the node with the small disk, which later lags."""

    def __init__(self, server: Server) -> None:
        super().__init__()
        self._target = f"{LOOPBACK}:{server.ports['grpc']}"
        self.received = b""
        self.start()

    def run(self) -> None:
        asyncio.run(self._consume())

    def finish(self, server: Server) -> str:
        """Close the stream and return everything that was read."""
        httpx.post(server.stream("s"), headers={"stream-closed": "true"}).raise_for_status()
        self.join()
        return self.received.decode()

    async def _consume(self) -> None:
        async with Client(self._target) as client:
            async for page in client.stream("s").consume():
                self.received += page.data


def test_cluster_stays_available_when_one_disk_fills(tmp_path: Path) -> None:
    with small_disk(tmp_path, DISK_MIB) as disk:
        small = SmallDiskServer(disk)
        filler = DiskFiller(disk)
        with three_node_cluster(tmp_path, {"n1": small}) as servers:
            targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
            admin(targets, "transfer", "n1")
            httpx.put(small.stream("s"), headers=TEXT, content="begun;").raise_for_status()
            written = "begun;"
            consumer = ConsumerThread(small)

            def write(node: Server) -> None:
                nonlocal written
                chunk = f"{len(written)};"
                httpx.post(node.stream("s"), headers=TEXT, content=chunk).raise_for_status()
                written += chunk

            # As the disk fills up, no append is rejected, either by the leader or during the leadership transfer.
            assert find_leader(servers) == "n1"
            filler.leave_free(small, 1.12)

            def has_leader_changed() -> bool:
                write(small)
                return find_leader(servers) not in ("", "n1")

            wait_until(has_leader_changed, "leadership was not transferred")
            filler.leave_free(small, 0.8)
            wait_until(lambda: disk_metrics(small)["writes_rejected"] == 1, "node did not detect low disk space")
            for node in servers.values():
                write(node)
                assert httpx.get(node.stream("s")).text == written
            assert "too little to be the leader" in get_readiness(small)

            # Appends through the other nodes fill the disk until the node stops accepting entries. The others continue.
            others = [server for server in servers.values() if server is not small]
            httpx.put(others[0].stream("large"), headers=TEXT).raise_for_status()
            rng = Random(1)

            def append_and_check_full() -> bool:
                for node in others:
                    httpx.post(
                        node.stream("large"), headers=TEXT, content=rng.randbytes(LARGE_APPEND_BYTES)
                    ).raise_for_status()
                return is_disk_full(small)

            wait_until(append_and_check_full, "follower kept accepting entries")
            for _ in range(20):
                append_and_check_full()
                for node in others:
                    write(node)
                    assert httpx.get(node.stream("s")).text == written
            assert is_disk_full(small)
            wait_until(lambda: consumer.received.decode() == written, "consumer on the lagging node missed data")

            # The node stays alive, reports the problem, and serves no stale reads.
            assert httpx.get(small.stream("s"), timeout=60).status_code == 503
            response = httpx.get(f"{small.ops_url}/readyz?verbose")
            assert response.status_code == 503
            assert "[-]disk" in response.text
            assert "not accepting entries from the leader" in response.text
            rows = json.loads(admin(targets, "status", "-o", "json"))["members"]
            assert next(row for row in rows if row["node"] == "n1")["lag"] > 0
            assert httpx.get(f"{small.ops_url}/livez").status_code == 200

            # Free the disk space.
            filler.remove()
            wait_until(lambda: not is_disk_full(small), "node did not detect the freed space")
            wait_until(lambda: httpx.get(small.stream("s"), timeout=60).status_code == 200, "node did not catch up")
            assert httpx.get(small.stream("s")).text == written
            write(small)
            assert consumer.finish(small) == written
            for server in servers.values():
                assert server.stop() == 0


def test_shared_full_disk_rejects_writes_until_space_is_freed(tmp_path: Path) -> None:
    """Share one disk, as ``cluster up`` does on a laptop.

    No node has free space, so leadership must not move. The reserve must be large enough for all three nodes.
    """
    with (
        small_disk(tmp_path, 480) as disk,
        running_cluster(folder=disk, disk_reserve=f"{2 * RESERVE_MIB}MiB") as cluster,
    ):
        streams = [f"{url}/v1/stream/s" for url in cluster.urls]
        httpx.put(streams[0], headers=TEXT).raise_for_status()
        rng = Random(1)
        stored = 0
        max_ballast = DiskPlan.for_disk(Limits(disk_reserve=2 * RESERVE_MIB * MIB), stat_disk(disk).total_bytes).ballast
        ballast_growth = sum(max_ballast - file.stat().st_size for file in disk.glob("data/*/ballast"))
        with (disk / "hog").open("wb") as filler:
            filler.write(bytes(stat_disk(disk).free_bytes - ballast_growth - 150 * MIB))

        def all_reject_append() -> bool:
            nonlocal stored
            body = rng.randbytes(LARGE_APPEND_BYTES)
            responses = [httpx.post(stream, headers=TEXT, content=body, timeout=60) for stream in streams]
            stored += sum(response.status_code == 204 for response in responses)
            assert {response.status_code for response in responses} <= {204, 429, 507}
            return all(response.status_code == 507 for response in responses)

        wait_until(all_reject_append, "appends were never rejected")
        term_before = asyncio.run(Admin(cluster.targets, 20).status()).term
        for _ in range(10):
            all_reject_append()
            for stream in streams:
                with httpx.stream("GET", stream, timeout=60) as response:
                    assert response.status_code == 200
                assert httpx.head(stream).headers["stream-next-offset"].endswith(f"{stored * LARGE_APPEND_BYTES:016d}")
        status = asyncio.run(Admin(cluster.targets, 20).status())
        assert status.term == term_before, "leadership moved although no node has free space"
        assert all(row.reachable for row in status.members)
        httpx.delete(streams[1]).raise_for_status()

        def accepts_writes() -> bool:
            response = httpx.put(
                f"{cluster.urls[2]}/v1/stream/t", headers=TEXT, content=bytes(LARGE_APPEND_BYTES), timeout=60
            )
            return response.status_code in {200, 201}

        wait_until(accepts_writes, "deleting the stream freed no space")
