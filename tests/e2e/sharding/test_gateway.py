"""A standalone gateway in front of the processes of a sharded deployment."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from tests.support.cluster_process import kill, running_cluster, wait_for_exit
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, free_ports, running

pytestmark = pytest.mark.nightly(part="sharding")

TEXT = {"Content-Type": "text/plain"}
SHARDS = 3


@contextmanager
def running_gateway(folder: Path, target: str) -> Iterator[tuple[GatewayServer, httpx.Client, str]]:
    """Yield a gateway, an HTTP client for its streams, and its gRPC address."""
    grpc = f"{LOOPBACK}:{free_ports(1)[0]}"
    gateway = GatewayServer(folder, [target], ["--grpc", grpc])
    with running(gateway), httpx.Client(base_url=f"{gateway.url}/v1/stream/", timeout=60) as http:
        yield gateway, http, grpc


def check_streams(http: httpx.Client, paths: list[str]) -> None:
    """Append to each stream while a live reader follows it."""
    for path in paths:
        with http.stream("GET", path, params={"offset": "now", "live": "sse"}) as events:
            lines = events.iter_lines()
            assert next(lines) == "event: control"
            assert http.post(path, headers=TEXT, content=path).status_code == 204
            assert f"data:{path}" in lines


def check_subscription(http: httpx.Client, paths: list[str]) -> None:
    assert http.put("wakes", headers={"Content-Type": "application/json"}).status_code == 201
    spec = {"type": "pull-wake", "pattern": "chats/*", "wake_stream": "wakes"}
    assert http.put("__ds/subscriptions/all", json=spec).status_code == 201
    for path in paths:
        assert http.post(path, headers=TEXT, content="work").status_code == 204
    claim = http.post("__ds/subscriptions/all/claim", json={"worker": "w"})
    assert {stream["path"] for stream in claim.json()["streams"]} == set(paths)


async def check_sdk(grpc: str, paths: list[str]) -> None:
    async with Client(grpc) as client:
        for path in paths:
            stream = client.stream(path, content_type="text/plain")
            async with stream.producer() as producer:
                await producer.append(b"sdk")
            assert (await stream.read_all()).bodies[-1] == b"sdk"


def test_serves_all_shards_through_one_target_and_outlives_its_shard(tmp_path: Path) -> None:
    with running_cluster(1, tmp_path / "cluster", shards=SHARDS) as cluster:
        paths = [cluster.path_on(shard, "chats/chat") for shard in range(SHARDS)]
        with running_gateway(tmp_path / "first", cluster.address("n1", "grpc", 0)) as (gateway, http, grpc):
            assert [http.put(path, headers=TEXT).status_code for path in paths] == [201] * SHARDS
            check_streams(http, paths)
            fork = cluster.path_on(1, "fork")
            assert http.put(fork, headers={"Stream-Forked-From": f"/v1/stream/{paths[2]}"}).status_code == 201
            assert http.get(fork).text == paths[2]
            listing = http.get("", params={"prefix": "chats/"}).json()
            assert [stream["path"] for stream in listing["streams"]] == sorted(paths)
            check_subscription(http, paths)
            asyncio.run(check_sdk(grpc, paths))

            pid = cluster.shard_pids(0)["n1"]
            kill(pid)
            wait_for_exit([pid])
            response = http.get(paths[0])
            assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
            check_streams(http, paths[1:])
            assert http.get(f"{gateway.url}/v1/admin/status").status_code == 200
            readiness = http.get(f"http://{LOOPBACK}:{gateway.ports['ops']}/readyz?verbose")
            assert (readiness.status_code, "shard 0 is unavailable" in readiness.text) == (200, True)

        with running_gateway(tmp_path / "second", cluster.address("n1", "grpc", 1)) as (_, http, _):
            check_streams(http, paths[1:])
