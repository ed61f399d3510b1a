"""The stream of one response: creating it, writing it, stopping it, and sending it to a page."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.ai.ai_sdk.access import ACCESS_ENDED_TEXT
from durable_streams_client.ai.ai_sdk.compaction import Compactor
from durable_streams_client.ai.ai_sdk.interruptions import Message
from durable_streams_client.ai.ai_sdk.messages import (
    ABORT_CHUNK,
    MAX_REPLAY_DELTA_CHARACTERS,
    TERMINAL_STATUSES,
    UIMessageBuilder,
    end_chunks,
    error_chunk,
    start_chunk,
    validate_chunk,
)
from durable_streams_client.ai.ai_sdk.progress import ResponseMeter
from durable_streams_client.ai.ai_sdk.truncation import TruncationDetector
from durable_streams_client.ai.chats.answer_writer import ResponseEndedError, ResponseWriter
from durable_streams_client.ai.chats.chunk_writer import ChunkWriter, merge_deltas
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.chats.download import send_in_parts
from durable_streams_client.ai.chats.json_validation import MAX_DEPTH, exceeds_depth
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat
from durable_streams_client.ai.chats.user_limits import RequestMeter
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    ModelError,
    OverloadedError,
    QuotaExceededError,
    StreamClosedError,
    StreamFullError,
    StreamNotFoundError,
)
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import WriterLease

log = logging.getLogger(__name__)

SSE_HEADERS = {
    # Without no-transform, a compressing proxy such as a Next.js rewrite buffers the whole HTTP response.
    "Cache-Control": "no-store, no-transform",
    "X-Accel-Buffering": "no",
    "X-Vercel-AI-UI-Message-Stream": "v1",
}
KEEP_ALIVE_INTERVAL_S = 5.0
"""The longest silence on a connection to a page. ``createChat`` assumes a dead network after 13 seconds."""
MAX_CHUNK_DEPTH = MAX_DEPTH - 10
"""The maximum nesting of a chunk. Pages send its content back, a few levels deep in each later request."""
NEW_WORK_TYPES = ("start-step", "tool-input-start", "tool-input-available")
"""The chunks with which a source begins a step or a tool call."""
RESERVED_METADATA = ("responseId", "responseStatus")
DONE_EVENT = b"data: [DONE]\n\n"


async def create_response(
    writer: ResponseWriter, chat: Chat, response_id: str, message: Message, ttl_s: int | None
) -> Stream:
    """Create the stream of a response that extends ``message``. The expiry of its lease ends it with an error."""
    lease = WriterLease(writer.lease_duration_s, encode_chunks(end_chunks(error_chunk(writer.format_expiry()))))
    body = encode_chunks([start_chunk(message)])
    stream = chat.child(response_id)
    await chat.retry_write(lambda: stream.create(ttl_s=ttl_s, body=body, lease=lease))
    return stream


async def stop_response(writer: ResponseWriter, chat: Chat, response_id: str) -> bool:
    """Close the stream of a response. Return False if it may have ended before."""
    response = chat.child(response_id)
    timeout_s = min(OPTIONAL_TIMEOUT_S, chat.timeout_s)
    is_stopped = False

    async def close() -> None:
        nonlocal is_stopped
        with contextlib.suppress(StreamClosedError, StreamNotFoundError, LeaseExpiredError):
            try:
                await response.append(encode_chunks(end_chunks(ABORT_CHUNK)), close=True, timeout_s=timeout_s)
            except OverloadedError, QuotaExceededError, StreamFullError:
                # A stop must work even if nothing more can be stored.
                await response.close()
            else:
                is_stopped = True

    await chat.retry_write(close)
    writer.notify_stopped(response.path, response_id)
    return is_stopped


async def read_to_end(chat: Chat, message: Message) -> UIMessageBuilder:
    """Read a response that extends ``message`` until it has ended."""
    builder = await asyncio.to_thread(UIMessageBuilder, message)
    async with chat.child(message["metadata"]["responseId"]).consume() as consumer:
        async for stream_page in consumer:
            builder.feed(await asyncio.to_thread(stream_page.json), is_last=False)
    builder.feed([], is_last=True)
    return builder


async def follow_response(
    writer: ResponseWriter,
    compactor: Compactor,
    chat: Chat,
    message: Message,
    replay: Sequence[Chunk] = (),
    wait_for_access_end: Callable[[], Awaitable[None]] = asyncio.Future,
) -> AsyncGenerator[bytes]:
    """Yield ``replay`` and then a response that extends ``message``, as server-sent events.

    If ``wait_for_access_end`` returns first, the events end with an error. By default, it never returns.
    """
    builder = await chat.meter.compute(UIMessageBuilder, message)
    if replay:
        yield await chat.meter.compute(encode_events, replay)
    access_end = asyncio.ensure_future(wait_for_access_end())
    try:
        async with chat.child(message["metadata"]["responseId"]).consume() as consumer:
            while builder.terminal is None:
                # After a disconnect, Starlette cancels this task repeatedly, which would interrupt the cleanup of
                # the read and leak its connection. Closing the consumer ends the separate task.
                reading = asyncio.ensure_future(anext(consumer, None))
                while not await _wait_for_any(reading, access_end, timeout_s=KEEP_ALIVE_INTERVAL_S):
                    yield b": keep-alive\n\n"
                if access_end.done():
                    reading.add_done_callback(discard_exception)
                    yield encode_events([error_chunk(ACCESS_ENDED_TEXT)])
                    break
                stream_page = reading.result()
                chunks = builder.feed(stream_page.json() if stream_page else [], is_last=stream_page is None)
                if builder.terminal is not None:
                    # This precedes the last chunk, so that the page's next load reads no progress updates.
                    await asyncio.shield(compactor.compact(chat, builder))
                # A page of AI SDK 6 renders after each chunk.
                yield encode_events(merge_deltas(chunks, MAX_REPLAY_DELTA_CHARACTERS))
    except DurableStreamError as error:
        yield encode_events([error_chunk(writer.format_error(error))])
    finally:
        access_end.cancel()
    yield DONE_EVENT


async def _wait_for_any(*futures: asyncio.Future[Any], timeout_s: float) -> bool:
    """Wait until one of the futures is done. Return False after the timeout."""
    done, _ = await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    return bool(done)


class EventStreamResponse(StreamingResponse):
    """An SSE response that closes its generator. Starlette leaves that to the garbage collector after a disconnect."""

    def __init__(self, meter: RequestMeter, events: AsyncGenerator[bytes]) -> None:
        super().__init__(events, 200, SSE_HEADERS, "text/event-stream")
        self._meter = meter
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the HTTP response (ASGI 3)."""
        async with aclosing(self._events):
            with self._meter.count_as_open(), self._meter.hold_memory():
                await super().__call__(scope, receive, partial(send_in_parts, send))


class UIMessageSink:
    """The ``ResponseSink`` for UI message chunks. Its producer renews the stream's lease."""

    def __init__(
        self, producer: Producer, report_failure: Callable[[Exception], str], *, is_copy: bool = False
    ) -> None:
        self.producer = producer
        self._writer = ChunkWriter(producer)
        self._report_failure = report_failure
        self._is_copy = is_copy
        """Whether the source is a stored response, which already has the chunks that precede its terminal chunk."""
        self.meter = ResponseMeter()
        self._terminal: Chunk = {"type": "finish"}
        """The source's last chunk. It is written with the close, so that the lease's error cannot follow it."""
        self._step_has_results = False
        self._truncation = TruncationDetector()

    async def append(self, chunk: Chunk) -> None:
        """Write a chunk of the source. If it ends a step with tool results, wait until they are committed."""
        kind = chunk.get("type")
        if kind == "done":  # pydantic-ai emits this for the SSE marker `[DONE]`.
            return
        if self._terminal["type"] != "finish":
            # Pages stop at an error or an abort, so nothing more is stored. The source may still end and run its
            # callbacks, but further tools would run without a record, and later run again.
            if kind in NEW_WORK_TYPES:
                raise ResponseEndedError
            return
        if not self._is_copy:
            validate_chunk(chunk)
            self._check_limits(chunk)
            self._truncation.observe(chunk)
            chunk = _protect_metadata(chunk)
            if kind == "error":  # Agent frameworks put an exception's text here.
                chunk = {**chunk, "errorText": self._report_failure(ModelError(chunk["errorText"]))}
        if kind in TERMINAL_STATUSES:
            self._terminal = {name: value for name, value in chunk.items() if name != "messageMetadata"}
        elif kind != "start":  # The stream already has a start chunk, with the ID of the stored message.
            await self._writer.write(chunk)
            if not self._is_copy:
                await self._commit_tool_results(chunk)
            return
        if metadata := chunk.get("messageMetadata"):
            await self._writer.write({"type": "message-metadata", "messageMetadata": metadata})

    def require_complete(self) -> None:
        """Raise ``ModelError`` if the source has ended within a step, or has relayed a truncated model stream."""
        self._truncation.require_complete()

    async def finish(self) -> None:
        """End a response whose source is exhausted."""
        if self._is_copy:
            await self._close([self._terminal])
        else:
            await self._close(end_chunks(self._terminal))

    async def fail(self, text: str) -> None:
        """End the response with an error message."""
        chunks = end_chunks(error_chunk(text))
        # Over HTTP, a stream that was recreated at this path would accept a producer's first batch. It has no lease, so
        # it rejects this request.
        await self.producer.set_final_message(encode_chunks(chunks))
        await self._close(chunks)

    def is_abort(self, chunk: Chunk) -> bool:
        """Return whether the application ends its response as stopped with this chunk."""
        return chunk.get("type") == "abort" and not self._is_copy

    async def _commit_tool_results(self, chunk: Chunk) -> None:
        """Wait for the commit if ``chunk`` ends a step with tool results.

        A backend that is cut off from the cluster would otherwise run all remaining tools, while another backend
        continues the answer and runs them too.
        """
        if chunk["type"].startswith("tool-output-"):
            self._step_has_results = True
        elif chunk["type"] == "finish-step" and self._step_has_results:
            self._step_has_results = False
            try:
                await self.producer.flush()
            except DurableStreamError:
                # The writer cancels this task when the producer fails. An exception would start the source's cleanup
                # first, and that cancellation would interrupt it.
                await asyncio.Future()

    def _check_limits(self, chunk: Chunk) -> None:
        if chunk.keys() == {"type", "id", "delta"} and isinstance(delta := chunk["delta"], str):
            self.meter.add(chunk, len(delta))  # Serializing each token would be too slow.
        elif exceeds_depth(dict(chunk), MAX_CHUNK_DEPTH):
            raise ValueError(f'a "{chunk["type"]}" chunk is nested more than {MAX_CHUNK_DEPTH} levels deep')
        else:
            self.meter.add(chunk, len(encode_chunk(chunk)))

    async def _close(self, chunks: Sequence[Chunk]) -> None:
        await self.producer.close_stream(*map(encode_chunk, chunks))


def _protect_metadata(chunk: Chunk) -> Chunk:
    """Return a chunk of the source without the metadata that would overwrite a message's reserved fields."""
    metadata = chunk.get("messageMetadata")
    if metadata is None:
        return chunk
    allowed = {}
    if isinstance(metadata, dict):
        allowed = {name: value for name, value in metadata.items() if name not in RESERVED_METADATA}
    if allowed != metadata:
        log.warning(
            "ignored message metadata that is not an object or has a reserved name",
            extra={"fields": {"reserved": RESERVED_METADATA}},
        )
    return {**chunk, "messageMetadata": allowed}


def encode_events(chunks: Sequence[Chunk]) -> bytes:
    """Serialize chunks as server-sent events."""
    return b"".join(b"data: %b\n\n" % encode_chunk(chunk) for chunk in chunks)
