"""The MCP event store and the Agents SDK session on a three-node cluster whose leader is killed.

The frameworks are imported in the tests, because every tier collects this module.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from durable_streams_client import Client
from tests.support.asgi_server import serving
from tests.support.cluster_process import LocalCluster, kill, running_cluster
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="e2e")

NOTIFICATIONS = 600


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with running_cluster() as cluster:
        yield cluster


def find_leader(cluster: LocalCluster, transport: str) -> tuple[int, str]:
    """Return the leader's process ID, and a client target that outlives the leader."""
    leader = cluster.leader()
    follower_url = cluster.urls[cluster.names.index(leader) - 1]
    return cluster.pids[leader], follower_url if transport == "http" else ",".join(cluster.targets)


@pytest.mark.parametrize("transport", ["grpc", "http"])
async def test_mcp_client_resumes_notifications_after_cut_and_leader_kill(
    cluster: LocalCluster, transport: str
) -> None:
    import mcp
    from mcp.server.mcpserver import Context, MCPServer

    from durable_streams_client.integrations.mcp import DurableStreamsEventStore

    leader_pid, target = find_leader(cluster, transport)
    mcp_server = MCPServer("test", log_level="WARNING")
    received = []
    expected = list(range(NOTIFICATIONS))

    @mcp_server.tool()
    async def count(ctx: Context) -> str:
        for number in expected:
            await ctx.report_progress(number)
            # Resume again while notifications are flowing. This is not a second cut, because after a cut of a resumed
            # connection the official client sends its previous Last-Event-ID again.
            if number in (300, 450):
                await ctx.close_sse_stream()
        return "done"

    async with asyncio.timeout(120), Client(target) as client:
        store = DurableStreamsEventStore(client)
        app = store.middleware(mcp_server.streamable_http_app(event_store=store, retry_interval=50))
        async with serving(app) as (http_server, url), mcp.Client(f"{url}/mcp", mode="legacy") as mcp_client:

            async def on_progress(progress: float, _total: float | None, _message: str | None) -> None:
                received.append(progress)
                if len(received) == 100:
                    kill(leader_pid)
                    for connection in list(http_server.server_state.connections):
                        connection.transport.abort()

            result = await mcp_client.call_tool("count", progress_callback=on_progress)
        assert result.structured_content == {"result": "done"}
        assert received == expected
        (path,) = [stream.path async for stream in client.list("mcp/")]
        messages = [record["message"] for record in (await client.stream(path).read_all()).json()]
        assert [message["params"]["progress"] for message in messages if "params" in message] == expected


def test_agents_conversation_continues_in_another_process(cluster: LocalCluster) -> None:
    leader_pid, target = find_leader(cluster, "grpc")

    def run_turn(text: str) -> str:
        command = [sys.executable, str(ROOT / "examples" / "agents_session.py"), target, text]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=100, check=True).stdout

    assert run_turn("One.") == "Your messages: One.\n"
    kill(leader_pid)
    assert run_turn("Two.") == "Your messages: One. Two.\n"


@pytest.mark.parametrize("transport", ["grpc", "http"])
async def test_agents_session_changes_apply_once_through_leader_kill(cluster: LocalCluster, transport: str) -> None:
    from durable_streams_client.integrations.openai_agents import DurableStreamsSession

    leader_pid, target = find_leader(cluster, transport)
    popped: list[Any] = []

    async def add_and_pop(writer: int) -> None:
        async with Client(target) as client:
            session = DurableStreamsSession("shared", client)
            for turn in range(25):
                await session.add_items([{"role": "user", "content": f"{writer}-{turn}-{n}"} for n in range(2)])
                popped.append(await session.pop_item())
                if len(popped) == 30:
                    kill(leader_pid)

    await asyncio.gather(*map(add_and_pop, range(4)))
    async with Client(target) as client:
        texts = [item["content"] for item in popped + await DurableStreamsSession("shared", client).get_items()]
    assert len(texts) == len(set(texts)) == 200
