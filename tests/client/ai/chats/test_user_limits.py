"""The limits of each user of a chat backend. TypeScript checks the same vectors."""

import asyncio
import dataclasses
import gc
import json
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from pydantic.alias_generators import to_camel
from starlette.responses import Response

from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.chats import user_limits
from durable_streams_client.ai.chats.turn import SLOW_READ_S
from durable_streams_client.ai.chats.user_limits import ChatLimits, UserLimits
from durable_streams_client.ai.proxies.user_limits import SMALL_BUFFER_BYTES
from durable_streams_client.transport.clock import loop_time
from tests.client.ai.apps import FakeResponse, wait_until_idle
from tests.client.integrations.embedded import intercept_next, virtual_time_client
from tests.support.chats import TENANT, Helper, dispatch, get_history, post_messages, post_stop

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]
each_backend = pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "user_limits.json").read_bytes())
LARGE_TEXT = "x" * VECTORS["largeJsonBytes"]


@asynccontextmanager
async def open_backend(backend: type[Helper], **limits: int) -> AsyncIterator[Helper]:
    async with (
        virtual_time_client() as client,
        backend(client, drain_timeout_s=0, limits=ChatLimits(**limits)) as chats,
    ):
        yield chats


def question(chats: Helper, text: str) -> dict[str, Any]:
    field = "content" if isinstance(chats, TanStackChats) else "text"
    return {"id": "question", "role": "user", "parts": [{"type": "text", field: text}]}


async def send(
    chats: Helper, chat_id: str, text: str = "Hi", source: FakeResponse | None = None, tenant: str = "ann", **hooks: Any
) -> Response:
    body = {"messages": [question(chats, text)]}
    return await post_messages(chats, chat_id, body, lambda _: source or FakeResponse(), user=tenant, **hooks)


async def store_large_chat(chats: Helper, tenant: str = "ann") -> None:
    await chats.update_messages("large", lambda _: [question(chats, LARGE_TEXT)], tenant=tenant)


async def load(chats: Helper, chat_id: str, tenant: str = "ann") -> int:
    return (await get_history(chats, chat_id, user=tenant)).status_code


@asynccontextmanager
async def stall_download(response: Response) -> AsyncIterator[None]:
    """Send a response to a page that does not read, and that disconnects after the block."""

    async def block(*_: Any) -> Any:
        await asyncio.Event().wait()

    sending = asyncio.create_task(response({"type": "http"}, block, block))
    await wait_until_idle()
    try:
        yield
    finally:
        sending.cancel()
        await asyncio.wait([sending])


def test_defaults_match_vectors() -> None:
    assert {to_camel(name): value for name, value in dataclasses.asdict(ChatLimits()).items()} == VECTORS["defaults"]
    assert VECTORS["maxReaders"] == user_limits.MAX_READERS
    assert VECTORS["slowReadMs"] == SLOW_READ_S * 1000


def test_rejects_limit_below_one() -> None:
    with pytest.raises(ValueError, match="at least 1"):
        ChatLimits(max_answers=0)


@pytest.mark.parametrize("case", VECTORS["memory"])
def test_memory_estimate_matches_vectors(case: Any) -> None:
    assert user_limits.estimate_memory(case["json"].encode()) == case["bytes"]


@pytest.mark.parametrize("case", VECTORS["rate"], ids=lambda case: case["name"])
async def test_rate_matches_vectors(case: Any) -> None:
    limits = UserLimits(ChatLimits())

    async def measure_delay_ms(user: str, stored_bytes: int = 0) -> int:
        start_s = loop_time()
        async with limits.admit(TENANT, user, is_urgent=False) as meter:
            await meter.begin_write(stored_bytes)
        return round((loop_time() - start_s) * 1000)

    for step in case["steps"]:
        await asyncio.sleep(step.get("pauseMs", 0) / 1000)
        for _ in range(step["requests"] - 1):
            assert await measure_delay_ms("eve") == 0
        gc.collect(1)
        assert await measure_delay_ms("ann") == 0
        delay_ms = await measure_delay_ms("eve", step.get("storedBytes", 0))
    assert delay_ms == case["delayMs"]


async def test_further_answers_of_a_user_append_less_often() -> None:
    limits = UserLimits(ChatLimits())
    async with AsyncExitStack() as requests:
        for expected in VECTORS["ticksPerAppend"]:
            meter = await requests.enter_async_context(limits.admit(TENANT, "ann", is_urgent=False))
            meter.reserve_answer()
            assert meter.ticks_per_append == expected


@each_backend
async def test_message_is_stored_only_when_rate_allows_its_size(backend: type[Helper], monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "STORED_UNIT_BYTES", 20)
    async with open_backend(backend) as chats:
        start_s = loop_time()
        await send(chats, "first", "x" * 8_000)
        assert loop_time() - start_s < 1
        sending = asyncio.create_task(send(chats, "chat", "x" * 8_000))
        await wait_until_idle()
        assert await chats.messages("chat", tenant="ann") == []
        assert (await post_stop(chats, "first", "0" * 32)).status_code == 204
        assert (await dispatch(chats, "DELETE", "other")).status_code == 204
        assert not sending.done()
        assert (await sending).status_code < 300


@each_backend
async def test_response_counts_as_open_only_while_it_is_sent(backend: type[Helper]) -> None:
    async with open_backend(backend, max_open_requests=1) as chats:
        response = await send(chats, "chat")
        assert await load(chats, "chat") == 200
        async with stall_download(response):
            refusals = [
                await send(chats, "other"),
                await get_history(chats, "chat"),
                await post_stop(chats, "chat", "0" * 32),
                await dispatch(chats, "DELETE", "chat"),
            ]
            assert {(refusal.status_code, refusal.headers["retry-after"]) for refusal in refusals} == {(429, "1")}
            assert await load(chats, "chat", "bob") == 200
            assert await chats.messages("chat", tenant="ann")
        assert await load(chats, "chat") == 200


@each_backend
async def test_poll_is_not_open_during_its_first_read(backend: type[Helper]) -> None:
    async with virtual_time_client() as client, backend(client, limits=ChatLimits(max_open_requests=1)) as chats:
        may_read = asyncio.Event()

        async def stall(read: Any) -> Any:
            await may_read.wait()
            return await read()

        intercept_next(client, "list_streams", stall)
        polling = asyncio.create_task(dispatch(chats, "GET", query={"after": "old"}, user="ann"))
        await wait_until_idle()
        assert not polling.done()
        assert await load(chats, "chat") == 200
        may_read.set()
        assert (await polling).status_code == 200


@each_backend
async def test_limits_answers_in_flight(backend: type[Helper]) -> None:
    source = FakeResponse()
    async with open_backend(backend, max_answers=1) as chats:
        assert (await send(chats, "x" * 257)).status_code == 400
        assert (await send(chats, "first", source=source)).status_code < 300
        assert (await send(chats, "second")).status_code == 429
        assert await chats.messages("second", tenant="ann") == []
        assert (await send(chats, "second", tenant="bob")).status_code < 300
        source.emit(None)
        await wait_until_idle()
        assert (await send(chats, "second")).status_code < 300


@each_backend
async def test_memory_of_list_is_charged_while_it_is_sent(backend: type[Helper], monkeypatch: Any) -> None:
    async with open_backend(backend, max_bytes=100) as chats:
        await chats.update_messages("c", lambda _: [question(chats, "Hi")], tenant="ann")
        monkeypatch.setattr(user_limits, "LARGE_REQUEST_BYTES", 100)
        async with stall_download(await dispatch(chats, "GET", user="ann")):
            assert (await dispatch(chats, "GET", user="ann")).status_code == 429
        assert (await dispatch(chats, "GET", user="ann")).status_code == 200


@each_backend
async def test_memory_is_charged_until_answer_and_response_end(backend: type[Helper]) -> None:
    source = FakeResponse()
    async with open_backend(backend, max_bytes=user_limits.LARGE_REQUEST_BYTES) as chats:
        await send(chats, "large", LARGE_TEXT, source)
        assert await load(chats, "large") == 429
        assert await load(chats, "small") == 200
        assert (await post_stop(chats, "large", "0" * 32)).status_code == 204
        source.emit(None)
        await wait_until_idle()
        async with stall_download(await get_history(chats, "large")):
            assert await load(chats, "large") == 429
        assert await load(chats, "large") == 200


async def test_request_is_not_rejected_after_its_commit() -> None:
    async with open_backend(AiSdkChats, max_bytes=1) as chats:
        await send(chats, "first")
        # The request becomes large only when it reads its own record.
        assert (await send(chats, "second", LARGE_TEXT[:150_000])).status_code == 200


@each_backend
async def test_slow_before_send_has_no_turn(backend: type[Helper]) -> None:
    decision = asyncio.Future[Response]()
    async with open_backend(backend) as chats:
        await store_large_chat(chats)
        sending = asyncio.create_task(send(chats, "other", LARGE_TEXT, before_send=lambda _: decision))
        await wait_until_idle()
        assert await load(chats, "large") == 200
        decision.set_result(Response(status_code=403))
        await sending


async def test_slow_reads_of_user_stay_limited() -> None:
    limits = UserLimits(ChatLimits())
    may_return = asyncio.Event()
    read_count = 0

    async def read() -> None:
        nonlocal read_count
        read_count += 1
        await may_return.wait()

    async def serve() -> None:
        async with limits.admit("ann", "ann", is_urgent=False) as meter:
            await meter.load(read, lambda _: [])

    serving = asyncio.gather(*(serve() for _ in range(user_limits.MAX_READERS + 1)))
    await asyncio.wait([serving], timeout=3 * SLOW_READ_S)
    assert read_count == user_limits.MAX_READERS
    may_return.set()
    await serving


@each_backend
async def test_large_request_keeps_its_turn_until_read_is_slow(backend: type[Helper]) -> None:
    async def measure_delay_s(request: Awaitable[Any]) -> float:
        start_s = loop_time()
        await request
        return loop_time() - start_s

    async with virtual_time_client() as client, backend(client, drain_timeout_s=0) as chats:
        await store_large_chat(chats)
        is_reading = asyncio.Event()

        may_read = asyncio.Event()

        async def stall(read: Any) -> Any:
            is_reading.set()
            await may_read.wait()
            return await read()

        intercept_next(client, "read", stall)
        stalled = asyncio.create_task(send(chats, "other", LARGE_TEXT))
        await is_reading.wait()
        queued, *others = await asyncio.gather(
            measure_delay_s(load(chats, "large")),
            measure_delay_s(load(chats, "large", "bob")),
            measure_delay_s(post_stop(chats, "large", "0" * 32)),
            measure_delay_s(dispatch(chats, "DELETE", "other")),
            measure_delay_s(chats.messages("large", tenant="ann")),
        )
        assert max(others) < SLOW_READ_S <= round(queued, 6) < 2 * SLOW_READ_S
        may_read.set()
        await stalled


async def test_computations_of_user_and_large_ones_of_process_take_turns(monkeypatch: Any) -> None:
    limits = UserLimits(ChatLimits())
    started = []
    may_finish = asyncio.Event()

    async def occupy_thread(function: Any, user: str) -> None:
        function(user)
        await may_finish.wait()

    async def compute(user: str, text: str) -> None:
        async with limits.admit(TENANT, user, is_urgent=False) as meter:
            meter.add_memory(text.encode())
            await meter.compute(started.append, user)

    monkeypatch.setattr(asyncio, "to_thread", occupy_thread)
    large_users = [str(index) for index in range(VECTORS["maxLargeLoads"] + 1)]
    large = [compute(user, LARGE_TEXT) for user in large_users]
    small = [compute(user, LARGE_TEXT[1:]) for user in (large_users[0], "ann")]
    tasks = [asyncio.create_task(computation) for computation in (*large, *small)]
    await wait_until_idle()
    tasks[0].cancel()  # Its thread continues.
    await wait_until_idle()
    assert sorted(started) == [large_users[0], "ann"]
    may_finish.set()
    await asyncio.wait(tasks)
    assert len(started) == len(tasks)


@pytest.mark.parametrize(("is_question", "share"), [(False, 0.25), (True, 1)])
async def test_limits_share_of_time_for_large_loads(is_question: bool, share: float, monkeypatch: Any) -> None:
    async def compute() -> None:
        async with limits.admit(TENANT, "eve", is_urgent=False) as meter:
            if is_question:
                meter.reserve_answer()
            meter.add_memory(LARGE_TEXT.encode())
            await meter.compute(len, "")

    limits = UserLimits(ChatLimits())
    monkeypatch.setattr(asyncio, "to_thread", lambda *_: asyncio.sleep(1))
    start_s = loop_time()
    for _ in range(100):
        await compute()
    assert 100 / (loop_time() - start_s) == pytest.approx(share, rel=0.05)


@each_backend
async def test_large_history_is_sent_in_parts(backend: type[Helper]) -> None:
    messages = []

    async def collect(message: Any) -> None:
        messages.append(message)

    async with open_backend(backend) as chats:
        await store_large_chat(chats)
        response = await get_history(chats, "large")
        await response({"type": "http"}, asyncio.Queue[Any]().get, collect)
    _, *parts = messages
    assert b"".join(part["body"] for part in parts) == response.body
    assert max(len(part["body"]) for part in parts) == SMALL_BUFFER_BYTES
    assert [part for part in parts if not part["more_body"]] == parts[-1:]
