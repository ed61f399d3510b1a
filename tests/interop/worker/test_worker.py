"""The JavaScript worker: its compatibility with the Python worker, crashes, failover, and the guides' examples."""

import asyncio
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client import Client, RetryPolicy, WorkItem, sync, tokens
from tests.support import npm
from tests.support.cluster_process import running_cluster
from tests.support.load_balancer import running_load_balancer
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = [pytest.mark.nightly(part="interop"), pytest.mark.loop("asyncio", timeout_s=120)]

HERE = Path(__file__).parent
KEY = "k" * 40
JSON = "application/json"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("auth") / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[tenants]\n')
    settings = {"auth_file": str(auth_file), "webhooks_allow": f"http://{LOOPBACK}:*", "max_append_bytes": "64KiB"}
    with running_server("--in-memory", **settings) as node:
        yield node


def connect(server: Server) -> Client:
    return Client(f"{LOOPBACK}:{server.ports['grpc']}", token=tokens.mint(KEY, all="*"))


def run_worker(url: str, subscription: str, key: str = KEY, *, expected_status: int = 0) -> list[str]:
    """Run ``worker.mjs`` until it stops or crashes, and return the messages that it has received."""
    with npm.workspace(HERE / "worker.mjs") as folder:
        command = [*npm.commands()[0], str(folder / "worker.mjs"), url, key, subscription]
        result = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert result.returncode == expected_status, result.stderr
    return result.stdout.splitlines()


def test_scenarios(server: Server) -> None:
    npm.run_script(HERE / "scenarios.test.mjs", [server.url, KEY])


class RangeError(Exception):
    """The counterpart of the error that ``worker.mjs`` throws."""


@pytest.mark.parametrize(
    ("name", "content_type", "appends"),
    [
        ("json", JSON, [' [ 1 , {"poison": [12345678901234567890, "é],\\"\\\\"]} , [2, 3] ] '.encode(), b'"stop"']),
        ("text", "text/plain", [b"\xef\xbb\xbfpoison, ", b"stop"]),
        ("binary", "application/octet-stream", [b"poison\xff", b"stop"]),
        ("large", "text/plain", [b"poison" + b'"' * 40_000, b"stop"]),
    ],
    ids=["json", "text", "binary", "large"],
)
async def test_dead_letters_equal_those_of_python(
    server: Server, name: str, content_type: str, appends: list[bytes]
) -> None:
    async def handle(work: WorkItem) -> None:
        if b"poison" in work.data:
            raise RangeError

    async with connect(server) as client:
        path = f"{name}/é %a"
        python = client.subscription(f"{name}-python")
        javascript = client.subscription(f"{name}-js")
        for subscription in (python, javascript):
            await subscription.create(f"{name}/*")
        stream = client.stream(path, content_type=content_type)
        await stream.create()
        for data in appends:
            await stream.append(data)
        received = await asyncio.to_thread(run_worker, server.url, javascript.id)
        async with python.worker(retry=RetryPolicy(max_attempts=2, delay_s=0.01), idle_s=0.1) as worker:
            await worker.run(handle)

        assert sum("poison" in message for message in received) == 2
        (letter,) = (await client.stream(f"{path}.dead-letters/{javascript.id}").read_all()).json()
        assert [letter] == (await client.stream(f"{path}.dead-letters/{python.id}").read_all()).json()
        assert await javascript.replay(path) == 1


async def test_message_that_kills_the_process_is_dead_lettered(server: Server) -> None:
    async with connect(server) as client:
        await client.subscription("crashes").create("crashes/*", lease_s=1)
        await client.stream("crashes/a").create(content_type=JSON, body=b'[1, "crash", 2, "stop"]')
        for expected in (["1", '"crash"'], ['"crash"'], ['"crash"']):
            received = await asyncio.to_thread(run_worker, server.url, "crashes", expected_status=-signal.SIGKILL)
            assert received == expected
        assert await asyncio.to_thread(run_worker, server.url, "crashes") == ["2", '"stop"']
        (letter,) = (await client.stream("crashes/a.dead-letters/crashes").read_all()).json()
        assert (letter["error"], letter["attempts"], letter["data"]) == ("WorkerLost", 3, '["crash"]')


def test_processes_each_message_once_across_a_failover() -> None:
    with running_cluster() as cluster, running_load_balancer(cluster.urls) as balancer:
        messages = ["1", f'{{"kill":{cluster.pids[cluster.leader()]}}}', "2", '"stop"']
        with sync.Client(cluster.targets) as client:
            client.subscription("jobs").create("jobs/*")
            client.stream("jobs/a").create(content_type=JSON, body=f"[{','.join(messages)}]".encode())
        assert run_worker(balancer.url, "jobs", key="") == messages
