"""The writing of one response to a chat's stream."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from copy import copy
from functools import partial
from uuid import uuid4

from durable_streams_client.ai.chats.answer_writer import HEARTBEAT_INTERVAL_S, ResponseEndedError, ResponseWriter
from durable_streams_client.ai.chats.chunk_writer import ChunkWriter
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.chats.fields import get_object, get_text, to_text
from durable_streams_client.ai.chats.input import pick_allowed
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat, child_ttl_s
from durable_streams_client.ai.tanstack.compaction import is_discardable
from durable_streams_client.ai.tanstack.encrypted_values import EncryptedValueEncoder
from durable_streams_client.ai.tanstack.events import (
    RESPONSE_ENDED,
    OpenItems,
    WhitespaceBuffer,
    confine_snapshot,
    marker,
    sanitize_event,
    start_marker,
    validate_event,
)
from durable_streams_client.ai.tanstack.input import count_event_values
from durable_streams_client.ai.tanstack.transcript import LoadSize, Transcript
from durable_streams_client.errors import (
    DurableStreamError,
    ModelError,
    StreamNotFoundError,
    UnavailableError,
)
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.types import WriterLease


async def mark_generating(writer: ResponseWriter, chat: Chat, response_id: str, ended: asyncio.Event) -> None:
    """Keep an empty stream open under the chat, because a listing does not show the leases of producers."""
    marker_stream = chat.child(response_id)
    lease = WriterLease(writer.lease_duration_s)
    with suppress(DurableStreamError):  # Only the list of chats depends on the stream.
        ttl_s = child_ttl_s((await chat.stream.head()).ttl_s)
        async with AsyncExitStack() as cleanup:
            # A creation that fails or is cancelled may still have been committed.
            cleanup.push_async_callback(marker_stream.delete, timeout_s=OPTIONAL_TIMEOUT_S)
            await chat.retry_write(lambda: marker_stream.create(ttl_s=ttl_s, lease=lease))
            config = ProducerConfig(max_heartbeat_interval_s=HEARTBEAT_INTERVAL_S)
            producer = marker_stream.producer(config=config)  # It renews the lease.
            cleanup.callback(producer.abort)
            await ended.wait()


class AgUiSink:
    """The ``ResponseSink`` for AG-UI. It holds a producer lease on the chat's stream."""

    def __init__(self, chat: Chat, writer: ResponseWriter, stream_id: str) -> None:
        response_id = uuid4().hex
        self._open_items = OpenItems(chat.id)
        self._open_items.observe(start_marker(response_id))
        self.has_discardable_events = False
        self._whitespace = WhitespaceBuffer()
        self._encrypted_values = EncryptedValueEncoder()
        self._earlier_messages: Sequence[Chunk] = ()
        self._load_size = LoadSize()
        self._expiry_text = writer.format_expiry()
        self._report_failure = partial(writer.report_failure, chat.stream.path)
        self._timeout_s = chat.timeout_s
        self._subagent_call_ids: dict[str, str] = {}
        """The tool call that has started each subagent."""
        self._error_texts: dict[str, str] = {}
        """The error text of each tool call whose subagent has failed."""
        self._terminal: Chunk | None = None
        """A ``RUN_FINISHED``, held back so that it can release the lease if it turns out to be the last event."""
        self._is_run_open = False
        """Whether the source has sent a ``RUN_STARTED``, and no ``RUN_FINISHED`` since."""
        # Until the response has started, the final message must not disturb another response.
        final_event = {**marker(RESPONSE_ENDED, response_id), "error": self._expiry_text}
        lease = WriterLease(writer.lease_duration_s, encode_chunks([final_event]))
        config = writer.producer_config(chat.meter.ticks_per_append)
        self.producer = chat.create_producer(response_id, epoch=0, config=config, lease=lease, stream_id=stream_id)
        self._writer = ChunkWriter(self.producer)

    async def acquire_lease(self) -> None:
        """Wait for the lease as long as for any write. The producer itself would retry for an hour."""
        try:
            await asyncio.wait_for(self.producer.acquire_lease(), self._timeout_s)
        except TimeoutError:
            raise UnavailableError("the cluster did not grant the response's lease") from None

    def set_context(self, transcript: Transcript, *, follows_question: bool) -> None:
        """Set the state of the chat before the response, and whether the response starts an answer or continues one."""
        self._earlier_messages = transcript.messages_before_answer
        self._load_size = copy(transcript.load_size)
        if follows_question:
            self._open_items.expect_answer()

    async def update_final_message(self) -> None:
        """Make the expiry of the lease end all open items with an error."""
        message = encode_chunks(self._open_items.error_events(self._expiry_text))
        # If the quota is exhausted, a stop has only the space of this message. Whitespace makes that large enough.
        stop_bytes = len(encode_chunks(self._open_items.stop_events()))
        padding = b" " * (stop_bytes - len(message))
        await self.producer.set_final_message(message.removesuffix(b"}]") + padding + b"}]")

    async def append(self, chunk: Chunk) -> None:
        """Write a chunk of the source."""
        if chunk.get("type") == "RAW":  # LangGraph's internal events, which contain prompts.
            return
        chunk = self._hide_subagent_error(sanitize_event(chunk))
        chunk = self._encrypted_values.apply(chunk)
        validate_event(chunk)
        self.has_discardable_events |= is_discardable(chunk)
        if chunk.get("type") == "MESSAGES_SNAPSHOT":
            chunk = confine_snapshot(chunk, self._earlier_messages)
            self._charge_snapshot(chunk)
        elif chunk.get("type") == "RUN_ERROR":  # Agent frameworks put an exception's text here.
            raise ModelError(str(chunk.get("message")))
        if self._terminal is not None:
            await self._write(self._terminal)
            self._terminal = None
        if chunk.get("type") == "RUN_STARTED":
            self._is_run_open = True
        else:
            for event in self._open_items.missing_run_start():
                await self._write(event)
        if chunk.get("type") == "RUN_FINISHED":
            self._is_run_open = False
            self._terminal = chunk
        else:
            await self._write(self._whitespace.apply(chunk))

    def require_complete(self) -> None:
        """Raise ``ModelError`` if the source has ended within a run."""
        if self._is_run_open:
            raise ModelError(
                "the source ended before the response was complete: its last run has no RUN_FINISHED; "
                "if it ends this way on purpose, pass require_finish_reason=False to TanStackChats"
            )

    async def finish(self) -> None:
        """End a response whose source is exhausted."""
        await self._release(self._open_items.finish_events(self._terminal))

    async def fail(self, text: str) -> None:
        """End the response with an error message."""
        await self._release(self._open_items.error_events(text))

    def is_abort(self, chunk: Chunk) -> bool:
        """Return whether the application ends its response as stopped with this chunk."""
        return chunk.get("type") == "RUN_FINISHED" and get_object(chunk, "outcome").get("type") == "cancelled"

    def _hide_subagent_error(self, event: Chunk) -> Chunk:
        """Replace the text of a subagent's error, which can contain secrets. The result of its call repeats it."""
        match event:
            case {"type": "SUBAGENT_STARTED", "subagentRunId": str(run_id), "parentToolCallId": str(call_id)}:
                self._subagent_call_ids[run_id] = call_id
                return event
            case {"type": "TOOL_CALL_START", "toolCallId": str(call_id)}:  # Some models reuse the ID of a call.
                self._error_texts.pop(call_id, None)
                return event
            case {"type": "SUBAGENT_ERROR"}:
                text = self._report_failure(ModelError(str(event.get("message"))))
                run_id = get_text(event, "subagentRunId")
                if run_id in self._subagent_call_ids:
                    self._error_texts[self._subagent_call_ids[run_id]] = text
                return {"type": "SUBAGENT_ERROR", "subagentRunId": run_id, "message": text}
            case {"type": "TOOL_CALL_RESULT", "toolCallId": str(call_id)} if call_id in self._error_texts:
                fields = pick_allowed(event, ("type", "subagentRunId", "toolCallId", "messageId"))
                content = to_text({"error": self._error_texts[call_id]})
                return {**fields, "state": "output-error", "content": content}
            case {"type": "MESSAGES_SNAPSHOT", "messages": list(messages)} if self._error_texts:
                return {**event, "messages": list(map(self._hide_error_in_snapshot, messages))}
            case _:
                return event

    def _hide_error_in_snapshot(self, message: Chunk) -> Chunk:
        match message:
            case {"role": "tool", "toolCallId": str(call_id)} if call_id in self._error_texts:
                text = self._error_texts[call_id]
                fields = pick_allowed(message, ("id", "role", "subagentRunId", "toolCallId"))
                return {**fields, "content": to_text({"error": text}), "error": text}
            case _:
                return message

    def _charge_snapshot(self, snapshot: Chunk) -> None:
        """Fail the response if the chat is full. Each snapshot stores another copy of all that pages have sent."""
        self._load_size.require_capacity()
        self._load_size.size_bytes += len(encode_chunk(snapshot))
        self._load_size.snapshot_value_count += count_event_values(snapshot)

    async def _write(self, event: Chunk) -> None:
        encode_chunk(event)  # An event that cannot be stored must fail before it starts or ends a part.
        if self._open_items.observe(event):
            # The final message must end a part before its start is stored, and until its end is stored. At worst it
            # repeats an end event, which pages ignore.
            try:
                await self.producer.flush()
                await self.update_final_message()
            except StreamNotFoundError as error:  # The chat was deleted. The model has not failed.
                raise ResponseEndedError from error
        await self._writer.write(event)

    async def _release(self, events: Sequence[Chunk]) -> None:
        await self.producer.release_lease(*map(encode_chunk, events))
