"""Sharded node processes: leader balancing, a graceful stop, a shard without a quorum, and wrong settings."""

import asyncio
import contextlib
import os
import signal
from collections import Counter
from itertools import count
from pathlib import Path

import httpx
import pytest

from durable_streams_proto.slots import SlotMap
from tests.support.cluster_process import running_cluster, wait_for_exit
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Server, running, wait_until

pytestmark = pytest.mark.nightly(part="sharding")

TEXT = {"content-type": "text/plain"}


def test_leaders_spread_and_a_graceful_stop_fails_no_routed_append() -> None:
    with running_cluster(3, shards=3) as cluster:

        def leaders() -> Counter[str]:
            return Counter(cluster.leader(shard) for shard in range(3))

        wait_until(lambda: len(leaders()) == 3, lambda: f"leaders are not balanced: {leaders()}")
        leader = cluster.leader(1)
        pid = cluster.shard_pids(1)[leader]
        origin = next(url for name, url in zip(cluster.names, cluster.urls, strict=True) if name != leader)

        async def write(url: str, started: asyncio.Event, stopped: asyncio.Event) -> None:
            async with httpx.AsyncClient(headers=TEXT, timeout=30) as http:
                (await http.put(url)).raise_for_status()
                expected = ""
                while not stopped.is_set():
                    line = f"{len(expected)}\n"
                    response = await http.post(url, content=line)
                    assert response.status_code == 204, response.text
                    expected += line
                    started.set()
                assert (await http.get(url)).text == expected

        async def main() -> None:
            started = [asyncio.Event() for _ in range(12)]
            stopped = asyncio.Event()
            async with asyncio.TaskGroup() as tasks:
                for number, event in enumerate(started):
                    tasks.create_task(write(f"{origin}/v1/stream/{cluster.path_on(1, f'w{number}')}", event, stopped))
                for event in started:
                    await event.wait()
                os.kill(pid, signal.SIGTERM)
                await asyncio.to_thread(wait_for_exit, [pid])
                stopped.set()

        asyncio.run(main())


def path_on(shard: int) -> str:
    return next(path for number in count() if SlotMap.even(2).shard_of(path := f"s{number}") == shard)


def peer_address(server: Server) -> str:
    return f"{LOOPBACK}:{server.ports['peer']}"


def status_of(url: str) -> int | None:
    try:
        return httpx.get(url, timeout=30).status_code
    except httpx.ConnectError:
        return None


def test_node_that_starts_without_a_quorum_serves_other_shards(tmp_path: Path) -> None:
    first = Server(tmp_path / "first", shards="2", shard="0")
    a, b = (Server(tmp_path / name, node=name, shards="2", shard="1", directory=peer_address(first)) for name in "ab")
    with contextlib.ExitStack() as stack:
        for member in (a, b):
            member.settings["initial_cluster"] = f"a={peer_address(a)},b={peer_address(b)}"
            stack.callback(member.launch().kill)
        stack.enter_context(running(first))
        wait_until(lambda: status_of(f"{a.ops_url}/readyz") == 200, "shard 1 did not become ready")
        for shard in (0, 1):
            assert httpx.put(a.stream(path_on(shard)), headers=TEXT, timeout=30).status_code == 201
        b.kill()
        a.kill()

        stack.callback(a.launch().kill)
        wait_until(lambda: status_of(a.stream(path_on(0))) == 200, "the stream of shard 0 is not served")
        assert httpx.post(a.stream(path_on(0)), headers=TEXT, content="x", timeout=30).status_code == 204
        assert status_of(f"{a.ops_url}/readyz") == 503
        assert status_of(f"{first.ops_url}/readyz") == 200
        response = httpx.get(first.stream(path_on(1)), timeout=30)
        assert (response.status_code, "retry-after" in response.headers) == (503, True)


def assert_refused(server: Server, problem: str, **settings: str) -> None:
    server.settings = settings
    process = server.launch()
    try:
        assert process.wait(READY_TIMEOUT_S) == 2, process.stderr
    finally:
        process.kill()
    assert problem in process.stderr
    assert not any(line.startswith("ready") for line in process.stdout_lines)


def test_refuses_settings_that_contradict_the_data_or_the_deployment(tmp_path: Path) -> None:
    first = Server(tmp_path / "first", shards="2", shard="0")
    unsharded = Server(tmp_path / "unsharded")
    directory = peer_address(first)
    second = Server(tmp_path / "second", shards="2", shard="1", directory=directory)
    with running(first), running(second):
        assert_refused(Server(tmp_path / "late"), "serves that shard", **second.settings)
        assert_refused(Server(tmp_path / "other"), "serves that shard", **first.settings, directory=directory)
        assert_refused(Server(tmp_path / "third"), "has 2 shards, not 3", shards="3", shard="2", directory=directory)
    assert_refused(second, "configured as a deployment with one shard")
    assert_refused(second, "configured as shard 0 of 2", shards="2", shard="0")
    with running(unsharded):
        assert httpx.put(unsharded.stream("s"), timeout=30).status_code == 201
    assert_refused(unsharded, "created as a deployment with one shard", shards="2", shard="0")
