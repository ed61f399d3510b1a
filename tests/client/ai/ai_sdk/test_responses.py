"""The wait for the commit of a step's tool results."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from durable_streams_client import Client, WriterLease
from durable_streams_client.ai.ai_sdk.responses import UIMessageSink
from durable_streams_client.ai.chats.answer_writer import ResponseWriter, format_default_error
from durable_streams_client.ai.chats.chunks import JSON_TYPE, Chunk
from tests.client.ai.apps import wait_until_idle
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

LEASE_DURATION_S = 5
CALL = {"type": "tool-input-available", "toolCallId": "a", "toolName": "send", "input": {}}
RESULTS: list[Chunk] = [
    {"type": "tool-output-available", "toolCallId": "a", "output": 1},
    {"type": "tool-output-error", "toolCallId": "a", "errorText": "failed"},
    {"type": "tool-output-denied", "toolCallId": "a"},
]


def step(*chunks: Chunk) -> list[Chunk]:
    return [{"type": "start-step"}, *chunks, {"type": "finish-step"}]


TOOL_STEP = step(CALL, RESULTS[0])


class Response:
    """A response whose producer's appends reach the node only during ``deliver``."""

    def __init__(self, client: Client) -> None:
        self.transport: Any = client.session.transport
        self.stream = client.stream("response", content_type=JSON_TYPE)
        self.writer = ResponseWriter(0.05, 0, LEASE_DURATION_S, format_default_error)
        self.read_chunks: list[Chunk] = []
        self.has_closed_source = False
        self._chunks: asyncio.Queue[Chunk] = asyncio.Queue()
        self._delivering = asyncio.Event()
        begin_append = self.transport.begin_append

        async def append(request: Any, timeout_s: float) -> Any:
            if request.producer is not None:
                await self._delivering.wait()
            return await begin_append(request, timeout_s)

        self.transport.begin_append = lambda *args: asyncio.create_task(append(*args))

    async def start(self, chunks: list[Chunk], *, is_copy: bool = False) -> None:
        await self.stream.create(lease=WriterLease(LEASE_DURATION_S, {"type": "error"}))
        sink = UIMessageSink(self.stream.producer(config=self.writer.producer_config(1)), str, is_copy=is_copy)
        self.writing = self.writer.start_writing(self.stream.path, "id", self._generate, sink)
        await self.emit(chunks)

    async def emit(self, chunks: list[Chunk]) -> None:
        for chunk in chunks:
            self._chunks.put_nowait(chunk)
        await wait_until_idle()

    async def deliver(self) -> None:
        self._delivering.set()
        await wait_until_idle()
        self._delivering.clear()

    async def read_stored(self) -> Any:
        return json.loads((await self.stream.read()).data)

    async def _generate(self) -> AsyncIterator[Chunk]:
        try:
            while True:
                chunk = await self._chunks.get()
                self.read_chunks.append(chunk)
                yield chunk
        finally:
            await asyncio.sleep(0.1)  # A cancellation must not interrupt the application's cleanup.
            self.has_closed_source = True


@asynccontextmanager
async def open_response() -> AsyncIterator[Response]:
    node = await start_node()
    expiry = asyncio.create_task(node.streams.leases.run())
    async with Client(node.app) as client:
        response = Response(client)
        yield response
        await response.writer.close()
        await response.deliver()
    expiry.cancel()


@pytest.mark.parametrize("result", RESULTS)
async def test_reads_next_step_only_after_tool_results_are_committed(result: Chunk) -> None:
    async with open_response() as response:
        first = step(CALL, result)
        await response.start(first + step())
        assert response.read_chunks == first
        await response.deliver()
        assert await response.read_stored() == first + step()


async def test_steps_without_tool_results_do_not_wait() -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP)
        await response.deliver()
        await response.emit(step(CALL) + step())
        assert response.read_chunks == TOOL_STEP + step(CALL) + step()


async def test_copy_of_stored_response_does_not_wait() -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP + step(), is_copy=True)
        assert response.read_chunks == TOOL_STEP + step()


async def test_heartbeats_keep_lease_during_wait() -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP + step())
        await asyncio.sleep(20 * LEASE_DURATION_S)
        assert response.read_chunks == TOOL_STEP
        await response.deliver()
        assert await response.read_stored() == TOOL_STEP + step()


@pytest.mark.parametrize("is_local", [True, False])
async def test_stop_ends_wait(is_local: bool) -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP + step())
        await response.stream.close()
        if is_local:
            response.writer.notify_stopped(response.stream.path, "id")
        else:
            await response.deliver()
        await response.writing
        assert response.read_chunks == TOOL_STEP
        assert response.has_closed_source


async def test_lost_lease_ends_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP + step())
        monkeypatch.setattr(response.transport, "renew_lease", lambda *_: asyncio.Future())
        await asyncio.sleep(2 * LEASE_DURATION_S)
        await response.deliver()
        assert response.writing.done()
        assert response.read_chunks == TOOL_STEP
        assert response.has_closed_source
        assert await response.read_stored() == [{"type": "error"}]


async def test_shutdown_ends_wait_and_still_stores_results() -> None:
    async with open_response() as response:
        await response.start(TOOL_STEP + step())
        closing = asyncio.create_task(response.writer.close())
        await wait_until_idle()
        assert response.read_chunks == TOOL_STEP
        assert response.has_closed_source
        await response.deliver()
        await closing
        stored = await response.read_stored()
        assert stored[: len(TOOL_STEP)] == TOOL_STEP
        assert stored[-1]["type"] == "error"
