"""Writes of a program that cancels all tasks, including the SDK's: once, as ``asyncio.run`` does, or in a loop."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from pycrdt import Awareness, Doc, Text

from durable_streams_client import (
    Client,
    OutcomeUnknownError,
    Producer,
    ProducerConfig,
    Stream,
    UnavailableError,
    WriterLease,
)
from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.chats.answer_writer import DEFAULT_ERROR_TEXT
from durable_streams_client.yjs import YjsDocument, YjsProvider
from tests.support import chats as page
from tests.support.server_process import LOOPBACK, Server, free_ports

pytestmark = pytest.mark.integration

LONG_TIMEOUT_S = 300
"""The duration of every timeout and lease. A program that waits for one of them is stopped by the watchdog."""
WATCHDOG_S = 60
MAX_ROUNDS = 20
"""The limit of the cancellation loop. The SDK needs eleven rounds, and its connections may need a few more."""
RECORDS = list(range(200))
CONFIG = ProducerConfig(batch_records=10, delivery_timeout_s=LONG_TIMEOUT_S)


@dataclass
class Program:
    """The state that a scenario's work shares with ``main``."""

    target: str
    client: Client
    name: str
    may_exit: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def stream(self) -> Stream:
        return self.client.stream(self.name, content_type="application/json")

    async def wait_for_cancellation(self) -> None:
        self.may_exit.set()
        await asyncio.Event().wait()

    async def read_closed_stream(self) -> list[Any]:
        assert (await self.stream.head()).closed
        return [message async for message in self.stream.consume().iter_json()]


async def append_plainly(program: Program) -> None:
    stream = program.stream
    await stream.create()
    await stream.append("first")
    try:
        program.may_exit.set()
        await stream.append("in flight")
        await program.wait_for_cancellation()
    finally:
        await stream.append("last", close=True)


async def check_plain_appends(program: Program) -> None:
    assert await program.read_closed_stream() in (["first", "last"], ["first", "in flight", "last"])


async def flush_producer(program: Program) -> None:
    await program.stream.create()
    producer = program.stream.producer(config=CONFIG)
    await (await producer.append(RECORDS[0]))
    try:
        for record in RECORDS[1:]:
            await producer.append(record)
        program.may_exit.set()
        await producer.flush()
        await program.wait_for_cancellation()
    finally:
        await producer.close_stream()


async def check_records(program: Program) -> None:
    assert await program.read_closed_stream() == RECORDS


async def append_without_flush(program: Program, producer: Producer) -> None:
    await (await producer.append(RECORDS[0]))
    for record in RECORDS[1:]:
        await producer.append(record)
    await program.wait_for_cancellation()


async def abandon_producer(program: Program) -> None:
    await program.stream.create()
    await append_without_flush(program, program.stream.producer(config=CONFIG))


async def leave_producer_block(program: Program) -> None:
    await program.stream.create()
    async with program.stream.producer(config=CONFIG) as producer:
        await append_without_flush(program, producer)


async def flush_while_acquiring_lease(program: Program) -> None:
    await program.stream.create()
    producer = program.stream.producer(lease=WriterLease(LONG_TIMEOUT_S), config=CONFIG)
    try:
        await producer.append(RECORDS[0])
        await program.wait_for_cancellation()
    finally:
        with suppress(OutcomeUnknownError):
            await producer.flush()


async def check_first_records(program: Program) -> None:
    await program.stream.close()
    stored = await program.read_closed_stream()
    assert stored == RECORDS[: len(stored)]


async def attempt_job(program: Program) -> None:
    await program.stream.create()
    async with program.stream.attempt(lease_s=LONG_TIMEOUT_S, retry_on=()) as attempt:
        await attempt.extend(RECORDS)
        await attempt.run(program.wait_for_cancellation())


async def check_job(program: Program) -> None:
    _running, *output, end = await program.read_closed_stream()
    assert output == RECORDS
    assert (end["status"], end["reason"]) == ("failed", "CancelledError")


async def write_answer(backend: type[page.Helper], program: Program) -> None:
    has_stored_text = asyncio.Event()

    async def call_model(_prompt: list[Any]) -> AsyncIterator[dict[str, Any]]:
        yield {"choices": [{"index": 0, "delta": {"content": "one;"}}]}
        await has_stored_text.wait()
        yield {"choices": [{"index": 0, "delta": {"content": "two;"}, "finish_reason": "stop"}]}
        with suppress(asyncio.CancelledError):  # The truncated answer must not look complete.
            await program.wait_for_cancellation()

    async with backend(program.client, lease_duration_s=LONG_TIMEOUT_S) as chats:
        await page.send(chats, program.name, "Hi", call_model)
        while "one;" not in str(await chats.messages(program.name, tenant=page.TENANT)):
            pass
        has_stored_text.set()
        await asyncio.Event().wait()


async def check_answer(backend: type[page.Helper], program: Program) -> None:
    async with backend(program.client) as chats:
        history = bytes((await page.get_history(chats, program.name)).body).decode()
    assert (history.count("one;"), history.count("two;")) == (1, 1)
    assert DEFAULT_ERROR_TEXT in history


async def edit_document(program: Program, *, is_loaded: bool) -> None:
    doc: Doc[Any] = Doc()
    text = doc.get("text", type=Text)
    async with YjsProvider(doc, f"{program.target}/v1/yjs/test", program.name, awareness=Awareness(doc)) as provider:
        if is_loaded:
            await provider.wait_synced()
        try:
            text += "first;"
            await program.wait_for_cancellation()
        finally:
            text += "last;"


async def check_document(program: Program) -> None:
    async with YjsDocument(f"{program.target}/v1/yjs/test", program.name) as document:
        doc = await document.read()
    assert str(doc.get("text", type=Text)) == "first;last;"


Step = Callable[[Program], Coroutine[Any, Any, None]]
BOTH = ("grpc", "http")
SCENARIOS: dict[str, tuple[Step, Step, tuple[str, ...]]] = {
    "plain-append": (append_plainly, check_plain_appends, BOTH),
    "producer": (flush_producer, check_records, BOTH),
    "abandoned-producer": (abandon_producer, check_first_records, BOTH),
    "producer-block": (leave_producer_block, check_first_records, BOTH),
    "lease": (flush_while_acquiring_lease, check_first_records, BOTH),
    "job": (attempt_job, check_job, BOTH),
    "ai-sdk": (partial(write_answer, AiSdkChats), partial(check_answer, AiSdkChats), BOTH),
    "tanstack": (partial(write_answer, TanStackChats), partial(check_answer, TanStackChats), BOTH),
    "yjs": (partial(edit_document, is_loaded=True), check_document, ("http",)),
    "yjs-loading": (partial(edit_document, is_loaded=False), check_document, ("http",)),
}
"""The work that is cancelled, the check of what it has stored, and the transports."""


def find_pending_tasks(loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Return the tasks of a closed loop that would log "Task was destroyed but it is pending"."""
    # gRPC may still await the status of a cancelled call. Its completion queue keeps that task from being destroyed.
    return [task for task in asyncio.all_tasks(loop) if "_AioCall." not in repr(task)]


def select_target(server: Server, transport: str) -> str:
    return server.url if transport == "http" else f"{LOOPBACK}:{server.ports['grpc']}"


async def run_and_close_client(step: Step, program: Program) -> None:
    async with program.client:
        await step(program)


async def start_work(work: Step, program: Program, loop_iterations: int) -> asyncio.Task[None]:
    """Start the work, and return its task when the program may exit.

    ``loop_iterations`` varies how far the requests in flight have progressed by then.
    """
    loop = asyncio.get_running_loop()
    loop.call_later(WATCHDOG_S, loop.stop)
    task = asyncio.create_task(work(program))
    await program.may_exit.wait()
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    return task


async def cancel_until_no_task_is_left() -> None:
    for _ in range(MAX_ROUNDS):
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        if not tasks:
            return
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    pytest.fail(f"tasks are still being replaced after {MAX_ROUNDS} rounds: {tasks}")


at_several_moments = pytest.mark.parametrize("loop_iterations", [0, 3, 20])
in_every_scenario = pytest.mark.parametrize(
    ("scenario", "transport"),
    [(name, transport) for name, (_, _, transports) in SCENARIOS.items() for transport in transports],
)


@at_several_moments
@in_every_scenario
def test_program_stores_its_last_writes_once(
    server: Server, scenario: str, transport: str, loop_iterations: int
) -> None:
    work, check, _ = SCENARIOS[scenario]
    target = select_target(server, transport)
    name = uuid4().hex

    async def main() -> asyncio.Task[None]:
        program = Program(target, Client(target, timeout_s=LONG_TIMEOUT_S), name)
        return await start_work(partial(run_and_close_client, work), program, loop_iterations)

    task = asyncio.run(main())
    assert task.cancelled(), task.exception()
    assert not find_pending_tasks(task.get_loop())
    asyncio.run(run_and_close_client(check, Program(target, Client(target), name)))


@at_several_moments
@in_every_scenario
def test_cancellation_loop_ends_and_stores_nothing_twice(
    server: Server, scenario: str, transport: str, loop_iterations: int
) -> None:
    work, check, _ = SCENARIOS[scenario]
    target = select_target(server, transport)
    name = uuid4().hex

    async def main() -> asyncio.Task[None]:
        # The client stays open during the loop, because closing it would end its writes.
        client = Client(target, timeout_s=LONG_TIMEOUT_S)
        task = await start_work(work, Program(target, client, name), loop_iterations)
        await cancel_until_no_task_is_left()
        # Only the close can report the records that an abandoned producer has lost.
        with suppress(OutcomeUnknownError, UnavailableError) if scenario == "abandoned-producer" else nullcontext():
            await client.aclose()
        return task

    task = asyncio.run(main())
    assert task.cancelled(), task.exception()
    assert not find_pending_tasks(task.get_loop())
    asyncio.run(run_and_close_client(check, Program(target, Client(target), name)))


def test_writer_does_not_restart_for_cancelled_append() -> None:
    async def main() -> asyncio.Task[Any]:
        unreachable = Client(f"{LOOPBACK}:{free_ports(1)[0]}")
        task = asyncio.create_task(unreachable.stream("s", content_type="text/plain").append("lost"))
        await asyncio.sleep(0)
        assert "durable-streams-writer" in {other.get_name() for other in asyncio.all_tasks()}
        return task

    task = asyncio.run(main())
    assert not find_pending_tasks(task.get_loop())
