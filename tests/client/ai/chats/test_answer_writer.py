"""The lease of a response, and its end when its process shuts down, in virtual time."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.ai_sdk.recovery import AnswerJob, AnswerRecovery
from durable_streams_client.ai.chats.answer_writer import DEFAULT_ERROR_TEXT
from durable_streams_client.transport.clock import loop_time
from tests.client.ai.apps import FakeResponse, wait_until_idle
from tests.client.ai.chats.test_request_faults import run_node
from tests.client.ai.chats.test_user_limits import send
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import Helper, get_history, stop

pytestmark = [pytest.mark.loop("virtual"), pytest.mark.usefixtures("inline_threads")]

both_backends = pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])


async def has_failed(chats: Helper) -> bool:
    return DEFAULT_ERROR_TEXT in bytes((await get_history(chats, "chat")).body).decode()


def stall_appends(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client.session.transport, "begin_append", lambda *_: asyncio.Future())


@both_backends
async def test_response_of_dead_process_fails_after_30_seconds(backend: type[Helper]) -> None:
    async with run_node() as app, Client(app) as client, backend(client) as survivor:
        async with Client(app) as dying_client:
            await send(backend(dying_client), "chat")
            await wait_until_idle()
        await asyncio.sleep(28)
        assert not await has_failed(survivor)
        await asyncio.sleep(3)
        assert await has_failed(survivor)


@both_backends
async def test_stop_by_other_process_ends_silent_response_within_2_seconds(backend: type[Helper]) -> None:
    source = FakeResponse()
    async with virtual_time_client() as client, backend(client) as writer, backend(client) as other:
        await send(writer, "chat", source=source)
        await asyncio.sleep(0.1)
        await stop(other, "chat")
        await asyncio.wait_for(source.ended.wait(), 2)


async def test_lease_of_job_is_3_seconds_longer_and_renewed_as_often(monkeypatch: pytest.MonkeyPatch) -> None:
    unused: Any = None
    async with virtual_time_client() as client:
        renewal_times_s = [loop_time()]
        renew_lease = client.session.transport.renew_lease

        async def record_renewal(*args: Any) -> int:
            renewal_times_s.append(loop_time())
            return await renew_lease(*args)

        monkeypatch.setattr(client.session.transport, "renew_lease", record_renewal)
        recovery = AnswerRecovery(
            client, unused, unused, prefix="chats", answer_lease_s=30, retry_delay_s=20, on_exhausted=None
        )
        job = recovery.prepare_job(AnswerJob(chat_id="chat", question_id="question", tenant="ann", user="ann"))
        await job.hold()
        await asyncio.sleep(20)
        job.stop_heartbeats()

        [listed] = [stream async for stream in client.list("answer-jobs/")]
        assert (await client.stream(listed.path).head()).lease_duration_s == 33
        assert max(later - earlier for earlier, later in pairwise(renewal_times_s)) == pytest.approx(1.5, abs=0.1)


@both_backends
async def test_cancelled_response_waits_5_seconds_for_an_acknowledgement(
    backend: type[Helper], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a lifespan, ``asyncio.run`` cancels each task once and waits for it, even during an outage."""
    async with virtual_time_client() as client:
        await send(backend(client), "chat")
        await wait_until_idle()
        [writing] = [task for task in asyncio.all_tasks() if task.get_name().startswith("response ")]
        stall_appends(client, monkeypatch)
        started_s = loop_time()
        writing.cancel()
        await asyncio.wait([writing])
        assert loop_time() - started_s == pytest.approx(5, abs=0.1)


@both_backends
async def test_shutdown_waits_5_seconds_for_hanging_on_finish(backend: type[Helper]) -> None:
    async def hang(_context: Any) -> None:
        await asyncio.Event().wait()

    async def resist_cancellation(context: Any) -> None:
        try:
            await hang(context)
        finally:
            await hang(context)

    source = FakeResponse()
    source.emit(None)
    async with virtual_time_client() as client:
        async with backend(client, drain_timeout_s=0) as chats:
            await send(chats, "chat", source=source, on_finish=resist_cancellation)
            await wait_until_idle()
            started_s = loop_time()
        assert loop_time() - started_s == pytest.approx(5, abs=0.1)


@both_backends
async def test_cancelled_application_stores_failure_before_it_exits(backend: type[Helper]) -> None:
    """Ctrl-C cancels the task that holds the backend."""
    async with virtual_time_client() as client:

        async def serve() -> None:
            async with backend(client) as chats:
                await send(chats, "chat")
                await asyncio.Event().wait()

        serving = asyncio.create_task(serve())
        await wait_until_idle()
        serving.cancel()
        await asyncio.wait([serving])
        assert await has_failed(backend(client))
