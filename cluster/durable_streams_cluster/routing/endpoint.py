"""One end of a link: batching, fragmentation, flow control and liveness detection on top of a ``Channel``.

A frame is a header and a payload. The header holds the frame's kind, and the number of payload bytes that the sender
has received since its last frame. The payload is empty, a batch of small messages, or a fragment of one large message.

Messages are sent in four classes, so that a large page or append does not delay the others:

* *Urgent* messages, such as heartbeats and the results of writes, ignore the window.
* *Small* messages wait only while twice the window is unacknowledged.
* *Bulk* messages are sent in fragments while the window is open. A small message overtakes them, unless one of them has
  the same ordering key.
* *Huge* messages are bulk messages with a queue of their own. The two queues take turns in sending a fragment, so an
  ordinary page does not wait for a page that holds the largest append.

Under normal load, the messages of one event loop iteration share one frame.
"""

import asyncio
import logging
import struct
from collections import Counter, deque
from collections.abc import Callable, Hashable
from enum import IntEnum
from typing import Any

import msgspec

from durable_streams_cluster.common.errors import UnknownFormat
from durable_streams_cluster.common.formats import is_from_newer_build
from durable_streams_cluster.common.limits import KIB, MAX_COMMAND_BYTES, MIB
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS
from durable_streams_cluster.routing.channel import Channel

log = logging.getLogger(__name__)

TICK_S = 0.25
"""Interval of the timer that sends keepalives. Timeouts count ticks, so a stall of this process does not end a link."""
KEEPALIVE_TICKS = 2
"""An endpoint that has sent nothing for this many ticks sends an acknowledgement."""
FRAME_BYTES = 32 * KIB
"""Size of a fragment, and the size at which a batch is full. The narrowest supported link carries it in 0.5 s."""
MAX_BULK_BYTES = SIZE_CLASS_LIMITS[1]
"""A larger message is huge."""
WINDOW_BYTES = 256 * KIB
"""Bulk messages wait while this many bytes are unacknowledged, and small messages at twice as many."""
MAX_UNACKNOWLEDGED_BYTES = 16 * MIB
"""The link is closed if urgent messages raise the unacknowledged bytes above this limit."""
MAX_BACKLOG_BYTES = MIB
"""``has_capacity`` is false while this many bytes of a class are queued."""
MAX_MESSAGE_BYTES = MAX_COMMAND_BYTES + 4 * MIB
"""Maximum size of a message. It fits the largest command, and a page that holds the largest append."""

_BATCH, _FRAGMENT, _LAST_FRAGMENT, _ACKNOWLEDGEMENT, _HUGE_FRAGMENT, _LAST_HUGE_FRAGMENT = range(1, 7)
_HEADER = struct.Struct("!BI")
_ARRAY_HEADER = struct.Struct("!BH")
_MSGPACK_ARRAY16 = 0xDC


class MessageClass(IntEnum):
    """The class of a message that is not urgent. Each class has its own backlog."""

    SMALL = 0
    BULK = 1
    HUGE = 2


class _FragmentQueue:
    """The messages of one class that are sent in fragments."""

    def __init__(self, fragment_kind: int, last_fragment_kind: int) -> None:
        self._kinds = (fragment_kind, last_fragment_kind)
        self.messages: deque[tuple[bytes, Hashable]] = deque()
        self.keys: Counter[Hashable] = Counter()
        self.backlog_bytes = 0
        """The size of the queued messages, including those that will move here from ``Endpoint._queue``."""
        self._position = 0
        """The bytes of the first message that have been sent."""

    def pop_fragment(self) -> tuple[int, bytes]:
        """Remove the next fragment, and return its frame kind and its payload."""
        message, key = self.messages[0]
        fragment = message[self._position : self._position + FRAME_BYTES]
        self._position += len(fragment)
        is_last = self._position == len(message)
        if is_last:
            self.messages.popleft()
            self._position = 0
            self.backlog_bytes -= len(message)
            self.keys[key] -= 1
            if not self.keys[key]:
                del self.keys[key]
        return self._kinds[is_last], fragment


def call_at_next_tick(callback: Callable[[], None]) -> asyncio.TimerHandle:
    """Schedule a call in about ``TICK_S`` seconds. All links share the instant, so the process wakes only once."""
    loop = asyncio.get_running_loop()
    return loop.call_at((round(loop.time() / TICK_S) + 1) * TICK_S, callback)


class _MessageHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first items of a message that cannot be decoded. The others are skipped."""

    tag: int
    id: object = None


class Endpoint[MessageT]:
    """Base class of both ends of a link. Subclasses handle the messages, and send them already encoded.

    Attributes:
        close_reason: Why the link has closed, or None while it is open.
        silent_ticks: The number of ticks since the last frame arrived.
    """

    def __init__(self, channel: Channel, decoder: msgspec.msgpack.Decoder[Any], timeout_s: float) -> None:
        """Initialize the endpoint. ``decoder`` decodes a list of messages.

        The link closes if the other end sends nothing, or acknowledges none of the queued messages, for ``timeout_s``.
        """
        self._channel = channel
        self._decoder = decoder
        self._has_logged_unknown_format = False
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._timer = call_at_next_tick(self._tick)
        self.close_reason: str | None = None
        self.silent_ticks = 0
        self._blocked_ticks = 0
        self._ticks_since_send = 0
        self._is_flush_scheduled = False
        self._urgent: list[bytes] = []
        self._urgent_bytes = 0
        self._queue: deque[tuple[bytes, Hashable]] = deque()
        """Messages and their ordering keys. A larger message moves to the queue of its class once it is first."""
        self._small_bytes = 0
        self._bulk = _FragmentQueue(_FRAGMENT, _LAST_FRAGMENT)
        self._huge = _FragmentQueue(_HUGE_FRAGMENT, _LAST_HUGE_FRAGMENT)
        self._turns: deque[_FragmentQueue] = deque()
        """The fragment queues that have messages, in the order in which they send."""
        self._unacknowledged_bytes = 0
        self._bytes_to_acknowledge = 0
        self._fragments: dict[bool, list[bytes | memoryview]] = {False: [], True: []}
        """The fragments that have arrived, by whether they belong to a huge message."""

    # -------------------------------------------------------------------------------------------------- subclass hooks

    def on_messages(self, messages: list[MessageT]) -> None:
        """Handle received messages. An exception closes the link."""
        raise NotImplementedError

    def on_unknown_message(self, tag: int, request_id: int, error: UnknownFormat) -> bool:
        """Fail the request to which an undecodable message belongs. Return False if the link must close instead."""
        return False

    def on_tick(self) -> None:
        """Do periodic work, every ``TICK_S`` seconds."""

    def on_flushed(self, backlog_bytes: int) -> None:
        """Handle a possible change in the number of queued bytes."""

    def on_link_closed(self, reason: str) -> None:
        """Release everything that depends on the link. It is called once."""

    # --------------------------------------------------------------------------------------------------------- sending

    def send(self, message: bytes, key: Hashable, *, defer: bool = False) -> None:
        """Queue a message. Those with the same ``key`` arrive in order. The caller bounds the backlog.

        With ``defer``, a small message waits for a full frame, another message, an acknowledgement or ``flush_soon``.
        """
        self._queue.append((message, key))
        if len(message) > FRAME_BYTES:
            self._queue_for_size(len(message)).backlog_bytes += len(message)
        else:
            self._small_bytes += len(message)
            if defer and self._small_bytes < FRAME_BYTES:
                return
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def flush_soon(self) -> None:
        """Send the queued messages in the next iteration of the event loop, as far as the window allows."""
        if (self._queue or self._turns) and not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def send_urgent(self, message: bytes) -> None:
        """Queue a small message that overtakes all but the earlier urgent ones."""
        self._urgent.append(message)
        self._urgent_bytes += len(message)
        if self._urgent_bytes >= FRAME_BYTES:
            self._send_batch(self._urgent)
            self._urgent = []
            self._urgent_bytes = 0
        elif not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    @property
    def small_backlog_bytes(self) -> int:
        """The total size of the queued small messages."""
        return self._small_bytes

    def classify(self, size: int, key: Hashable) -> MessageClass:
        """Return the class of a message, which is at least that of the queued messages with the same ordering key."""
        if size > MAX_BULK_BYTES or key in self._huge.keys:
            return MessageClass.HUGE
        return MessageClass.BULK if size > FRAME_BYTES or key in self._bulk.keys else MessageClass.SMALL

    def has_capacity(self, size: int, key: Hashable) -> bool:
        """Return whether the backlog is short enough to add a message of about ``size`` bytes."""
        if size <= FRAME_BYTES and not self._turns:  # The common case.
            return self._small_bytes < MAX_BACKLOG_BYTES
        if size > MAX_BULK_BYTES and key in self._bulk.keys:
            return False  # The message would have to follow its predecessor into the bulk queue, and block that queue.
        backlogs = (self._small_bytes, self._bulk.backlog_bytes, self._huge.backlog_bytes)
        return backlogs[self.classify(size, key)] < MAX_BACKLOG_BYTES

    def close(self, reason: str) -> None:
        """Send the urgent messages, drop the others, and close the link."""
        if self.close_reason is not None:
            return
        if self._urgent:
            self._send_batch(self._urgent)
        self.close_reason = reason
        self._timer.cancel()
        for buffer in (self._urgent, self._queue, self._turns, self._bulk.messages, self._huge.messages):
            buffer.clear()
        self._fragments.clear()
        self._channel.close()
        self.on_link_closed(reason)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        queue = self._queue
        turns = self._turns
        batch = self._urgent
        size = self._urgent_bytes
        self._urgent = []
        self._urgent_bytes = 0
        while self.close_reason is None:
            while queue and size < FRAME_BYTES and self._unacknowledged_bytes < 2 * WINDOW_BYTES:
                message, key = queue.popleft()
                length = len(message)
                if length > FRAME_BYTES or (turns and self.classify(length, key) is not MessageClass.SMALL):
                    self._move_to_fragment_queue(message, key)
                else:
                    self._small_bytes -= length
                    batch.append(message)
                    size += length
            if batch:
                self._send_batch(batch)
            # If small messages alone keep the window closed, alternate with them, so that bulk messages do not starve.
            if turns and (self._unacknowledged_bytes < WINDOW_BYTES or (batch and queue)):
                self._send_fragment()
            elif not (batch and queue):
                self.on_flushed(self._small_bytes + self._bulk.backlog_bytes + self._huge.backlog_bytes)
                return
            batch = []
            size = 0

    def _send_batch(self, messages: list[bytes]) -> None:
        self._send_frame(_BATCH, _ARRAY_HEADER.pack(_MSGPACK_ARRAY16, len(messages)) + b"".join(messages))

    def _queue_for_size(self, size: int) -> _FragmentQueue:
        return self._huge if size > MAX_BULK_BYTES else self._bulk

    def _move_to_fragment_queue(self, message: bytes, key: Hashable) -> None:
        """Add a message to the queue that holds earlier messages with its key, or else to the queue for its size."""
        size = len(message)
        if size <= FRAME_BYTES:
            self._small_bytes -= size
        else:
            self._queue_for_size(size).backlog_bytes -= size
        target = next((queue for queue in self._turns if key in queue.keys), self._queue_for_size(size))
        if not target.messages:
            self._turns.append(target)
        target.messages.append((message, key))
        target.keys[key] += 1
        target.backlog_bytes += size

    def _send_fragment(self) -> None:
        queue = self._turns.popleft()
        kind, fragment = queue.pop_fragment()
        if queue.messages:
            self._turns.append(queue)
        self._send_frame(kind, fragment)

    def _send_frame(self, kind: int, payload: bytes) -> None:
        header = _HEADER.pack(kind, self._bytes_to_acknowledge)
        self._bytes_to_acknowledge = 0
        self._unacknowledged_bytes += len(payload)
        self._ticks_since_send = 0
        self._channel.send(header + payload)

    # ------------------------------------------------------------------------------------------------------- receiving

    def on_frame(self, frame: bytes) -> None:
        """Handle a frame from the channel."""
        if self.close_reason is not None:
            return
        self.silent_ticks = 0
        try:
            kind, acknowledged_bytes = _HEADER.unpack_from(frame)
            if acknowledged_bytes:
                self._blocked_ticks = 0
                self._unacknowledged_bytes -= acknowledged_bytes
                self.flush_soon()
            if not 0 <= self._unacknowledged_bytes <= MAX_UNACKNOWLEDGED_BYTES:
                self.close(f"protocol error: {self._unacknowledged_bytes} bytes are unacknowledged")
                return
            payload = memoryview(frame)[_HEADER.size :]
            self._bytes_to_acknowledge += len(payload)
            if self._bytes_to_acknowledge >= WINDOW_BYTES // 4:
                self._send_frame(_ACKNOWLEDGEMENT, b"")
            messages = self._decode(payload) if kind == _BATCH else self._reassemble(kind, payload)
        except (ValueError, struct.error, msgspec.DecodeError, RecursionError) as error:
            self.close(f"protocol error: {error}")
            return
        try:
            self.on_messages(messages)
        except Exception as error:  # Closing the link gives every request a result.
            log.exception("failed to handle a link message")
            self.close(f"{type(error).__name__}: {error}")

    def on_closed(self, reason: str) -> None:
        """Handle the end of the channel."""
        self.close(reason)

    def _decode(self, batch: bytes | memoryview) -> list[MessageT]:
        """Return the messages of a batch, after refusing those that have the format of a newer build."""
        messages: list[MessageT] = []
        try:
            messages = self._decoder.decode(batch)
        except msgspec.ValidationError:
            for encoded in msgspec.msgpack.decode(batch, type=list[msgspec.Raw]):
                try:
                    messages += self._decoder.decode(_ARRAY_HEADER.pack(_MSGPACK_ARRAY16, 1) + encoded)
                except msgspec.ValidationError as error:
                    if not is_from_newer_build(error):
                        raise
                    self._refuse(encoded, error)
        return messages

    def _refuse(self, encoded: msgspec.Raw, cause: msgspec.ValidationError) -> None:
        """Fail the request to which a message belongs. Raises ValueError, which closes the link, if there is none."""
        error = UnknownFormat.describe("a message on the link", cause)
        if not self._has_logged_unknown_format:
            self._has_logged_unknown_format = True
            log.warning("refusing link messages from a newer version", extra={"fields": {"error": str(error)}})
        header = msgspec.msgpack.decode(encoded, type=_MessageHeader)
        if not (isinstance(header.id, int) and self.on_unknown_message(header.tag, header.id, error)):
            raise ValueError(str(error))

    def _reassemble(self, kind: int, payload: memoryview) -> list[MessageT]:
        """Return the message that a frame other than a batch completes, if any."""
        if kind == _ACKNOWLEDGEMENT:
            return []
        is_last = kind in (_LAST_FRAGMENT, _LAST_HUGE_FRAGMENT)
        if not is_last and (kind not in (_FRAGMENT, _HUGE_FRAGMENT) or len(payload) != FRAME_BYTES):
            raise ValueError(f"invalid frame of kind {kind}")
        fragments = self._fragments[kind in (_HUGE_FRAGMENT, _LAST_HUGE_FRAGMENT)]
        if len(fragments) * FRAME_BYTES + len(payload) > MAX_MESSAGE_BYTES:
            raise ValueError(f"message is larger than {MAX_MESSAGE_BYTES} bytes")
        fragments.append(payload)
        if not is_last:
            return []
        data = b"".join([_ARRAY_HEADER.pack(_MSGPACK_ARRAY16, 1), *fragments])
        fragments.clear()
        return self._decode(data)

    def _tick(self) -> None:
        self._timer = call_at_next_tick(self._tick)
        self.silent_ticks += 1
        self._blocked_ticks = self._blocked_ticks + 1 if self._queue or self._turns else 0
        if max(self.silent_ticks, self._blocked_ticks) * TICK_S > self._timeout_s:
            self.close(f"no response for {self._timeout_s:g} s")
            return
        self._ticks_since_send += 1
        if self._ticks_since_send >= KEEPALIVE_TICKS:
            self._send_frame(_ACKNOWLEDGEMENT, b"")
        self.on_tick()
