"""The interfaces through which the state machine and the readers read the store.

A stream's *own* records are those stored under its ID. They exclude the records that a fork inherits from its source
and those of a compacted prefix (see ``compaction``).
"""

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.group_state import ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import StoredRecord, TimedRecord
from durable_streams_cluster.streams.usage import OwnerUsage
from durable_streams_cluster.streams.user_metadata import EMPTY, UserMetadata


class MetaView(Protocol):
    """Read access to the metadata of a group's streams."""

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return a stream's metadata."""
        ...


class StreamView(MetaView, Protocol):
    """Read access to a group's streams, including the effects of all earlier commands."""

    def slot_of(self, path: str) -> int:
        """Return the hash slot of ``path``."""
        ...

    def group_state(self) -> GroupState:
        """Return the group's counters."""
        ...

    def find(self, path: str) -> StreamRef | None:
        """Return the stream at ``path``, even if it is soft-deleted."""
        ...

    def user_metadata(self, ref: StreamRef) -> UserMetadata | None:
        """Return a stream's stored user metadata. See also ``current_user_metadata``."""
        ...

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """Return a producer's state in a stream."""
        ...

    def final_message(self, ref: StreamRef, producer_id: str) -> bytes:
        """Return the final message of the lease with this ``Lease.producer_id``. It is empty if there is none."""
        ...

    def intent(self, path: str) -> ForkIntent | None:
        """Return the intent that reserves ``path``."""
        ...

    def intent_request(self, ref: StreamRef) -> Create:
        """Return the command that stored an existing intent."""
        ...

    def pin(self, source_slot: int, fork_id: int) -> ForkPin | None:
        """Return the pin of a fork on another shard."""
        ...

    def pinned_upto(self, ref: StreamRef, without_fork_id: int) -> int:
        """Return the highest ``ForkParent.pinned_upto`` of a stream's other forks, or 0."""
        ...

    def usage(self, owner: str) -> OwnerUsage:
        """Return the storage usage of an owner."""
        ...

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[StoredRecord]:
        """Iterate over the stream's own records that end after byte ``position``, in order.

        Unless ``whole`` is set, the first record is cut to start no earlier than ``position``, and packed records are
        merged.
        """
        ...

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """Return whether one of the stream's own appends ends exactly at byte ``position``."""
        ...

    def bucket_state(self) -> BucketState:
        """Return the group's use of the bucket."""
        ...

    def object_row(self, number: int) -> ObjectRow | None:
        """Return the row of an object in the bucket."""
        ...

    def extent_at(self, ref: StreamRef, position: int) -> ColdExtent:
        """Return the extent that holds the byte at ``position``, which must be in the bucket and not deleted."""
        ...


def current_user_metadata(view: StreamView, ref: StreamRef, meta: StreamMeta) -> UserMetadata:
    """Return a stream's user metadata, which is the empty object if none is stored."""
    stored = view.user_metadata(ref) if meta.user_metadata_bytes else None
    return stored or UserMetadata.initial(EMPTY, meta.created_wall_ms)


class RetentionView(MetaView, Protocol):
    """A view of the committed streams, with the additional lookups that retention needs."""

    def last_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end position of the stream's own appends that is at or before byte ``position``."""
        ...

    def end_and_time(self, ref: StreamRef, position: int) -> tuple[int, int] | None:
        """Return the end and cluster time (ms) of the stream's first own append that ends after byte ``position``."""
        ...


class RecordTime(NamedTuple):
    """The end position and size of a record in bytes, and its wall time in Unix milliseconds."""

    end: int
    size: int
    wall_ms: int


class SeekView(StreamView, Protocol):
    """A view of the committed streams, with the additional lookups that ``seek`` needs."""

    def records_before(self, ref: StreamRef, position: int) -> Iterator[StoredRecord]:
        """Iterate backwards over the stream's own records, from the first that ends at or after byte ``position``.

        If there is no such record, start at the last one.
        """
        ...

    def record_time_after(self, ref: StreamRef, position: int, unix_ms: int | None = None) -> RecordTime | None:
        """Return the range and wall time of the stream's first own record that ends after byte ``position``.

        If only the comparison with ``unix_ms`` matters, the result may cover several records for which it is the same.
        """
        ...


class PackingView(Protocol):
    """The view of the committed streams that ``packing`` needs."""

    def timed_records(self, ref: StreamRef, position: int) -> Iterator[TimedRecord]:
        """Iterate over the stream's own records that end after byte ``position``, uncut and with their times."""
        ...
