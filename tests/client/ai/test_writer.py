"""Termination of a response after a failure of its writer."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from durable_streams_client._internal.retry import to_unknown_outcome
from durable_streams_client.ai.chunks import Chunk
from durable_streams_client.ai.writer import RETRY_DELAY_S, ResponseWriter
from durable_streams_client.errors import (
    DurableStreamError,
    OutcomeUnknownError,
    SequenceGapError,
    StorageFullError,
    StreamNotFoundError,
)
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.support.virtual_time_node import simulate


class PlainProtocol:
    def process(self, chunk: Chunk) -> Chunk:
        return chunk

    def error_chunks(self, text: str) -> Sequence[Chunk]:
        return [{"type": "error"}]

    def stop_chunks(self) -> Sequence[Chunk]:
        return [{"type": "abort"}]


async def one_chunk_then_silence() -> AsyncIterator[Any]:
    yield {"type": "text"}
    await asyncio.Event().wait()


async def stop_response(first_outcome: DurableStreamError | str) -> tuple[FakeTransport, "asyncio.Task[str]"]:
    """Start a response, complete the append of its first chunk with ``first_outcome``, and stop the response."""
    fake = FakeTransport()
    fake.pages = [[]]
    stream = make_client(fake).stream("s", content_type="application/json")
    task = ResponseWriter()._start_writing(stream, "-1", one_chunk_then_silence(), PlainProtocol(), close_stream=False)
    await asyncio.sleep(1)
    fake.respond(0, first_outcome)
    await settle()
    task.cancel()
    await settle()
    return fake, task


def test_final_chunks_are_not_resent_after_unknown_outcome() -> None:
    async def main() -> None:
        fake, task = await stop_response("1")
        fake.respond(1, OutcomeUnknownError("no response"))
        await asyncio.sleep(2 * RETRY_DELAY_S)
        assert fake.seqs() == [0, 1], "a recreated stream would accept another batch 0"
        assert isinstance(task.exception(), OutcomeUnknownError)

    simulate(main)


@pytest.mark.parametrize(
    "error",
    [
        SequenceGapError("unknown producer", 0, 1),
        to_unknown_outcome(SequenceGapError("unknown producer", 0, 1)),
        to_unknown_outcome(StreamNotFoundError("the stream ID is too high")),
    ],
    ids=["batch", "resent-batch", "resent-first-batch"],
)
def test_writes_nothing_after_recreated_stream_rejects_batch(error: DurableStreamError) -> None:
    async def main() -> None:
        fake, task = await stop_response(error)
        await asyncio.sleep(2 * RETRY_DELAY_S)
        assert fake.seqs() == [0]
        assert task.result() == ""

    simulate(main)


def test_final_chunks_follow_failed_chunk_and_are_retried_if_not_stored() -> None:
    async def main() -> None:
        fake, task = await stop_response(OutcomeUnknownError("no response"))
        await asyncio.sleep(2 * RETRY_DELAY_S)
        fake.respond(1, StorageFullError("the disk is full"))
        await asyncio.sleep(2 * RETRY_DELAY_S)
        fake.respond(2, "2")
        assert await task == "2"
        assert fake.appends[2][0].body == b'[{"type":"abort"}]'

    simulate(main)
