"""Dead-letter streams, which hold the messages that workers gave up on.

Each stream has its own for each subscription, in the same directory. The scopes that separate tenants therefore also
separate their dead letters.
"""

import base64
import contextlib
import hashlib
import logging
import re
from dataclasses import replace

from durable_streams_client._internal.encoding import encode, split_messages
from durable_streams_client.errors import RetentionGoneError, StreamClosedError, StreamExistsError, TooLargeError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.session import Session
from durable_streams_client.types import DEAD_LETTER_INFIX, START, AppendRequest, Checkpoint, Page, ProducerBatch

JSON = "application/json"
_CLOSED = (
    "cannot replay the dead letters of {path!r}: the stream is closed. For a job of a job queue, submit it again with "
    "JobQueue.resubmit(tenant, job_id, new_id). Otherwise, append the letters' data to another stream"
)

log = logging.getLogger(__name__)


def split_append(page: Page) -> tuple[bytes, ...]:
    """Return the messages of one append, in the order by which checkpoints and dead letters index them."""
    if page.is_json:
        # JSON that Python cannot parse stays in one piece. It then fails in the handler, and does not stop the worker.
        with contextlib.suppress(ValueError):
            return tuple(split_messages(page))
    return ((b"," if page.is_json else b"").join(page.bodies),)


def find_error_type(checkpoint: Checkpoint) -> str:
    """Return the type of the last error. Tenants must not see an exception's text, which may contain secrets."""
    return re.split("[:;]", checkpoint.error)[0]


async def write(session: Session, subscription: str, path: str, message: Page, checkpoint: Checkpoint) -> None:
    """Append a message to its dead-letter stream, unless it is already there.

    Raises:
        StreamNotFoundError: The message's own stream was deleted, so no copy of the message may be stored.
    """
    await Stream(session, path).head()
    letter_id = f"{message.next_offset}:{checkpoint.processed}:{checkpoint.checksum}"
    letter = {"id": letter_id, "attempts": checkpoint.failures, "error": find_error_type(checkpoint)}
    try:
        data = {"data": message.data.decode()}
    except UnicodeDecodeError:
        data = {"data_base64": base64.b64encode(message.data).decode()}
    letters = Stream(session, path + DEAD_LETTER_INFIX + subscription, JSON)
    with contextlib.suppress(StreamExistsError):  # An operator may have created it with an expiry.
        await letters.create()
    try:
        await _append_once(session, letters, letter | data, letter_id)
    except TooLargeError:  # The message fitted into an append, but its encoding in a letter does not.
        position = {"offset": message.offset, "index": checkpoint.processed}
        await _append_once(session, letters, letter | position, letter_id)


async def replay(session: Session, subscription: str, path: str) -> int:
    """Append the dead letters that are not replayed yet to their source, and return their number."""
    source = Stream(session, path)
    letters = Stream(session, path + DEAD_LETTER_INFIX + subscription)
    head = await letters.head()
    count = 0
    offset = max(head.metadata.get("replayed_offset", START), head.first_offset)
    while offset < head.offset:  # Stop at this tail, because a replayed message may be dead-lettered again.
        page = await letters.read(offset, limit=1)
        for letter in page.json():
            if data := await _load_message(letter, letters, source):
                try:
                    count += await _append_once(session, source, data, f"{letter['id']}/{subscription}")
                except StreamClosedError as error:
                    raise StreamClosedError(_CLOSED.format(path=path), error.offset) from None
        offset = page.next_offset
        await letters.replace_metadata(head.metadata | {"replayed_offset": offset})
    return count


async def _load_message(letter: object, letters: Stream, source: Stream) -> bytes | None:
    match letter:
        case {"id": str(), "data": str(text)}:
            return text.encode()
        case {"id": str(), "data_base64": str(text)}:
            return base64.b64decode(text)
        case {"id": str(letter_id), "offset": str(offset), "index": int(index)}:
            with contextlib.suppress(RetentionGoneError):
                page = await source.read(offset, limit=1)
                if letter_id.startswith(f"{page.next_offset}:"):
                    return replace(page, bodies=split_append(page)[index : index + 1]).data
            fields = {"stream": source.path, "offset": offset}
            log.warning("dead-lettered message is no longer retained; skipping it", extra={"fields": fields})
            return None
        case _:
            raise ValueError(f"cannot replay {letters.path!r}: it holds a message that is not a dead letter")


async def _append_once(session: Session, stream: Stream, data: object, key: str) -> bool:
    """Append as the only batch of a producer that ``key`` determines. Return False if an earlier call has done so."""
    content_type = await stream.get_content_type()
    producer = ProducerBatch(hashlib.sha256(key.encode()).hexdigest(), 0, 0)
    request = AppendRequest(stream.path, encode(data, content_type), content_type, producer=producer)
    result = await session.transport.begin_append(request, session.timeout())
    return result.resent or not result.duplicate
