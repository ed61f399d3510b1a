"""The interface through which the blocking API passes encoded records to a producer."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from durable_streams_client.streams.unflushed import RecordFuture


class RecordSink(NamedTuple):
    """The operations on a producer's buffer. A cost is the size of a record plus its overhead, in bytes.

    Attributes:
        has_space: Returns whether the producer is running and has buffer space for a cost. Any thread may call it.
        wait_for_space: Waits for buffer space for a cost, and returns whether there was a wait. If there was none, it
            raises ``DurableStreamError`` if the producer has stopped.
        add: Adds a record, or a whole batch if the second argument is true. It reports any error through the future.
    """

    has_space: Callable[[int], bool]
    wait_for_space: Callable[[int], Awaitable[bool]]
    add: Callable[[bytes, bool], RecordFuture]
