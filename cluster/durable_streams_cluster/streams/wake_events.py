"""Wake events, which the server appends on behalf of a subscription (PROTOCOL 7.2).

A wake stream is an ordinary stream, and the principal that causes an event need not own it. An event therefore has no
effect on other principals. It is not work for any subscription, so subscriptions cannot wake each other in a loop. It
does not count against the quota of the stream's owner; ``MAX_STREAM_BYTES`` bounds the events instead.
"""

from msgspec.structs import replace

from durable_streams_cluster.streams.metadata import StreamMeta, WakeEventRun

MAX_STREAM_BYTES = 4 * 1024 * 1024
"""The size at which a stream rejects wake events. The leader normally discards old ones long before."""


def is_full(meta: StreamMeta, size: int) -> bool:
    """Return whether the stream has no space for a wake event of ``size`` bytes."""
    prefix = meta.compacted_prefix
    start = meta.head if prefix is None else prefix.upto - prefix.size
    return meta.tail - start + size > MAX_STREAM_BYTES


def extend_run(meta: StreamMeta, size: int) -> StreamMeta:
    """Record that the next ``size`` bytes of the stream are a wake event. The caller advances the tail."""
    run = WakeEventRun(work_tail(meta), meta.tail + size)
    return replace(meta, wake_events=run)


def work_tail(meta: StreamMeta) -> int:
    """Return the byte position after which the stream has only wake events."""
    run = meta.wake_events
    if run is None or run.end < meta.tail:
        return meta.tail
    return max(run.start, meta.head)
