"""Writer leases on three nodes: a paused writer is fenced, and a healthy one survives the loss of the leader."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client import Client, OutcomeUnknownError, WriterLease
from tests.e2e.three_nodes import get_readiness, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

JSON = "application/json"
TIMEOUT_S = 60
WRITER = """
import sys
from durable_streams_client import DurableStreamError, WriterLease
from durable_streams_client.sync import Client

target, scope = sys.argv[1:]
lease = WriterLease(2, "died")
with Client(target) as client:
    stream = client.stream(scope, content_type="application/json")
    stream.create(lease=lease if scope == "stream" else None)
    producer = stream.producer("writer", auto_claim=True, lease=lease if scope == "producer" else None)
    producer.append("before").result()
    print("ready", flush=True)
    sys.stdin.readline()
    try:
        producer.append("after")
        producer.flush()
    except DurableStreamError as error:
        print(type(error).__name__)
"""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Server]]:
    with three_node_cluster(tmp_path) as servers:
        yield list(servers.values())


def grpc_target(*nodes: Server) -> str:
    return ",".join(f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes)


def http_target(node: Server) -> str:
    return f"http://{LOOPBACK}:{node.ports['http']}"


def find_leader(nodes: list[Server]) -> Server:
    leaders: list[Server] = []

    def has_leader() -> bool:
        leaders.extend(node for node in nodes if "leader in term" in get_readiness(node))
        return bool(leaders)

    wait_until(has_leader, "no leader was elected")
    return leaders[0]


async def wait_for_final_message(client: Client, path: str) -> None:
    async with asyncio.timeout(TIMEOUT_S), client.stream(path).consume() as pages:
        async for page in pages:
            if "died" in page.json():
                return


@pytest.mark.parametrize("transport", ["grpc", "http"])
@pytest.mark.parametrize("scope", ["stream", "producer"])
def test_writer_paused_past_its_lease_cannot_append(nodes: list[Server], scope: str, transport: str) -> None:
    async def main(writer: subprocess.Popen[str]) -> None:
        async with Client(grpc_target(*nodes)) as client:
            writer.send_signal(signal.SIGSTOP)
            await wait_for_final_message(client, scope)
            writer.send_signal(signal.SIGCONT)
            output, _ = await asyncio.to_thread(writer.communicate, "\n", TIMEOUT_S)
            assert output == "LeaseExpiredError\n"
            page = await client.stream(scope).read_all()
            assert (page.json(), page.closed) == (["before", "died"], scope == "stream")

    command = [
        sys.executable,
        "-c",
        WRITER,
        grpc_target(*nodes) if transport == "grpc" else http_target(nodes[0]),
        scope,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        try:
            assert writer.stdout is not None
            assert writer.stdout.readline() == "ready\n"
            asyncio.run(main(writer))
        finally:
            writer.kill()


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_idle_writers_survive_loss_of_leader(nodes: list[Server], fault: signal.Signals) -> None:
    leader = find_leader(nodes)
    followers = [node for node in nodes if node is not leader]
    lease = WriterLease(5, "died")
    async with contextlib.AsyncExitStack() as stack:
        streams = []
        producers = []
        for index, target in enumerate((grpc_target(*nodes), http_target(followers[0]))):
            client = await stack.enter_async_context(Client(target))
            response, chat = (client.stream(f"{name}/{index}", content_type=JSON) for name in ("response", "chat"))
            await response.create(lease=lease)
            await chat.create()
            streams += [response, chat]
            producers += [await stack.enter_async_context(p) for p in (response.producer(), chat.producer(lease=lease))]
        assert leader.process is not None
        os.kill(leader.process.pid, fault)
        # The expiry of a longer, abandoned lease proves that the others would have expired without heartbeats.
        observer = await stack.enter_async_context(Client(grpc_target(*followers)))
        with contextlib.suppress(OutcomeUnknownError):
            await observer.stream("abandoned", content_type=JSON).create(lease=WriterLease(10, "died"))
        await observer.stream("abandoned", content_type=JSON).create(lease=WriterLease(10, "died"))
        await wait_for_final_message(observer, "abandoned")
        for stream, producer in zip(streams, producers, strict=True):
            await producer.close_stream("done")
            assert (await stream.read_all()).json() == ["done"]
