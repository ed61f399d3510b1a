"""The copying of a job's stream, for ``export``, ``import`` and ``migrate``.

A server reports a marker in ``HEAD`` and in listings only if it is a whole append of the producer ``$attempt``, which
holds or releases a lease. A copy sends each marker as a release, which needs no lease and leaves none to expire.
It claims epochs of its own, because a batch in the epoch of a running attempt would make the server discard that
attempt's next batch as a duplicate.
"""

import json

from durable_streams_client._internal.encoding import encode_json
from durable_streams_client.errors import ProducerFencedError
from durable_streams_client.streams.job import ATTEMPT_KEY, build_marker, is_marker
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import AppendRequest, AppendResult, HeadResult, Offset, ProducerBatch

MAX_MARKER_BYTES = 1024
MAX_ATTEMPT = 2**52
"""The highest number that counts as an attempt. It leaves room for further epochs, which end at 2**53."""
ENCODED_ATTEMPT_KEY = encode_json(ATTEMPT_KEY)


def find_marker_attempt(message: bytes) -> int | None:
    """Return the attempt that a serialized message announces a status for, or None if it is not a marker."""
    if len(message) > MAX_MARKER_BYTES or ENCODED_ATTEMPT_KEY not in message or b'"status"' not in message:
        return None
    try:
        value = json.loads(message)
    except ValueError, RecursionError:
        return None
    if is_marker(value) and type(value[ATTEMPT_KEY]) is int and 0 <= value[ATTEMPT_KEY] <= MAX_ATTEMPT:
        return int(value[ATTEMPT_KEY])
    return None


def encode_expiry_marker(source: HeadResult) -> bytes | None:
    """Return the marker that ends the copy of a job whose stream lease has expired, or None for any other stream.

    No message of the source records that failure, and a copy that is only closed would count as cancelled.
    """
    if not source.lease_expired or not source.job_marker_json:
        return None
    job = source.job
    if job.status == json.loads(source.job_marker_json)["status"]:
        return None
    return encode_json(build_marker(job.attempt, job.status, job.reason))


class MarkerWriter:
    """The writer of the markers of one copy. ``start`` is the tail offset of ``stream`` before the copy."""

    def __init__(self, stream: Stream, start: Offset) -> None:
        self._stream = stream
        self._start = start
        self._epoch = 0
        self._seq = 0

    async def append(self, marker: bytes, attempt: int, if_match: Offset | None = None) -> AppendResult:
        """Append a marker exactly once. Its epoch is at least ``attempt``, so later attempts get higher numbers."""
        if attempt > self._epoch:
            self._claim(attempt)
        while True:
            request = AppendRequest(
                self._stream.path,
                marker,
                await self._stream.get_content_type(),
                producer=ProducerBatch(ATTEMPT_KEY, self._epoch, self._seq),
                if_match=if_match,
                release_lease=True,
            )
            try:
                result = await self._stream._session.transport.begin_append(
                    request, ProducerConfig().delivery_timeout_s
                )
            except ProducerFencedError as error:
                self._claim(error.epoch + 1)
                continue
            # A concurrent copy uses the same epochs. Only ``if_match`` can tell whether it has stored this marker.
            if not result.duplicate or (if_match is None and self._is_own_duplicate(result)):
                self._seq += 1
                return result
            self._claim(self._epoch + 1)

    def _claim(self, epoch: int) -> None:
        self._epoch = epoch
        self._seq = 0

    def _is_own_duplicate(self, result: AppendResult) -> bool:
        is_older_than_copy = bool(result.next_offset) and result.next_offset <= self._start
        return result.resent and result.producer_seq == self._seq and not is_older_than_copy


class MessageImporter:
    """A writer of a JSON stream's messages that passes markers to a ``MarkerWriter``, and the rest to a producer."""

    def __init__(self, producer: Producer, markers: MarkerWriter) -> None:
        self._producer = producer
        self._markers = markers

    async def append(self, record: bytes) -> None:
        """Append a message after all earlier ones. Waits for the commit only if it is a marker."""
        attempt = find_marker_attempt(record)
        if attempt is None:
            await self._producer.append(record)
        else:
            await self._producer.flush()
            await self._markers.append(record, attempt)

    async def flush(self) -> None:
        """Wait until all messages are committed."""
        await self._producer.flush()
