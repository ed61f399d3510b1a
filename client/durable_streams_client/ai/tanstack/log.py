"""The stream of a TanStack AI chat.

A request is stored with the start of its response in one conditional append. Requests are thus serialized across
processes, and a chat has at most one response in flight.

Work that grows with the size of a chat runs in a thread, because the event loop must keep renewing the leases.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from uuid import uuid4

from durable_streams_client.ai.chats.answer_writer import ResponseWriter, was_ended_by_other_client
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.json_incremental import parse_page
from durable_streams_client.ai.chats.members import is_own_response
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat
from durable_streams_client.ai.tanstack.events import RESPONSE_ENDED, is_compaction, marker, start_marker
from durable_streams_client.ai.tanstack.requests import plan_undo
from durable_streams_client.ai.tanstack.transcript import Transcript
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    OffsetMismatchError,
    OutcomeUnknownError,
    RetentionGoneError,
    StreamNotFoundError,
)
from durable_streams_client.streams.identity import require_stream_id
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.streams.stream import MAX_READ_COUNT
from durable_streams_client.types import START, WriterLease

STOP_EPOCH = 1
"""The producer epoch of a stop request. It fences the writer of a response, whose epoch is 0."""
MAX_ATTEMPTS = 20
"""The maximum number of attempts to store a request while other requests change the chat."""
RECENT_REQUEST_COUNT = 10
"""The number of requests that a history lists, so that a page can recognize one whose reply it has lost."""
TRIM_DELAY_S = 10.0
"""The time for which open pages can still read the events that a compaction has discarded."""


class ChatLog:
    """One operation's view of a chat, and the writes that depend on it. It is empty until ``load`` is called."""

    def __init__(self, chat: Chat, writer: ResponseWriter) -> None:
        self._writer = writer
        self.chat = chat
        self.transcript = Transcript(chat.id)
        self._page_stream_id = ""
        """The stream ID of the latest stream page. Only the gRPC transport reports it."""

    async def load(self) -> None:
        """Read the chat from its start. A missing one is empty."""
        while True:
            self.transcript = Transcript(self.chat.id)
            try:
                await self._catch_up()
            except StreamNotFoundError:
                self.transcript = Transcript(self.chat.id)
            except RetentionGoneError:  # A compaction has trimmed the stream during the read.
                continue
            return

    async def load_after_end(self, response_id: str) -> None:
        """Wait until a response whose writer has returned has also ended in the store, and read the chat."""
        await self.load()
        while self.transcript.open_items.response_id == response_id:
            # A stop request may still hold the lease. Otherwise, its expiry appends the error.
            with contextlib.suppress(StreamNotFoundError, RetentionGoneError):
                async with self.chat.stream.consume(self.transcript.tail) as consumer:
                    await anext(aiter(consumer), None)
            await self.load()

    async def create_if_missing(self) -> None:
        """Create the chat if ``load`` has not found it."""
        if self.transcript.tail == START:
            await self.chat.create()
            await self._catch_up()

    async def find_stream_id(self) -> str:
        """Return the ID of the stream that the transcript was read from. This may extend the transcript.

        Every producer needs the ID, because a chat that was deleted and created again would accept its first batch.
        """
        if self._page_stream_id:
            return self._page_stream_id
        head = await self.chat.stream.head()
        await self._catch_up()  # This fails if the transcript is from an earlier stream.
        return require_stream_id(head, self.chat.stream.path)

    async def commit(
        self, response_id: str, plan: Callable[[], Awaitable[list[Chunk]]], *, stream_id: str | None = None
    ) -> str:
        """Append the planned events, which start a response, after stopping the response in flight.

        If the response has a lease, pass the ID of the stream that holds it as ``stream_id``. The tail offset does not
        suffice, because all empty streams have the same one.

        Returns:
            The ID of the response before these events.
        """
        transcript = self.transcript
        meter = self.chat.meter
        for _ in range(MAX_ATTEMPTS):
            previous_id = transcript.latest_response_id
            events = await plan()  # This comes first, because a request that is rejected must not stop a response.
            if not events:
                return previous_id
            data = await meter.compute(encode_chunks, events)
            await meter.begin_write(len(data))
            if transcript.open_items.response_id:
                await self.stop(transcript.open_items.response_id)
            else:
                with contextlib.suppress(OffsetMismatchError, OutcomeUnknownError):
                    result = await self.chat.stream.append(data, if_match=transcript.tail, expected_stream_id=stream_id)
                    await meter.compute(transcript.extend, events, result.next_offset)
                    return previous_id
            await self._catch_up()
            if response_id in transcript.starts:  # An append whose outcome was unknown has been committed.
                return previous_id
        raise RequestError("other requests keep changing the chat; try again", HTTPStatus.CONFLICT)

    async def undo_failed_regeneration(self) -> None:
        """Restore what the latest response has removed, if it is a regeneration that has failed before any output.

        The update ends with the response's error, so that pages keep showing it. If the cluster rejects the update,
        the chat stays readable, and the next load of the history tries again.
        """
        if not self.transcript.regenerated:
            return
        update_id = uuid4().hex

        async def plan() -> list[Chunk]:
            events = await self.chat.meter.compute(plan_undo, self.transcript)
            if not events:
                return []
            end = {**marker(RESPONSE_ENDED, update_id), "error": self.transcript.error}
            return [*events, start_marker(update_id), end]

        with contextlib.suppress(DurableStreamError):
            await self.commit(update_id, plan)
        if update_id in self.transcript.starts:
            await self.chat.set_title(self.transcript.title)

    async def stop(self, response_id: str) -> None:
        """Take over the lease of a response if it is in flight, and then end what its writer has left open."""
        open_items = self.transcript.open_items
        if not response_id or response_id != open_items.response_id:
            return
        lease = WriterLease(self._writer.lease_duration_s, encode_chunks(open_items.stop_events()))
        config = ProducerConfig(delivery_timeout_s=self.chat.timeout_s)
        try:
            stream_id = await self.find_stream_id()
            # Concurrent stop requests share this producer, so the cluster stores only one of their batches.
            async with self.chat.create_producer(
                response_id, epoch=STOP_EPOCH, config=config, lease=lease, stream_id=stream_id
            ) as producer:
                await self._catch_up()  # The writer could append until it was fenced.
                if open_items.response_id == response_id:
                    await producer.release_lease(*map(encode_chunk, open_items.stop_events()))
        except LeaseExpiredError:
            pass  # This request stalled, and the final message of its lease has stopped the response.
        except RetentionGoneError:
            pass  # The chat was compacted or created again, so the response has ended.
        except DurableStreamError as error:
            if not was_ended_by_other_client(error):
                raise
        self._writer.notify_stopped(self.chat.stream.path, response_id)

    async def compact(self) -> None:
        """Append a copy of the retained events, and trim the originals. After a change, the next response does."""
        data = await self.chat.meter.compute(self.transcript.plan_compaction)
        if data is None:
            return
        with contextlib.suppress(OffsetMismatchError, StreamNotFoundError):
            await self.chat.stream.append(data, if_match=self.transcript.tail)
            try:
                await asyncio.sleep(TRIM_DELAY_S)
            finally:  # A shutdown cancels only the delay.
                await self.chat.stream.trim(before=self.transcript.tail, timeout_s=OPTIONAL_TIMEOUT_S)

    async def encode_history(self, after: str, user: str, **fields: str) -> bytes:
        """Return the JSON of a page's initial state, without the messages that it has from the history ``after``."""
        transcript = self.transcript
        checkpoint = transcript.find_checkpoint()
        offset = checkpoint.offset
        replay = await self.chat.meter.compute(transcript.find_replay, checkpoint)
        if replay:
            offset = transcript.tail
        elif checkpoint.skip_count:  # A start marker ends its append, so this stream page ends just after it.
            offset = (await self.chat.stream.read(offset, limit=checkpoint.skip_count)).next_offset
        history = {
            "path": self.chat.stream.path,
            "offset": offset,
            "lastResponseId": checkpoint.response_id,
            "responseId": transcript.latest_response_id,
            "isPending": transcript.is_pending,
            "requestIds": transcript.request_ids[-RECENT_REQUEST_COUNT:],
            "user": user,
            "isOwnResponse": is_own_response(transcript.answer_user, user),
            "answerState": transcript.answer_state,
            **fields,
        }
        if error := transcript.find_error(checkpoint):
            history["error"] = error

        def encode() -> bytes:
            messages = transcript.build_messages(checkpoint)
            keep = transcript.count_unchanged(messages, after)
            # The encoder holds the GIL, so it gets one message at a time.
            changed = encode_chunks(messages[keep:])
            events = b'"events":%b,' % encode_chunks(replay) if replay else b""
            return b'{"keep":%d,"messages":%b,%b%b' % (keep, changed, events, encode_chunk(history).removeprefix(b"{"))

        return await self.chat.meter.compute(encode)

    async def _catch_up(self) -> None:
        transcript = self.transcript
        meter = self.chat.meter
        while True:
            stream_page = await meter.read(self.chat.stream, transcript.tail, limit=MAX_READ_COUNT)
            events = await meter.compute(parse_page, stream_page)
            if transcript.tail == START and not stream_page.up_to_date:
                # Skip the events that wait for their trim.
                last_stream_page = await meter.read(self.chat.stream, tail=1)
                last_events = await meter.compute(parse_page, last_stream_page)
                if last_events and is_compaction(last_events[0]):
                    stream_page = last_stream_page
                    events = last_events
            await meter.compute(transcript.extend, events, stream_page.next_offset)
            self._page_stream_id = stream_page.stream_id
            transcript.load_size.size_bytes += sum(map(len, stream_page.bodies))
            if stream_page.up_to_date:
                return
