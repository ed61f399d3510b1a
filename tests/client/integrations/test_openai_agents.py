"""The Agents SDK session, on an embedded node.

The Agents SDK takes seconds to import, so it is imported when a test runs and not during collection.
"""

import asyncio
import contextlib
import importlib
import sys
from typing import Any

import pytest

from durable_streams_client import Client, OverloadedError, StreamNotFoundError, TooLargeError
from durable_streams_client.integrations import _writes
from durable_streams_client.transport.clock import loop_time
from tests.client.integrations.embedded import (
    count_read_bytes,
    embedded_client,
    intercept_next,
    list_paths,
    lose_request,
    lose_response,
    virtual_time_client,
)

pytestmark = [pytest.mark.slow, pytest.mark.loop("asyncio", timeout_s=60)]

MODULE = "durable_streams_client.integrations.openai_agents"


def open_session(client: Client, session_id: str = "s", **options: Any) -> Any:
    from durable_streams_client.integrations.openai_agents import DurableStreamsSession

    return DurableStreamsSession(session_id, client, **options)


def items(*texts: object) -> list[dict[str, str]]:
    return [{"role": "user", "content": str(text)} for text in texts]


def test_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "agents", None)
    monkeypatch.delitem(sys.modules, MODULE, raising=False)
    with pytest.raises(ImportError, match=r"durable-streams-cluster\[openai-agents\]"):
        importlib.import_module(MODULE)


async def test_items_behave_like_a_stack() -> None:
    async with embedded_client() as client:
        session = open_session(client)
        expected = []
        for step in ("-", "", "abc", "-", "d", "ef", *"----", "g\ud800", *"----", "h"):
            if step == "-":
                assert await session.pop_item() == (expected.pop() if expected else None)
            else:
                await session.add_items(items(*step))
                expected += items(*step)
            assert await session.get_items() == expected
            assert await session.get_items(2) == expected[-2:]
        assert await session.get_items(0) == await session.get_items(-1) == []


async def test_limit_reads_only_newest_records() -> None:
    async with embedded_client() as client:
        from agents.memory import SessionSettings

        session = open_session(client, session_settings=SessionSettings(limit=2))
        await session.add_items(items("old" * 10_000))
        for number in range(30):
            await session.add_items(items(number))
        sizes = count_read_bytes(client)
        for _ in range(12):  # More than one page.
            await session.pop_item()
        assert await session.get_items() == items(16, 17)
        assert await session.get_items(3) == items(15, 16, 17)
        assert max(sizes) < 10_000


async def test_rejected_add_stores_no_item() -> None:
    async with embedded_client(max_append_bytes="1MiB") as client:
        session = open_session(client)
        with pytest.raises(TooLargeError):
            await session.add_items(items("small", "x" * 2**21))
        assert await session.get_items() == []


async def test_concurrent_writers_add_and_pop_each_item_once() -> None:
    async with embedded_client() as client:
        await asyncio.gather(*(open_session(client).add_items(items(n, -n)) for n in range(1, 5)))
        stored = [int(item["content"]) for item in await open_session(client).get_items()]
        assert sorted(stored[::2]) == [1, 2, 3, 4]
        assert stored[1::2] == [-n for n in stored[::2]]
        popped = await asyncio.gather(*(open_session(client).pop_item() for _ in range(9)))
        assert sorted(int(item["content"]) for item in popped if item) == sorted(stored)


@pytest.mark.parametrize("fault", [lose_request, lose_response])
async def test_change_takes_effect_once_after_unknown_outcome(fault: Any) -> None:
    async with embedded_client() as client:
        session = open_session(client)
        intercept_next(client, "create", fault)
        intercept_next(client, "begin_append", fault)
        await session.add_items(items("a", "b", "c"))
        intercept_next(client, "begin_append", fault)
        assert [await session.pop_item()] == items("c")
        assert await session.get_items() == items("a", "b")


async def test_pop_does_not_mistake_rival_pop_for_its_own() -> None:
    async with embedded_client() as client:

        async def pop_first(send: Any) -> None:
            assert [await open_session(client).pop_item()] == items("b")
            await lose_request(send)

        await open_session(client).add_items(items("a", "b"))
        intercept_next(client, "begin_append", pop_first)
        assert [await open_session(client).pop_item()] == items("a")


@pytest.mark.parametrize("method", ["read", "begin_append"])
async def test_pop_restarts_if_session_is_cleared_and_refilled(method: str) -> None:
    async with embedded_client() as client:
        session = open_session(client)

        async def refill_first(send: Any) -> Any:
            await session.clear_session()
            await session.add_items(items("new"))  # As long as the old item.
            return await send()

        await session.add_items(items("old"))
        intercept_next(client, method, refill_first)
        assert [await session.pop_item()] == items("new")


async def test_writer_gives_up_if_it_keeps_losing() -> None:
    async with embedded_client() as client:
        rival = open_session(client)

        async def add_first(send: Any) -> Any:
            await rival.add_items(items("rival"))
            intercept_next(client, "begin_append", add_first)
            return await send()

        session = open_session(client)
        session._timeout_s = 0.01
        intercept_next(client, "begin_append", add_first)
        with pytest.raises(OverloadedError, match="other writers"):
            await session.add_items(items("loser"))


async def test_add_succeeds_if_rival_creates_stream_with_other_ttl() -> None:
    async with embedded_client() as client:

        async def let_rival_create_first(send: Any) -> Any:
            await open_session(client, ttl_s=60).add_items(items("rival"))
            return await send()

        intercept_next(client, "create", let_rival_create_first)
        await open_session(client).add_items(items("own"))
        assert await open_session(client).get_items() == items("rival", "own")


@pytest.mark.parametrize("ttl_s", [0, 1.5])
def test_rejects_invalid_ttl(ttl_s: float) -> None:
    with pytest.raises(ValueError, match="ttl_s"):
        open_session(Client(), ttl_s=ttl_s)


async def test_clear_deletes_stream() -> None:
    async with embedded_client() as client:
        session = open_session(client, ttl_s=60)
        await session.clear_session()
        await session.add_items(items("a"))
        assert [(stream.path, stream.ttl_s) async for stream in client.list()] == [("agent-sessions/s", 60)]
        await session.clear_session()
        assert [stream async for stream in client.list()] == []


@pytest.mark.parametrize("use", ["get_items", "pop_item", "add_items"])
async def test_does_not_recreate_deleted_stream_until_cleared(use: str) -> None:
    async with embedded_client() as client:
        await open_session(client).add_items(items("a", "b"))
        session = open_session(client, ttl_s=60)
        arguments = [items("c")] if use == "add_items" else []
        await getattr(session, use)(*arguments)
        await client.delete_prefix("agent-sessions/")
        assert await session.get_items() == []
        with pytest.raises(StreamNotFoundError, match="call clear_session"):
            await session.add_items(items("answer"))
        assert [stream async for stream in client.list()] == []
        await session.clear_session()
        await session.add_items(items("new"))
        assert await session.get_items() == items("new")


async def test_only_new_run_continues_after_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    async with embedded_client() as client:
        session = open_session(client, ttl_s=60)
        await session.add_items(items("old"))
        await session.stream.delete()
        monkeypatch.setattr(_writes, "loop_time", lambda: loop_time() + 60)
        with pytest.raises(StreamNotFoundError):
            await session.add_items(items("answer"))
        assert await session.get_items() == []
        await session.add_items(items("new"))
        assert await session.get_items() == items("new")


async def test_any_session_id_gets_its_own_stream() -> None:
    async with embedded_client() as client:
        ids = ["", ".", "..", "a", "A", "a/", "a/b", "a%2Fb", "a\n", "*", "?#", "ü", "\ud800", "x" * 5000]
        ids.append(open_session(client, "").stream.path.rpartition("/")[2])
        for session_id in ids:
            await open_session(client, session_id).add_items(items(session_id))
        for session_id in ids:
            assert await open_session(client, session_id).get_items() == items(session_id)


async def test_default_limit_never_separates_tool_output_from_its_call() -> None:
    from agents.memory import SessionSettings

    tools = [{"type": kind, "call_id": name} for kind in ("function_call", "function_call_output") for name in "ab"]
    history = [*items("question"), *tools, *items("answer")]
    async with embedded_client() as client:
        await open_session(client).add_items(history)
        for limit, count in enumerate([1, 1, 1, 1, 5, 6, 6], start=1):
            session = open_session(client, session_settings=SessionSettings(limit=limit))
            assert await session.get_items() == history[-count:]
            assert await session.get_items(limit) == history[-limit:]


def build_slow_agent(*, needs_approval: bool = False) -> Any:
    """Return an agent whose tool runs for four times the TTL of the tests."""
    from agents import Agent, function_tool
    from agents.testing import ScriptedModel, assistant_message, function_call

    @function_tool(needs_approval=needs_approval)
    async def work() -> str:
        await asyncio.sleep(12)
        return "finished"

    model = ScriptedModel([[function_call("work", {}, call_id="call")], [assistant_message("done")]])
    return Agent(name="worker", tools=[work], model=model)


@pytest.mark.loop("virtual", timeout_s=600)
@pytest.mark.parametrize("mode", ["run", "streamed", "cancelled", "resumed", "other TTL"])
async def test_conversation_expires_only_after_run_has_ended(mode: str) -> None:
    from agents import RunConfig, Runner

    async with virtual_time_client() as client:
        await open_session(client, ttl_s=3).add_items(items("earlier"))
        session = open_session(client, ttl_s=None if mode == "other TTL" else 3)
        options = {"session": session, "run_config": RunConfig(tracing_disabled=True)}
        agent = build_slow_agent(needs_approval=mode == "resumed")
        if mode == "streamed":
            async for _ in Runner.run_streamed(agent, "question", **options).stream_events():
                pass
        elif mode == "cancelled":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(10):
                    await Runner.run(agent, "question", **options)
        else:
            result = await Runner.run(agent, "question", **options)
        if mode == "resumed":
            state = result.to_state()
            state.approve(result.interruptions[0])
            with session.keep_alive():
                await Runner.run(agent, state, **options)
        assert (await session.get_items())[:2] == items("earlier", "question")
        await asyncio.sleep(8)
        assert await list_paths(client) == []
