"""Checks of a command's first input, so that input that is refused does not leave an empty stream.

The commands do not send data with the request that creates a stream. If a proxy repeated that PUT, the response
would say that the stream exists, and the command would append the data a second time.
"""

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Awaitable

from durable_streams_client import errors
from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.client import Client
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import ZERO_OFFSET, is_json

JSON_ARRAY_BYTES = len(b"[]")
"""The bytes that an append to a JSON stream has in addition to its messages."""
FIRST_RECORD_WAIT_S = 0.5
"""The wait for a first record from a pipe. After it, readers and leases need the stream."""
_MAX_UNPROBED_BYTES = 1024
_MAX_PROBE_ATTEMPTS = 3
_PROBE_CONTENT_TYPE = "application/x.durable-streams-size-probe"


async def check_append_size(client: Client, path: str, size_bytes: int) -> None:
    """Raise TooLargeError if the server refuses an append of this size. The stream need not exist.

    The server checks the size first. It then rejects the probe, whose content type matches no stream.
    """
    if size_bytes <= _MAX_UNPROBED_BYTES:
        return
    stream = client.stream(path, content_type=_PROBE_CONTENT_TYPE)
    for _ in range(_MAX_PROBE_ATTEMPTS):
        try:
            await stream.append(bytes(size_bytes), if_match=ZERO_OFFSET)
        except errors.OutcomeUnknownError:
            continue  # The connection can close before the client has read the rejection of a large body.
        except errors.DurableStreamError as error:
            if error.retryable or isinstance(error, errors.TooLargeError):
                raise
        return


async def check_first_record(
    client: Client, stream: Stream, records: AsyncIterator[bytes], source_fd: int
) -> AsyncIterator[bytes]:
    """Check the first record unless ``source_fd`` is a silent pipe, and return an iterator of all records.

    Raises:
        ValueError, OSError: The first record is invalid or cannot be read.
        TooLargeError: It exceeds the server's limit.
    """
    first = asyncio.ensure_future(anext(records, None))
    first.add_done_callback(discard_exception)
    is_file = stat.S_ISREG(os.fstat(source_fd).st_mode)
    await asyncio.wait([first], timeout=None if is_file else FIRST_RECORD_WAIT_S)
    if first.done() and (record := first.result()) is not None:
        overhead_bytes = JSON_ARRAY_BYTES if is_json(await stream.get_content_type()) else 0
        await check_append_size(client, stream.path, len(record) + overhead_bytes)
    return _prepend(first, records)


async def _prepend(first: Awaitable[bytes | None], rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    if (record := await first) is not None:
        yield record
    async for record in rest:
        yield record
