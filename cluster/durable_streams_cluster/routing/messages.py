"""The messages of the link protocol, and their encoding. This module performs no I/O.

The client sends ``Hello`` first, and the server answers with its ``ShardStatus``. The client then numbers its writes
and, separately, its other requests. Responses carry those numbers and may arrive in any order. Each write
and request records the ``current_principal`` of its creator, so that the server can apply shares and turns.

Tags and field order are the wire format (``common.formats``). The ID is the first field of every request and response,
so that a build can fail a single request whose message it cannot decode.
"""

from typing import Any, get_args

import msgspec

from durable_streams_cluster.api.interface import (
    BytePosition,
    Listing,
    ListingChanges,
    OffsetSentinel,
    Page,
    ReadRejected,
    ReadStart,
    Since,
    StreamInfo,
    Tail,
)
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import (
    ClusterError,
    DataLoss,
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    ShuttingDown,
    StorageFull,
    Unauthenticated,
    Unavailable,
    UnknownFormat,
    UpgradeIncomplete,
)
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.formats import EncodedStruct, encode_msgpack, is_from_newer_build
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import CloseSession, WriteCommand
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Outcome, SessionEnded

STREAM_WINDOW_BYTES = MIB
"""The flow control window of a streaming call: the cost of unconsumed items at which the server pauses it."""
ITEM_OVERHEAD_BYTES = 128
"""The cost of an item of a streaming call, in addition to its size."""
ANY_SHARD = -1
"""The shard number of a gateway's control link, which any node serves. That link carries only calls."""


class _Message(EncodedStruct, frozen=True, array_like=True, gc=False):
    """Base class that sets the encoding options."""


# ---------------------------------------------------------------------------------------------------- client to server


class Hello(_Message, frozen=True, tag=1):
    """The first message. It names the shard whose status the client needs."""

    shard: int


class Write(_Message, frozen=True, tag=2):
    """A command to submit. The response is an ``AppendedReply`` or a ``WriteReply``."""

    id: int
    command: WriteCommand
    traceparent: str = ""
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class Read(_Message, frozen=True, tag=3):
    """A linearizable read of one page. Exactly one of ``at``, ``tail``, ``since`` and ``byte`` is set."""

    id: int
    path: str
    max_bytes: int | None
    limit: int | None
    at: Offset | OffsetSentinel | None = None
    tail: Tail | None = None
    since: Since | None = None
    byte: BytePosition | None = None
    principal: str | None = msgspec.field(default_factory=current_principal.get)

    @classmethod
    def create(cls, request_id: int, path: str, start: ReadStart, max_bytes: int | None, limit: int | None) -> Read:
        """Return the request for a read from ``start``."""
        if isinstance(start, Tail):
            return cls(request_id, path, max_bytes, limit, tail=start)
        if isinstance(start, Since):
            return cls(request_id, path, max_bytes, limit, since=start)
        if isinstance(start, BytePosition):
            return cls(request_id, path, max_bytes, limit, byte=start)
        return cls(request_id, path, max_bytes, limit, at=start)

    @property
    def start(self) -> ReadStart:
        """The position at which the read starts."""
        return self.at or self.tail or self.since or self.byte or OffsetSentinel.START


class Head(_Message, frozen=True, tag=4):
    """A request for a stream's metadata."""

    id: int
    path: str
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class ListStreams(_Message, frozen=True, tag=5):
    """A request for one page of a listing."""

    id: int
    prefix: str
    after: str
    limit: int
    forks_of: str = ""
    descending: bool = False
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class Follow(_Message, frozen=True, tag=6):
    """A live read from ``at``, or from the tail if that is None. ``FollowPage`` messages precede the ``Reply``."""

    id: int
    path: str
    at: Offset | None
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class Call(_Message, frozen=True, tag=7):
    """A call of a ``Method``. If it is a streaming call, ``Item`` messages precede the ``Reply``."""

    id: int
    method: str
    body: bytes
    is_streaming: bool
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class Credit(_Message, frozen=True, tag=8):
    """A report that the caller has consumed items of a streaming call that cost ``cost_bytes``."""

    id: int
    cost_bytes: int


class Cancel(_Message, frozen=True, tag=9):
    """The cancellation of a request other than a write."""

    id: int


class ReadLastStreamId(_Message, frozen=True, tag=10):
    """A linearizable read of the highest stream ID of the shard that owns ``path``."""

    id: int
    path: str
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class WaitForChanges(_Message, frozen=True, tag=11):
    """A poll for the streams that change under a prefix; see ``PrefixShard``."""

    id: int
    prefix: str
    after: int | None
    principal: str | None = msgspec.field(default_factory=current_principal.get)


class ResolveWrites(_Message, frozen=True, tag=12):
    """A request to close the client's session. The result is that of ``ShardService.close_session``."""

    id: int
    command: CloseSession
    principal: None = None


Request = Read | Head | ListStreams | Follow | Call | ReadLastStreamId | WaitForChanges | ResolveWrites
ClientMessage = Hello | Write | Request | Credit | Cancel

# ---------------------------------------------------------------------------------------------------- server to client


class ShardStatus(_Message, frozen=True, tag=32):
    """A member's view of its shard. The server sends it again whenever it changes."""

    is_leader: bool
    leader: str
    """The leader's address, for the dialer of the link's carrier. Empty if the address is unknown."""
    last_stream_id: int
    is_available: bool = True
    """Whether the member knows a leader and serves requests."""
    term: int = 0
    """The member's Raft term. Of two statuses, the one with the higher term is newer."""
    applied_index: int = 0
    """The index of the last log entry that the member has applied."""


class AppendedReply(_Message, frozen=True, tag=39):
    """The result of a successful append. Unlike a ``WriteReply``, it is decoded together with its batch."""

    id: int
    outcome: Appended


class WriteReply(_Message, frozen=True, tag=33):
    """Any other result of a write; see ``encode_result``."""

    id: int
    kind: str
    body: bytes


class Reply(_Message, frozen=True, tag=34):
    """The result of any other request, which ends it; see ``encode_result``."""

    id: int
    kind: str
    body: bytes


class FollowPage(_Message, frozen=True, tag=35):
    """The next page of a live read."""

    id: int
    page: Page


class Item(_Message, frozen=True, tag=36):
    """The next response of a streaming call."""

    id: int
    body: bytes


class Draining(_Message, frozen=True, tag=37):
    """A request that the client move to another link. The server still answers the writes and calls in flight."""


class WritesEnded(_Message, frozen=True, tag=38):
    """A promise that every write without a reply so far was not submitted and never will be, so it may be resent."""


ServerMessage = ShardStatus | WriteReply | AppendedReply | Reply | FollowPage | Item | Draining | WritesEnded


def has_tag(message_type: type[_Message], tag: int) -> bool:
    """Return whether ``tag`` identifies ``message_type``."""
    return message_type.__struct_config__.tag == tag


# ------------------------------------------------------------------------------------------------------------- results


class _Failure(_Message, frozen=True):
    """An exception, as its class name and the arguments of its constructor."""

    name: str
    arguments: tuple[str | int, ...]


encode = encode_msgpack

_READ_RESULT_TYPES = (*get_args(ReadRejected), Page, StreamInfo, Listing, ListingChanges, int)
_RESULT_TYPES = (*get_args(Outcome), SessionEnded, *_READ_RESULT_TYPES, Session, bytes, type(None), _Failure)
_RESULT_DECODERS = {kind.__name__: msgspec.msgpack.Decoder(kind).decode for kind in _RESULT_TYPES}
_ERROR_TYPES: dict[str, Any] = {
    kind.__name__: kind
    for kind in (
        BadRequest,
        DataLoss,
        Forbidden,
        OutcomeUnknown,
        OverQuota,
        ShuttingDown,
        StorageFull,
        Unavailable,
    )
}


def encode_result(result: object) -> tuple[str, bytes]:
    """Return the type name and the encoding of an outcome, a read result, a call's response or an exception.

    An exception must be a ``ClusterError`` or a ``BadRequest``. It arrives as its closest base class in ``common``.
    """
    if isinstance(result, ClusterError | BadRequest):
        result = _to_failure(result)
    elif type(result) is Page and result.encoded:
        result = msgspec.structs.replace(result, encoded={})
    return type(result).__name__, encode(result)


def encode_reply(request_id: int, result: object) -> bytes:
    """Return the encoded ``Reply`` that ends a request with ``result``."""
    return encode(Reply(request_id, *encode_result(result)))


def decode_result(kind: str, body: bytes) -> Any:
    """Return the value or the exception that ``encode_result`` encoded.

    Raises:
        UnknownFormat: The result has the format of a newer build.
        msgspec.DecodeError: The encoding is invalid.
    """
    if kind not in _RESULT_DECODERS:
        raise UnknownFormat.describe("the node's response", f"unknown class {kind!r}")
    try:
        result = _RESULT_DECODERS[kind](body)
    except msgspec.ValidationError as error:
        if is_from_newer_build(error):
            raise UnknownFormat.describe("the node's response", error) from error
        raise
    if type(result) is not _Failure:
        return result
    if result.name == Unauthenticated.__name__:
        return Unauthenticated(str(result.arguments[0]), has_credentials=bool(result.arguments[1]))
    if result.name == Overloaded.__name__:
        limit_name, problem, retry_after_s = result.arguments
        # A newer build may name a limit that this one does not know.
        limit = Limit.__members__.get(str(limit_name), Limit.LINK_REQUESTS)
        return Overloaded(limit, str(problem), int(retry_after_s))
    if result.name == Unavailable.__name__ and result.arguments[1:] == (UpgradeIncomplete.__name__,):
        return UpgradeIncomplete(result.arguments[0])
    if result.name not in _ERROR_TYPES:
        raise UnknownFormat.describe("the node's response", f"unknown error {result.name!r}")
    return _ERROR_TYPES[result.name](*result.arguments)


def _to_failure(error: ClusterError | BadRequest) -> _Failure:
    default = OutcomeUnknown if isinstance(error, ClusterError) and error.maybe_applied else Unavailable
    name = next((kind for kind in type(error).__mro__ if kind in _ERROR_TYPES.values()), default).__name__
    match error:
        case BadRequest():
            return _Failure(name, (error.field, error.rule, error.code))
        case Overloaded():
            return _Failure(Overloaded.__name__, (error.limit.name, error.problem, error.retry_after_s))
        case StorageFull():
            return _Failure(name, (str(error), error.retry_after_s))
        case Forbidden():
            return _Failure(name, (str(error), error.required_scope))
        case Unauthenticated():
            return _Failure(Unauthenticated.__name__, (str(error), int(error.has_credentials)))
        case UpgradeIncomplete():
            # The receiver may be an older build, which would turn an unknown name into an unknown outcome.
            return _Failure(name, (str(error), UpgradeIncomplete.__name__))
        case _:
            return _Failure(name, (str(error),))
