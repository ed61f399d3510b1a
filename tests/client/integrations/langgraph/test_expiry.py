"""A thread does not expire while work on it is running, and does expire afterwards."""

import asyncio
import contextlib
import operator
from collections.abc import AsyncIterator
from typing import Annotated, Any, TypedDict
from unittest.mock import Mock

import pytest

from durable_streams_client import Client, sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.streams.keep_alive import KeepAlive
from tests.client.integrations.embedded import list_paths, virtual_time_client
from tests.client.integrations.langgraph.test_saver import config

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual", timeout_s=600)]

TTL_S = 3


class State(TypedDict):
    log: Annotated[list[str], operator.add]


async def work(state: State) -> State:
    await asyncio.sleep(4 * TTL_S)
    if "fail" in state["log"]:
        raise LookupError
    return {"log": ["work"]}


def build_graph(node: Any, saver: Any = None) -> Any:
    from langgraph.graph import START, StateGraph

    return StateGraph(State).add_node("node", node).add_edge(START, "node").compile(saver)


@contextlib.asynccontextmanager
async def expiring_saver() -> AsyncIterator[tuple[DurableStreamsSaver, Client]]:
    """Yield a checkpointer that runs on the test's event loop, and check that its threads expire after the block."""
    async with virtual_time_client() as client:
        # A blocking client would run the same coroutines in a thread of its own, in real time.
        blocking = Mock(sync.Client, inner=client, loop=Mock(run_async=lambda coroutine: coroutine))
        yield DurableStreamsSaver(blocking, ttl_s=TTL_S), client
        assert await list_paths(client) != []
        await asyncio.sleep(3 * TTL_S)
        assert await list_paths(client) == []


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_thread_outlives_long_node(durability: str, *, is_nested: bool) -> None:
    async with expiring_saver() as (saver, _):
        graph = build_graph(build_graph(work) if is_nested else work, saver)
        await graph.ainvoke({"log": ["first"]}, config(), durability=durability)
        result = await graph.ainvoke({"log": ["second"]}, config(), durability=durability)
        assert set(result["log"]) == {"first", "second", "work"}


async def test_thread_of_subgraph_outlives_long_node() -> None:
    from langgraph.config import get_config

    child = build_graph(work)

    async def call_child(state: State) -> Any:
        return await child.ainvoke(state, {"configurable": {**get_config()["configurable"], "thread_id": "child"}})

    async with expiring_saver() as (saver, client):
        await build_graph(call_child, saver).ainvoke({"log": []}, config())
        assert await list_paths(client) == ["langgraph/child", "langgraph/t"]


@pytest.mark.parametrize(("text", "error"), [("fail", LookupError), ("cancel", TimeoutError)])
async def test_thread_expires_after_failed_run(text: str, error: type[Exception]) -> None:
    async with expiring_saver() as (saver, _):
        with pytest.raises(error):
            async with asyncio.timeout(3 * TTL_S if text == "cancel" else None):
                await build_graph(work, saver).ainvoke({"log": [text]}, config())


async def test_thread_outlives_slow_consumers() -> None:
    async with expiring_saver() as (saver, _):
        async for _ in build_graph(work, saver).astream({"log": []}, config(), stream_mode="values"):
            await asyncio.sleep(2 * TTL_S)
        await build_graph(work, saver).ainvoke({"log": []}, config("listed"))
        async for _ in saver.alist(config("listed")):
            await asyncio.sleep(2 * TTL_S)


def test_blocking_run_renews_until_it_ends(client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    events = []
    monkeypatch.setattr(KeepAlive, "start", lambda _: events.append("start"))
    monkeypatch.setattr(KeepAlive, "stop", lambda _: events.append("stop"))
    graph = build_graph(lambda _: events.append("node"), DurableStreamsSaver(client, ttl_s=600))
    graph.invoke({"log": []}, config())
    graph.get_state(config())
    assert events == ["start", "node", "stop"]
