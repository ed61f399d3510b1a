"""User metadata: a small JSON object that an application attaches to a stream, such as a title.

It is stored under its own key, because ``StreamMeta`` is rewritten on every append. ``StreamMeta`` holds only its size,
which counts against the owner's quota. A stream that never had user metadata or a job marker has no such key.
A fork inherits no user metadata, but may inherit the job marker.

The server interprets one key, ``compact-state`` (docs/guides/state.md#compact-one-stream).
"""

from hashlib import blake2b
from json import loads

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.metadata import StreamRef

EMPTY = "{}"
COMPACT_STATE = "compact-state"


class JobMarker(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The stored copy of a job's last marker (see ``jobs``). Field order is the stored format."""

    attempt: int
    status: str
    reason: str | None
    start: int
    """The byte position of the last ``running`` marker, or of the first marker if no attempt has started."""


class UserMetadata(EncodedStruct, frozen=True, array_like=True, gc=False):
    """A stream's user metadata. Field order is the stored format: add fields only at the end and with a default."""

    json: str
    """The object as compact ASCII text."""
    revision: int
    """The number of replacements so far."""
    set_wall_ms: int
    """The Unix time (ms) of the last replacement, or of the stream's creation."""
    initial_digest: bytes
    """The digest of the object that the stream was created with."""
    job_marker: JobMarker | None = None
    """The job's last marker, which affects neither the application's object nor its version."""

    @classmethod
    def initial(cls, json: str, created_wall_ms: int) -> UserMetadata:
        """Return the user metadata of a new stream."""
        return cls(json, 0, created_wall_ms, _digest(json))

    def replaced_by(self, json: str, wall_ms: int) -> UserMetadata:
        """Return the next revision."""
        return UserMetadata(json, self.revision + 1, wall_ms, self.initial_digest, self.job_marker)

    def version(self, ref: StreamRef) -> str:
        """Return the opaque value that the precondition of a replacement is compared with.

        It contains the stream ID, so a recreated stream never has a version of its predecessor. A restored stream can
        reuse revisions; the time keeps its versions distinct.
        """
        return f"{ref.id:x}-{self.revision:x}-{self.set_wall_ms:x}"

    def matches_repeated_put(self, json: str) -> bool:
        """Return whether a repeated PUT with this object matches the stream.

        The initial object keeps matching, so that a client can repeat its original request after a replacement.
        """
        return json == self.json or _digest(json) == self.initial_digest


def parse_compaction_request(json: str) -> offsets.Offset | None:
    """Return None unless the metadata enables state compaction, and otherwise the offset to compact up to at once.

    The value ``true`` enables compaction without such a request, so its offset is ``START``.
    """
    if COMPACT_STATE not in json:
        return None
    try:
        value = loads(json)[COMPACT_STATE]
        return offsets.START if value is True else offsets.parse(value)
    except ValueError, TypeError, KeyError, RecursionError:  # Authorization passes text that is not validated yet.
        return None


def _digest(json: str) -> bytes:
    return blake2b(json.encode(), digest_size=16).digest()
