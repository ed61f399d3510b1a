"""The replicated description of the data in the bucket (docs/design/cold-tier.md).

An *object* in the bucket holds the encrypted blocks of many streams. A *cold extent* maps a byte range of one stream to
one of those blocks. Field order is the stored format: add fields only at the end and with a default.
"""

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.metadata import StreamRef


class BlockId(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The stream of a block, and the byte positions between which the block holds that stream's data."""

    ref: StreamRef
    start: int
    end: int


class ColdExtent(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The location and the key of the block that holds a stream's data from byte position ``start`` to ``end``.

    The times and ``ends_with_cr`` describe the whole block. They let retention and reads of newer data proceed without
    a download.
    """

    start: int
    end: int
    block: BlockId
    object_number: int
    object_offset: int
    size: int
    """The size of the encrypted block in the object, in bytes."""
    key: bytes
    """The block's own encryption key. It is stored nowhere else, so deleting the extent erases the block."""
    last_cluster_ms: int
    first_wall_ms: int
    last_wall_ms: int
    ends_with_cr: bool

    @property
    def is_cut(self) -> bool:
        """Whether a part of the block was deleted, so that the key can still decrypt deleted bytes."""
        return (self.start, self.end) != (self.block.start, self.block.end)


class ObjectRow(EncodedStruct, frozen=True, array_like=True):
    """The record of one object. It is stored before the upload, so a cluster knows every object that it wrote."""

    number: int
    prefix: str
    name: str
    size: int
    is_used: bool = False
    """Whether an extent has ever referred to the object, which implies that its upload was verified."""
    retired_ms: int | None = None
    """The cluster time at which the object was found to hold no live block."""
    sha256: bytes = b""
    """The digest of the content, with which backups and restores check an object without decrypting it."""
    is_lost: bool = False
    """Whether the object is live, but was found to be missing or damaged. The sweep then moves its intact blocks."""
    keep_until_ms: int = 0
    """``BucketState.keep_until_ms`` at the time of the retirement."""

    @property
    def path(self) -> str:
        """The object's path, relative to the bucket URL."""
        return f"{self.prefix}/{self.name}"

    @property
    def is_live(self) -> bool:
        """Whether extents may refer to the object."""
        return self.is_used and self.retired_ms is None


class PrefixClaim(EncodedStruct, frozen=True, array_like=True):
    """A Raft group's claim to the prefix under which it writes and deletes objects (see ``cold_tier.ownership``)."""

    prefix: str = ""
    url: str = ""
    cluster: str = ""
    locations: tuple[str, ...] = ()
    """The locations of the members at the last update of the claim. Empty if they are unknown, as after a restore."""


class BucketState(EncodedStruct, frozen=True, array_like=True):
    """A Raft group's use of the bucket."""

    claim: PrefixClaim = PrefixClaim()
    last_object: int = 0
    """The number of the newest object, which is the only one that can gain references."""
    live_objects: int = 0
    live_bytes: int = 0
    inherited_objects: int = 0
    """The number of live objects under other prefixes than the claimed one."""
    swept_wall_ms: int = 0
    """The start time of the last complete sweep."""
    rewritten_purge: int = 0
    """The number of the last purge for which all cut blocks have been rewritten."""
    old_prefixes: tuple[str, ...] = ()
    """The prefixes from which the group has inherited objects when it last changed its prefix."""
    lost_objects: int = 0
    """The number of live objects that are marked as lost."""
    deletion_delay_ms: int = 0
    """The deletion delay of the leader that added the last heartbeat."""
    keep_until_ms: int = 0
    """The cluster time by which the next heartbeat is certain to exist, even if this state belongs to a copy."""
    rewritten_wall_ms: int = 0
    """All blocks that were cut before this time have been rewritten."""
