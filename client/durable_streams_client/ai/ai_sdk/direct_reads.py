"""The streams from which pages read an answer directly, with ``directFetch`` or the official transport.

The official transport reads only one stream, from its start. A replay therefore needs a temporary stream of its own.
"""

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from urllib.parse import quote
from uuid import uuid4

from starlette.responses import JSONResponse, Response

from durable_streams_client.ai.ai_sdk.interruptions import Message
from durable_streams_client.ai.ai_sdk.responses import UIMessageSink, create_response
from durable_streams_client.ai.chats.answer_writer import OpenSource, ResponseWriter
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunks
from durable_streams_client.ai.chats.errors import NO_STORE
from durable_streams_client.ai.chats.lifetime import REPLAY_PREFIX
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat
from durable_streams_client.errors import (
    DurableStreamError,
    StreamNotFoundError,
)
from durable_streams_client.streams.stream import Stream

REPLAY_TTL_S = 600


def location_response(read_url: str, stream: Stream) -> Response:
    """Return the HTTP response that tells a page the URL of a stream."""
    url = f"{read_url.rstrip('/')}/{quote(stream.path)}"
    return JSONResponse({"streamUrl": url}, headers={**NO_STORE, "Location": url})


async def store_replay(chat: Chat, replay_id: str, replay: Sequence[Chunk]) -> Stream:
    """Store a complete replay that fits into one append, unless its stream exists."""
    stream = chat.child(REPLAY_PREFIX + replay_id)
    body = encode_chunks(replay)
    await chat.retry_write(lambda: stream.create(ttl_s=REPLAY_TTL_S, body=body, closed=True))
    await _confirm_replay(chat, stream)
    return stream


async def start_copy(writer: ResponseWriter, chat: Chat, message: Message, open_source: OpenSource) -> Stream:
    """Write a replay to a temporary stream in the background, and return that stream."""
    copy_id = REPLAY_PREFIX + uuid4().hex
    copy = await create_response(writer, chat, copy_id, message, REPLAY_TTL_S)
    with ExitStack() as cleanup:
        config = writer.producer_config(chat.meter.ticks_per_append)
        producer = copy.producer(config=config)  # It renews the lease during the confirmation.
        cleanup.callback(producer.abort)
        await _confirm_replay(chat, copy)
        cleanup.pop_all()
    sink = UIMessageSink(producer, partial(writer.report_failure, copy.path), is_copy=True)
    writing = writer.start_writing(copy.path, copy_id, open_source, sink)
    chat.meter.start_answer(writing)
    return copy


async def _confirm_replay(chat: Chat, replay: Stream) -> None:
    """Delete the new stream of a replay and raise StreamNotFoundError if the chat was deleted meanwhile."""
    try:
        await chat.stream.head()
    except StreamNotFoundError:
        with suppress(DurableStreamError):
            await replay.delete(timeout_s=OPTIONAL_TIMEOUT_S)
        raise
