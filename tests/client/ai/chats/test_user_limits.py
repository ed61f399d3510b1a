"""The limits of each user of a chat backend. TypeScript checks the same vectors."""

import asyncio
import gc
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from starlette.responses import Response

from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.chats import user_limits
from durable_streams_client.ai.chats.user_limits import READ_COST_S, WRITE_COST_S, ChatLimits, RateLimiter, RequestMeter
from durable_streams_client.ai.proxies.user_limits import SMALL_BUFFER_BYTES
from durable_streams_client.transport.clock import loop_time
from tests.client.ai.apps import FakeResponse, wait_until_idle
from tests.client.integrations.embedded import count_read_bytes, intercept_next, virtual_time_client
from tests.support.chats import TENANT, Helper, dispatch, get_history, post_messages, post_stop

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]
each_backend = pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "user_limits.json").read_bytes())
LARGE_TEXT = "x" * (user_limits.LARGE_REQUEST_BYTES + 1)


@asynccontextmanager
async def open_backend(backend: type[Helper]) -> AsyncIterator[Helper]:
    async with virtual_time_client() as client, backend(client, drain_timeout_s=0) as chats:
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


async def upload_large_body(meter: RequestMeter) -> None:
    meter.add_upload(LARGE_TEXT.encode())
    await meter.finish_upload()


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


def test_constants_match_vectors() -> None:
    assert VECTORS["maxOpenRequests"] == user_limits.MAX_OPEN_REQUESTS
    assert VECTORS["maxAnswers"] == user_limits.MAX_ANSWERS
    assert VECTORS["largeRequestBytes"] == user_limits.LARGE_REQUEST_BYTES
    assert VECTORS["maxUnparsedPages"] == user_limits.MAX_UNPARSED_PAGES
    assert VECTORS["maxLargeLoads"] == user_limits.MAX_LARGE_LOADS
    assert VECTORS["maxUserBytes"] == user_limits.MAX_USER_BYTES


@pytest.mark.parametrize("case", VECTORS["memory"])
def test_memory_estimate_matches_vectors(case: Any) -> None:
    assert user_limits.estimate_json_bytes(case["json"].encode()) == case["bytes"]


@pytest.mark.parametrize("case", VECTORS["rate"], ids=lambda case: case["name"])
async def test_rate_matches_vectors(case: Any) -> None:
    limiter = RateLimiter()
    for step in case["steps"]:
        await asyncio.sleep(step.get("pauseMs", 0) / 1000)
        costs_s = [READ_COST_S] * step.get("reads", 0) + [WRITE_COST_S] * step.get("writes", 0)
        costs_s.append(step.get("storedBytes", 0) * user_limits.STORED_BYTE_COST_S)
        start_s = loop_time()
        await asyncio.gather(*map(limiter.throttle, costs_s))
    assert round((loop_time() - start_s) * 1000) == case["lastDelayMs"]


@pytest.mark.parametrize("case", VECTORS["loads"], ids=lambda case: case["name"])
async def test_cost_of_large_loads_matches_vectors(case: Any) -> None:
    limits = ChatLimits()
    for duration_ms in case["durationsMs"]:
        async with limits.admit(TENANT, "ann", 0) as meter:
            await upload_large_body(meter)
            await asyncio.sleep(duration_ms / 1000)
    start_s = loop_time()
    async with limits.admit(TENANT, "ann", READ_COST_S) as meter:
        assert loop_time() == start_s
        await upload_large_body(meter)
        assert round((loop_time() - start_s) * 1000) == case["delayMs"]


async def test_further_answers_of_a_user_append_less_often() -> None:
    limits = ChatLimits()
    async with AsyncExitStack() as requests:
        for expected in VECTORS["ticksPerAppend"]:
            meter = await requests.enter_async_context(limits.admit(TENANT, "ann", 0))
            meter.reserve_answer()
            assert meter.ticks_per_append == expected


async def test_debt_outlasts_its_request_and_delays_only_its_user() -> None:
    limits = ChatLimits()

    async def measure_delay_s(user: str, cost_s: float) -> int:
        start_s = loop_time()
        async with limits.admit(TENANT, user, cost_s):
            return round(loop_time() - start_s)

    assert await measure_delay_s("ann", user_limits.BURST_S) == 0
    gc.collect(1)
    assert await measure_delay_s("bob", 3) == 0
    assert await measure_delay_s("ann", 3) == 3


@each_backend
async def test_message_is_stored_only_when_rate_allows_its_size(backend: type[Helper], monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "STORED_BYTE_COST_S", 0.001)
    async with open_backend(backend) as chats:
        await send(chats, "first", "x" * 8_000)
        sending = asyncio.create_task(send(chats, "chat", "x" * 8_000))
        await wait_until_idle()
        assert await chats.messages("chat", tenant="ann") == []
        assert (await sending).status_code < 300


@each_backend
async def test_response_counts_as_open_only_while_it_is_sent(backend: type[Helper], monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "MAX_OPEN_REQUESTS", 1)
    async with open_backend(backend) as chats:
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
async def test_limits_answers_in_flight(backend: type[Helper], monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "MAX_ANSWERS", 1)
    source = FakeResponse()
    async with open_backend(backend) as chats:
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
    async with open_backend(backend) as chats:
        await chats.update_messages("c", lambda _: [question(chats, "Hi")], tenant="ann")
        monkeypatch.setattr(user_limits, "MAX_USER_BYTES", 100)
        monkeypatch.setattr(user_limits, "LARGE_REQUEST_BYTES", 100)
        async with stall_download(await dispatch(chats, "GET", user="ann")):
            assert (await dispatch(chats, "GET", user="ann")).status_code == 429
        assert (await dispatch(chats, "GET", user="ann")).status_code == 200


@each_backend
async def test_memory_is_charged_until_answer_and_response_end(backend: type[Helper], monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "MAX_USER_BYTES", user_limits.LARGE_REQUEST_BYTES)
    source = FakeResponse()
    async with open_backend(backend) as chats:
        await send(chats, "large", LARGE_TEXT, source)
        assert await load(chats, "large") == 429
        assert await load(chats, "small") == 200
        assert (await post_stop(chats, "large", "0" * 32)).status_code == 204
        source.emit(None)
        await wait_until_idle()
        async with stall_download(await get_history(chats, "large")):
            assert await load(chats, "large") == 429
        assert await load(chats, "large") == 200


async def test_request_is_not_rejected_after_its_commit(monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "MAX_USER_BYTES", 0)
    async with open_backend(AiSdkChats) as chats:
        await send(chats, "first")
        # The request becomes large only when it reads its own record.
        assert (await send(chats, "second", LARGE_TEXT[:150_000])).status_code == 200


@each_backend
async def test_slow_before_send_does_not_delay_large_loads(backend: type[Helper]) -> None:
    decision = asyncio.Future[Response]()
    async with open_backend(backend) as chats:
        await store_large_chat(chats)
        sending = asyncio.create_task(send(chats, "other", LARGE_TEXT, before_send=lambda _: decision))
        await wait_until_idle()
        assert await load(chats, "large") == 200
        decision.set_result(Response(status_code=403))
        await sending


@each_backend
async def test_large_loads_of_one_user_wait_for_each_other(backend: type[Helper]) -> None:
    may_read = asyncio.Event()

    async def delay(read: Any) -> Any:
        await may_read.wait()
        return await read()

    async with virtual_time_client() as client, backend(client) as chats:
        await store_large_chat(chats)
        await store_large_chat(chats, "bob")
        intercept_next(client, "read", delay)
        sending = asyncio.create_task(send(chats, "other", LARGE_TEXT, before_send=lambda _: Response(status_code=403)))
        await wait_until_idle()
        page_sizes = count_read_bytes(client)
        loads = [asyncio.create_task(load(chats, "large")) for _ in range(user_limits.MAX_UNPARSED_PAGES + 2)]
        await wait_until_idle()
        assert len(page_sizes) == user_limits.MAX_UNPARSED_PAGES
        assert await load(chats, "large", "bob") == 200
        assert not any(task.done() for task in loads)
        loads.pop(0).cancel()
        may_read.set()
        await sending
        assert await asyncio.gather(*loads) == [200] * len(loads)


async def test_process_limits_only_large_loads() -> None:
    limits = ChatLimits()

    async def read(user: str, path: str) -> None:
        async with limits.admit(TENANT, user, 0) as meter:
            await meter.read(client.stream(path))

    async with virtual_time_client() as client:
        for path, text in {"large": LARGE_TEXT, "small": "x"}.items():
            await client.stream(path, content_type="text/plain").create(body=text)
        async with AsyncExitStack() as handlers:
            for index in range(user_limits.MAX_LARGE_LOADS):
                meter = await handlers.enter_async_context(limits.admit(TENANT, str(index), 0))
                await meter.read(client.stream("large"))
            large = asyncio.create_task(read("ann", "large"))
            await wait_until_idle()
            await read("bob", "small")
            async with limits.admit(TENANT, "bob", 0) as meter:
                await upload_large_body(meter)
            assert not large.done()
        await large


async def test_user_occupies_one_thread(monkeypatch: Any) -> None:
    limits = ChatLimits()
    started = []
    may_finish = asyncio.Event()

    async def occupy_thread(_function: Any, user: str) -> None:
        started.append(user)
        await may_finish.wait()

    async def compute(user: str) -> None:
        async with limits.admit(TENANT, user, 0) as meter:
            await meter.to_thread(len, user)

    monkeypatch.setattr(asyncio, "to_thread", occupy_thread)
    computing = asyncio.gather(*map(compute, ["ann", "ann", "bob"]))
    await wait_until_idle()
    assert started == ["ann", "bob"]
    may_finish.set()
    await computing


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
