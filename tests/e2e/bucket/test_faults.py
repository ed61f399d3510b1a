"""Process faults and bucket faults on three machines with two shards, authentication and a standalone gateway.

CHAOS_SEED replays the random choices of a run, but not its timing.
"""

import asyncio
import base64
import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import NamedTuple, get_args

import httpx
import pytest

from durable_streams_client import tokens
from durable_streams_proto.slots import SlotMap
from tests.e2e.bucket.harness import BINARY, count_uploaded_bytes, create_eager_node
from tests.e2e.bucket.proxy import Fault, FaultyProxy
from tests.e2e.bucket.workload import Workload
from tests.e2e.three_nodes import NODE_NAMES
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.writers import PREFIX, path_on
from tests.support.gateway_process import GatewayServer
from tests.support.seaweedfs import SeaweedFs
from tests.support.server_process import LOOPBACK, Server, running, wait_until, wait_until_async

pytestmark = pytest.mark.nightly(part="bucket")

SEED = os.environ.get("CHAOS_SEED") or secrets.token_hex(4)
KEY = "5a" * 32
SHARDS = 2
APPENDS_PER_PHASE = 250
FAULTS_PER_PHASE = 6
"""The number of requests to the bucket that a fault must affect before it is healed."""


class Deployment(NamedTuple):
    cluster: Cluster
    gateway: Server
    token: str

    @property
    def endpoints(self) -> list[Server]:
        return [self.gateway, *self.cluster.nodes]


@pytest.fixture
def deployment(tmp_path: Path, bucket: str, proxy: FaultyProxy) -> Iterator[Deployment]:
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    settings = {"bucket": bucket, "pack_after": "1s", "erase_within": "20s", "auth_file": str(auth_file)}
    names = [f"{name}/s{shard}" for name in NODE_NAMES for shard in range(SHARDS)]
    cluster = Cluster(
        [create_eager_node(tmp_path, name, interval_s=0.5, awaited_rounds=0, **settings) for name in names],
        time.monotonic,
    )
    targets = [f"{LOOPBACK}:{node.ports['grpc']}" for node in cluster.nodes]
    try:
        asyncio.run(cluster.start())
        with running(GatewayServer(tmp_path / "gateway", targets, ["--auth-file", str(auth_file)])) as gateway:
            yield Deployment(cluster, gateway, tokens.mint(KEY, all="*"))
        assert all(node.running for node in cluster.nodes)
    finally:
        cluster.kill_all()


def test_outage_affects_only_cold_reads(deployment: Deployment, proxy: FaultyProxy) -> None:
    content = Random(0).randbytes(100_000)
    with httpx.Client(headers=BINARY | {"authorization": f"Bearer {deployment.token}"}) as client:
        paths = [PREFIX + path_on(SlotMap.even(SHARDS), shard, "cold") for shard in range(SHARDS)]
        for path in paths:
            client.put(deployment.gateway.url + path, content=content).raise_for_status()
        for shard, path in enumerate(paths):
            wait_until_cold(client, deployment.cluster.members(shard), path)
        urls = [server.url + path for server in deployment.endpoints for path in paths]
        for fault in ("hang", "fail"):
            with proxy.inject(fault), ThreadPoolExecutor(len(urls)) as threads:
                cold_reads = threads.map(client.get, urls)
                for url in urls:
                    assert_serves_new_data(client, url)
                for response in cold_reads:
                    assert response.status_code == 503, response.text
                    assert int(response.headers["retry-after"]) > 0
                for server in deployment.endpoints:
                    assert client.get(f"{server.ops_url}/readyz").status_code == 200
        for url in urls:
            assert client.get(url).raise_for_status().content.startswith(content)


def wait_until_cold(client: httpx.Client, members: Sequence[Node], path: str) -> None:
    """Wait until the only append of a shard's only stream is no longer local. A read would fill the page cache."""
    wait_until(lambda: count_uploaded_bytes(members) > 0, f"{path} was not uploaded")
    # The leader starts an upload only after it has applied the extents of the previous object.
    uploaded_bytes = count_uploaded_bytes(members)
    client.post(members[0].url + path, content=b"marker").raise_for_status()
    wait_until(lambda: count_uploaded_bytes(members) > uploaded_bytes, "the marker was not uploaded")


def assert_serves_new_data(client: httpx.Client, url: str) -> None:
    """Check an append, a live read and a catch-up read at the tail of a stream."""
    tail = client.head(url).raise_for_status().headers["stream-next-offset"]
    with client.stream("GET", url, params={"offset": tail, "live": "sse"}) as live:
        assert live.status_code == 200
        client.post(url, content=b"new").raise_for_status()
        assert any(line.endswith(base64.b64encode(b"new").decode()) for line in live.iter_lines())
    assert client.get(url, params={"offset": tail}).raise_for_status().content == b"new"


async def kill_leader(cluster: Cluster, rng: Random) -> None:
    (await cluster.leader(shard=rng.randrange(SHARDS))).kill()


async def stop_leader(cluster: Cluster, rng: Random) -> None:
    """Stop a leader gracefully, so that it transfers its leadership."""
    leader = await cluster.leader(shard=rng.randrange(SHARDS))
    assert await asyncio.to_thread(leader.stop) == 0


async def pause_leader(cluster: Cluster, rng: Random) -> None:
    """Pause a leader until it has been replaced. It then continues its upload or its sweep with a stale view."""
    leader = await cluster.leader(shard=rng.randrange(SHARDS))
    leader.pause()
    await cluster.leader(shard=leader.shard)
    leader.resume()


async def kill_all(cluster: Cluster, _rng: Random) -> None:
    cluster.kill_all()
    await cluster.start()


async def inject_faults(cluster: Cluster, proxy: FaultyProxy, workload: Workload) -> None:
    """Inject each process fault while the bucket is healthy, and again during a fault of the bucket."""
    rng = Random(SEED)

    async def wait_for_progress() -> None:
        goal = workload.completed["append"] + APPENDS_PER_PHASE
        await wait_until_async(lambda: workload.completed["append"] >= goal)

    async def wait_for_effect(fault: Fault) -> None:
        goal = proxy.injected[fault] + FAULTS_PER_PHASE
        await wait_until_async(lambda: proxy.injected[fault] >= goal)

    process_faults = rng.sample([kill_leader, stop_leader, pause_leader, kill_all], 4)
    for process_fault, bucket_fault in zip(process_faults, get_args(Fault), strict=True):
        await wait_for_progress()
        await process_fault(cluster, rng)
        await wait_for_progress()
        await cluster.start()
        await wait_for_progress()
        with proxy.inject(bucket_fault):
            await wait_for_effect(bucket_fault)
            await process_fault(cluster, rng)
            await cluster.start()
            await wait_for_effect(bucket_fault)
    await wait_for_progress()
    workload.is_stopping = True


async def test_faults_lose_nothing_and_leave_no_garbage(
    deployment: Deployment, seaweedfs: SeaweedFs, bucket: str, proxy: FaultyProxy, report: Callable[[str], None]
) -> None:
    ports = [server.ports["http"] for server in deployment.endpoints]
    workload = Workload(ports, deployment.token, proxy, SEED)
    report(f"CHAOS_SEED={SEED}")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(workload.run())
        tasks.create_task(inject_faults(deployment.cluster, proxy, workload))
    for port in ports:
        await workload.verify(port)
    report(f"{dict(workload.completed)}; {proxy.downloads} downloads; affected requests: {dict(proxy.injected)}")
    assert all(workload.completed[kind] >= 10 for kind in ("fork", "trim", "delete"))
    assert proxy.downloads >= 500

    started_s = time.monotonic()
    await workload.delete_all()
    await asyncio.to_thread(
        wait_until, lambda: not seaweedfs.list_sizes(bucket), lambda: f"objects remain: {seaweedfs.list_sizes(bucket)}"
    )
    report(f"the bucket was empty {time.monotonic() - started_s:.0f} s after the deletion of all streams")
