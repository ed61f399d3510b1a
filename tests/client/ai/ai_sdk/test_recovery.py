"""``AiSdkChats.recover``: its context, and faults between the steps of a job. See also ``tests/contract``."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from durable_streams_client import OutcomeUnknownError, QuotaExceededError, Stream
from durable_streams_client.ai import AiSdkChats, AiSdkFinishContext, GenerateContext
from durable_streams_client.ai.ai_sdk import recovery
from tests.client.ai.apps import chat_client
from tests.support.chats import post_messages
from tests.support.server_process import Server, running_server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

BODY = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "text": "Pay"}]}]}


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        yield server


class Agent:
    def __init__(self) -> None:
        self.results: asyncio.Queue[AiSdkFinishContext] = asyncio.Queue()

    async def generate(self, context: GenerateContext) -> AsyncIterator[Any]:
        """Return the source from a coroutine, as the clients of model providers do."""
        return self._answer()

    async def _answer(self) -> AsyncIterator[Any]:
        yield {"type": "data-answer", "data": "Done"}

    async def answer_page(self, chats: AiSdkChats, chat_id: str) -> str:
        await post_messages(chats, chat_id, BODY, self.generate, user="ann", on_finish=self.results.put)
        return await self.next_status()

    async def next_status(self) -> str:
        return (await self.results.get()).status


async def test_refuses_other_agent_only_while_recovery_is_on(node: Server) -> None:
    agent = Agent()
    async with chat_client(node) as (client, prefix), AiSdkChats(client, prefix=prefix) as chats:
        async with chats.recover(agent.generate):
            assert await agent.answer_page(chats, "own") == "finished"
            with pytest.raises(ValueError, match="pass the same function to both"):
                await Agent().answer_page(chats, "other")
            assert await chats.messages("other", tenant="ann") == []
        assert await Agent().answer_page(chats, "other") == "finished"


async def test_refused_job_fails_ask_but_not_page(
    node: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    create = Stream.create

    async def refuse_jobs(stream: Stream, **options: Any) -> Any:
        if stream.path.startswith("answer-jobs/"):
            raise QuotaExceededError("the quota is exhausted")
        return await create(stream, **options)

    agent = Agent()
    async with (
        chat_client(node) as (client, prefix),
        AiSdkChats(client, prefix=prefix) as chats,
        chats.recover(agent.generate),
    ):
        monkeypatch.setattr(Stream, "create", refuse_jobs)
        with pytest.raises(QuotaExceededError):
            await chats.ask("c", "Pay", tenant="ann", user="ann")
        assert await chats.messages("c", tenant="ann") == []
        assert await agent.answer_page(chats, "c") == "finished"
    assert "cannot create the job of an answer" in caplog.text


async def test_ask_replaces_job_that_was_deleted_before_question_was_stored(node: Server) -> None:
    class SlowChats(AiSdkChats):
        async def add_question(self, *args: Any, **kwargs: Any) -> str:
            [job] = [listed async for listed in client.list(f"answer-jobs/{prefix}/")]
            await client.stream(job.path).delete()
            return await super().add_question(*args, **kwargs)

    agent = Agent()
    async with (
        chat_client(node) as (client, prefix),
        SlowChats(client, prefix=prefix) as chats,
        chats.recover(agent.generate, on_finish=agent.results.put),
    ):
        await chats.ask("c", "Pay", tenant="ann", user="ann")
        assert await agent.next_status() == "finished"


@pytest.mark.parametrize("fault", ["error", "hang"])
async def test_calls_hook_again_after_fault(node: Server, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(recovery, "DELIVERY_TIMEOUT_S", 2.0)
    jobs: asyncio.Queue[recovery.AnswerJob] = asyncio.Queue()

    async def generate(context: GenerateContext) -> AsyncIterator[Any]:
        yield {"type": "error", "errorText": "overloaded"}

    async def on_exhausted(job: recovery.AnswerJob) -> None:
        jobs.put_nowait(job)
        if fault == "hang":
            await asyncio.Event().wait()
        raise RuntimeError("the hook failed")

    async with (
        chat_client(node) as (client, prefix),
        AiSdkChats(client, prefix=prefix) as chats,
        chats.recover(generate, max_attempts=1, retry_delay_s=1, on_exhausted=on_exhausted),
    ):
        await chats.ask("c", "Pay", tenant="ann", user="ann")
        first_job = await jobs.get()
        assert await jobs.get() == first_job


async def test_answers_question_whose_ask_failed_after_storing_it(node: Server) -> None:
    class FailingChats(AiSdkChats):
        async def add_question(self, *args: Any, **kwargs: Any) -> str:
            await super().add_question(*args, **kwargs)
            raise OutcomeUnknownError("the response was lost")

    agent = Agent()
    async with (
        chat_client(node) as (client, prefix),
        FailingChats(client, prefix=prefix, lease_duration_s=3) as chats,
        chats.recover(agent.generate, on_finish=agent.results.put),
    ):
        with pytest.raises(OutcomeUnknownError):
            await chats.ask("c", "Pay", tenant="ann", user="ann")
        assert await agent.next_status() == "finished"
