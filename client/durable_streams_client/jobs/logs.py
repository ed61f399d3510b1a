"""The lookup of job logs.

The log of a message names that message in its metadata. Otherwise, a later message would count as done when it has
ended.
"""

from contextlib import suppress

from durable_streams_client.errors import MetadataVersionMismatchError, StreamExistsError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.attempts import WorkItem
from durable_streams_client.transport.session import Session
from durable_streams_client.types import HeadResult, has_final_marker, is_json

JSON = "application/json"
MESSAGE_KEY = "$message"


async def find_head(log: Stream) -> HeadResult | None:
    """Return the metadata of a log, or None if it does not exist."""
    log._session.expect_own_server()  # A proxy's 404 must not count as the end of a job.
    try:
        return await log.head()
    except StreamNotFoundError:
        return None


def has_ended(head: HeadResult | None) -> bool:
    """Return whether a log allows no further attempt."""
    return head is None or head.closed or has_final_marker(head.job)


async def open_message_log(session: Session, prefix: str, work: WorkItem) -> Stream:
    """Return the log of a message, and create it if necessary.

    The log's path is the prefix and the message's path. If that stream is taken, the message's position follows.
    """
    message_id = f"{work.subscription}/{work.page.next_offset}.{work.index}"
    first = Stream(session, prefix + work.path, JSON)
    later = Stream(session, f"{first.path}/{message_id}", JSON)
    # The first log may have expired since an earlier attempt has chosen the later one.
    if await find_head(later) is None and await _reserve(first, message_id):
        return first
    with suppress(StreamExistsError):
        await later.create()
    return later


async def _reserve(log: Stream, message_id: str) -> bool:
    """Make a log that of a message, unless it is in use. A user may have created it for viewers, or cancelled it."""
    while True:
        with suppress(StreamExistsError, MetadataVersionMismatchError):
            head = await find_head(log)
            if head is None:
                await log.create(metadata={MESSAGE_KEY: message_id})
            elif MESSAGE_KEY in head.metadata:
                return bool(head.metadata[MESSAGE_KEY] == message_id)
            elif await _is_unused(log, head):
                await log.replace_metadata(head.metadata | {MESSAGE_KEY: message_id}, if_match=head.metadata_version)
            else:
                return False
            return True


async def _is_unused(log: Stream, head: HeadResult) -> bool:
    if not is_json(head.content_type):
        return False
    if head.job.attempt:
        return not has_ended(head)
    return not (await log.read(tail=1)).bodies
