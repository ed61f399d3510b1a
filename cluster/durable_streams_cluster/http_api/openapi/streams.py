"""The description of the operations on streams, and the parameters and errors that features reuse."""

from collections.abc import Mapping, Sequence

from durable_streams_cluster.api.validation import (
    DEFAULT_LIST_LIMIT,
    MAX_LIST_LIMIT,
    MAX_READ_COUNT,
    MAX_TAIL_BYTES,
    STREAM_ID_PATTERN,
)
from durable_streams_cluster.common.limits import (
    MAX_FINAL_MESSAGE_BYTES,
    MAX_LEASE_MS,
    MAX_METADATA_BYTES,
    MAX_SAFE_INTEGER,
    MAX_TTL_S,
    MIN_LEASE_MS,
)
from durable_streams_cluster.http_api.codings import CODINGS
from durable_streams_cluster.http_api.openapi.model import (
    BOOLEAN,
    BYTES,
    STRING,
    TIME,
    Content,
    Error,
    Header,
    Operation,
    Query,
    Section,
    Segment,
    Success,
    array,
    explain,
    integer,
    matching,
    nullable,
    one_of,
    record,
)

OFFSET_PATTERN = "[0-9]{16}_[0-9]{16}"
OFFSET = matching(OFFSET_PATTERN)
POSITION = matching(f"-1|now|{OFFSET_PATTERN}")
_CHARACTER = r"[^/\x00-\x1f\x7f]"
PATH = matching(f"{_CHARACTER}+(/{_CHARACTER}+)*")
COUNTER = integer(0, MAX_SAFE_INTEGER)
STREAM_ID = matching(STREAM_ID_PATTERN)
_NOT_EMPTY = {**STRING, "minLength": 1}
TRUE = one_of("true")

# ----------------------------------------------------------------------------------------------------- response headers

NEXT_OFFSET = Header("Stream-Next-Offset", "The offset just after the data that was written or read.", OFFSET)
TAIL_OFFSET = Header("Stream-Next-Offset", "The offset of the tail.", OFFSET)
FIRST_OFFSET = Header("Stream-First-Offset", "The earliest retained offset, if the stream was trimmed.", OFFSET)
CLOSED = Header("Stream-Closed", "The stream is closed. In a read, the page also reaches its end.", TRUE)
LOCATION = Header("Location", "The URL of the stream.")
CACHE_CONTROL = Header("Cache-Control", "Whether and for how long a cache may reuse the response.")
VARY = Header("Vary", "The request headers that the response depends on.")
EXPIRY = (
    Header("Stream-TTL", "The stream expires after this many seconds without use.", integer(0, MAX_TTL_S)),
    Header("Stream-Expires-At", "The stream expires at this time.", TIME),
)
INFO_HEADERS = (TAIL_OFFSET, FIRST_OFFSET, CLOSED, *EXPIRY)
RESPONSE_CODING = Header("Content-Encoding", "The compression of the body.", one_of(*CODINGS))
_PAGE_HEADERS = (
    NEXT_OFFSET,
    Header("Stream-Up-To-Date", "The read reached the tail.", TRUE),
    CLOSED,
    Header("Stream-Cursor", "The `cursor` parameter for the next long-poll read."),
    Header("Stream-SSE-Data-Encoding", "The SSE data is base64: the stream is not text or JSON.", one_of("base64")),
    Header("ETag", "The validator of the page, for `If-None-Match`."),
    CACHE_CONTROL,
    VARY,
    RESPONSE_CODING,
)
_METADATA_VERSION = Header("Stream-Metadata-Version", "The opaque version of the user metadata, for `If-Match`.")
_SECONDS = matching(r"[1-9][0-9]{0,3}(\.[0-9]{1,3})?")
_LEASE_DURATION = Header("Stream-Lease-Duration", "The duration of the writer lease, in seconds.", _SECONDS)
EXTENDED_READ_HEADERS = (
    Header("Stream-Start-Offset", "Where the page begins. Only reads with `tail`, `since` or `limit` have it.", OFFSET),
    Header("Stream-At-Start", "A `tail` or `since` read begins at the earliest retained data.", TRUE),
)
_EPOCH = Header("Producer-Epoch", "The producer's current epoch.", COUNTER)
_TAIL_ETAG = Header("ETag", "After a conditional append, the tail offset in quotes, for the next `If-Match`.")
_APPEND_HEADERS = (
    NEXT_OFFSET,
    CLOSED,
    _EPOCH,
    Header("Producer-Seq", "The producer's highest accepted sequence number.", COUNTER),
    _TAIL_ETAG,
)
_SEQS = (
    Header("Producer-Expected-Seq", "The sequence number that the producer must send next.", COUNTER),
    Header("Producer-Received-Seq", "The sequence number of the rejected request.", COUNTER),
)
_RETRY_AFTER = Header("Retry-After", "The number of seconds to wait before a retry.", integer())
_CHALLENGE = Header("WWW-Authenticate", "The bearer challenge. After a 403, it names the missing scope.")

# --------------------------------------------------------------------------------------------------------------- errors

OVERLOADED = Error(429, "overloaded", [_RETRY_AFTER])
UNAVAILABLE = Error(503, "unavailable", [_RETRY_AFTER])
UPGRADE_INCOMPLETE = Error(503, "upgrade_incomplete", [_RETRY_AFTER])
API_ERRORS = (
    Error(400, "bad_request"),
    Error(401, "unauthenticated", [_CHALLENGE]),
    Error(403, "forbidden", [_CHALLENGE]),
    OVERLOADED,
    UNAVAILABLE,
)
"""The errors of every authenticated operation."""
BODY_ERRORS = (
    Error(408, "body_timeout"),
    Error(413, "too_large"),
    Error(415, "encoded", [Header("Accept-Encoding", "The supported codings of a request body.")]),
)
"""The errors of every operation that reads a request body."""
WRITE_ERRORS = (Error(504, "outcome_unknown"), Error(507, "storage_full", [_RETRY_AFTER]))
"""The errors of every operation that changes stored data."""
ALLOW = Header("Allow", "The supported methods.")
ROUTE_ERRORS = (Error(404, "not_found"), Error(405, "method_not_allowed", [ALLOW]))
"""The errors for an unknown path or method."""
_PATH_ERRORS = (*API_ERRORS, *ROUTE_ERRORS, Error(414, "path_too_long"))
LOOKUP_ERRORS = (*_PATH_ERRORS, Error(410, "deleted"))
"""The errors of every operation on an existing stream."""
NOT_ACCEPTABLE = Error(406, "not_acceptable")
OFFSET_GONE = Error(410, "offset_gone", [FIRST_OFFSET])
DATA_LOSS = Error(424, "data_loss")
QUOTA_EXCEEDED = Error(413, "quota_exceeded")
FORBIDDEN_PRODUCER = Error(401, "forbidden", [_CHALLENGE])
"""The error for an append with producer headers whose principal lacks the scope."""

# ------------------------------------------------------------------------------------------------------------- requests

_PATH = Segment(
    "path",
    "The stream's path, such as `chats/1`. A slash may be sent as it is or as `%2F`.",
    {**PATH, "examples": ["hello"]},
)
_CLOSE = Header("Stream-Closed", "`true` closes the stream, atomically with the write. Other values are ignored.")
_IF_ABSENT = Header("If-None-Match", "Respond with 412 and change nothing if the stream exists.", one_of("*"))
_EXISTS = Error(412, "stream_exists")
_METADATA_RULE = f"a JSON object of up to {MAX_METADATA_BYTES:,} bytes."
_LEASE_RULE = f"in seconds, from {MIN_LEASE_MS // 1000} to {MAX_LEASE_MS // 1000:,}."
_FINAL_MESSAGE = Header(
    "Stream-Lease-Final-Message",
    "The data that the lease's expiry appends, in the format of an append. A value between colons is base64.",
)
_BODY: Content = {"application/json": {}, "text/plain": STRING, "*/*": BYTES}
SET_EXPIRY = (
    Header("Stream-TTL", "Expire the stream after this many seconds without a read or an append.", EXPIRY[0].schema),
    Header("Stream-Expires-At", "Expire the stream at this RFC 3339 time. It excludes `Stream-TTL`.", TIME),
)
READ_FROM = Query(
    "offset",
    "Where to start: `-1` for the earliest retained data, `now` for the tail, or a value of `Stream-Next-Offset`. "
    "The default is `-1`. A live read needs this parameter, `tail` or `since`.",
    POSITION,
)
LIVE = Query(
    "live",
    "`long-poll` waits for data and then returns one page. `sse` follows the stream as server-sent events. "
    "`false` is the default, a catch-up read.",
    one_of("long-poll", "sse", "false"),
)
BODY_CODING = Header("Content-Encoding", "`gzip` if the body is compressed. The server decompresses it.")
ACCEPT_ENCODING = Header("Accept-Encoding", "Allow `gzip` or `zstd` for the response. Live reads are not compressed.")
_USER = Header(
    "Stream-User",
    "The end user of a backend's read, in at most 64 bytes. Each user has separate limits. It requires the `delegate` "
    "scope, and is ignored otherwise.",
)
EXTENDED_READ_OPTIONS = (
    Query(
        "tail",
        "Start this many JSON messages before the end, or appends in other streams. An append is never split. "
        "An `offset` other than `-1` overrides it.",
        integer(0, MAX_READ_COUNT),
    ),
    Query(
        "tail_bytes",
        "With `tail`, reach back at most this many bytes. It excludes `live`.",
        integer(1, MAX_TAIL_BYTES),
    ),
    Query("before", "With `tail`, end the page at this offset, to page backwards. It excludes `live`.", OFFSET),
    Query(
        "since",
        "Start at the first append that was committed at or after this RFC 3339 time. It excludes `tail`. "
        "An `offset` other than `-1` overrides it.",
        TIME,
    ),
    Query("limit", "End each page after this many messages, counted like `tail`.", integer(1, MAX_READ_COUNT)),
)
"""The parameters that select a part of a stream. Yjs documents do not support them."""
READ_OPTIONS = (
    ACCEPT_ENCODING,
    Query("paged", "`true` makes a catch-up read return only one page of about 1 MiB.", one_of("true", "false")),
    Query("cursor", "The last `Stream-Cursor`. It keeps a cache from answering a live read with an old response."),
    Header("If-None-Match", "The `ETag` of a cached page."),
    Header("Last-Event-ID", "With `live=sse`, the `id` of the last event received. It overrides the start position."),
    Query("lastEventId", "The same as `Last-Event-ID`, which takes precedence. Polyfills of `EventSource` send it."),
    Query("data_encoding", "With `live=sse`, encode text like binary data, which keeps its bytes.", one_of("base64")),
)
"""The parameters of every read, except for ``offset`` and ``live``."""
_EVENTS: Content = {
    "text/event-stream": explain(
        record({}, event=one_of("data", "control"), data=STRING, id=STRING),
        "One event. Each page is a `data` event and a `control` event, whose data is a JSON object with "
        "`streamNextOffset` and, where they apply, `streamCursor`, `upToDate`, `streamClosed`, `streamStartOffset` and "
        "`atStart`.",
    )
}


def describe_page(description: str, extra_headers: Sequence[Header], content: Content) -> dict[int, Success]:
    """Return the successful responses of a read, given the description and the content of a page."""
    headers = [*_PAGE_HEADERS, *extra_headers]
    return {
        200: Success(description, headers, {**content, **_EVENTS}),
        204: Success("A long-poll read ended without data, or `Last-Event-ID` is that of the closing event.", headers),
        304: Success("The page matches `If-None-Match`.", headers),
    }


# ----------------------------------------------------------------------------------------------------------- operations

_CREATE = Operation(
    name="createStream",
    request="PUT /v1/stream/{path}",
    routes=["stream.create"],
    summary="Create or fork a stream",
    description="`Content-Type` becomes the stream's content type; `application/json` makes it a stream of JSON "
    "messages. The body is the initial content.",
    scopes="`create`, or `read` or `append` if the stream exists; for a fork, also `read` on the source",
    parameters=[
        _PATH,
        *SET_EXPIRY,
        _CLOSE,
        Header("Stream-Metadata", f"The user metadata: {_METADATA_RULE}"),
        Header("Stream-Lease-Duration", f"Give the stream a writer lease of this duration {_LEASE_RULE}", _SECONDS),
        _FINAL_MESSAGE,
        Header("Stream-Forked-From", "Fork the stream at this URL path, such as `/v1/stream/source`."),
        Header("Stream-Fork-Offset", "The fork point. The default is the source's tail.", POSITION),
        Header(
            "Stream-Fork-Sub-Offset",
            "Move the fork point forward by this many JSON messages, or bytes in other streams.",
            COUNTER,
        ),
        _IF_ABSENT,
        BODY_CODING,
    ],
    body=_BODY,
    responses={
        200: Success("An identical stream exists.", [LOCATION, TAIL_OFFSET, CLOSED, *EXPIRY]),
        201: Success("The stream was created.", [LOCATION, TAIL_OFFSET, CLOSED, *EXPIRY]),
    },
    errors=[
        *_PATH_ERRORS,
        *BODY_ERRORS,
        *WRITE_ERRORS,
        QUOTA_EXCEEDED,
        Error(400, "invalid_json"),
        DATA_LOSS,
        Error(404, "source_not_found"),
        Error(409, "config_mismatch"),
        Error(409, "content_type_mismatch"),
        Error(409, "deleted"),
        Error(409, "source_deleted"),
        _EXISTS,
        Error(413, "stream_full"),
    ],
)
_APPEND = Operation(
    name="appendToStream",
    request="POST /v1/stream/{path}",
    routes=["stream.append"],
    summary="Append to a stream, close it, or both",
    description="`Content-Type` must be that of the stream. In a JSON stream, each element of a top-level array "
    "becomes one message. The body may be empty only if the request closes the stream or releases a lease.",
    scopes="`append`",
    parameters=[
        _PATH,
        _CLOSE,
        Header("Stream-Seq", "A writer sequence. It must be bytewise greater than the last one.", _NOT_EMPTY),
        Header("Producer-Id", "Makes the append idempotent. Send all three producer headers.", _NOT_EMPTY),
        Header("Producer-Epoch", "The producer's epoch. A higher one fences all lower ones.", COUNTER),
        Header("Producer-Seq", "The number of this request in its epoch, starting at 0.", COUNTER),
        Header("Stream-Lease", "Release the producer's lease atomically with this request.", one_of("release")),
        Header("Stream-Expected-Id", "Append only if this is the stream's `Stream-Id`.", STREAM_ID),
        Header("Stream-Expected-Offset", "Append only if this offset is still the tail, or respond with 409.", OFFSET),
        Header(
            "If-Match",
            "An alternative to `Stream-Expected-Offset` that responds with 412.",
            matching(f'\\*|{OFFSET_PATTERN}|"{OFFSET_PATTERN}"'),
        ),
        BODY_CODING,
    ],
    body=_BODY,
    responses={
        200: Success("A producer stored new data or released its lease.", _APPEND_HEADERS),
        204: Success("The write was committed, or it is a producer's duplicate.", _APPEND_HEADERS),
    },
    errors=[
        *LOOKUP_ERRORS,
        *BODY_ERRORS,
        *WRITE_ERRORS,
        QUOTA_EXCEEDED,
        Error(400, "invalid_json"),
        FORBIDDEN_PRODUCER,
        Error(403, "producer_fenced", [_EPOCH]),
        Error(409, "content_type_mismatch", _SEQS),
        Error(409, "lease_expired", [CLOSED, TAIL_OFFSET, *_SEQS]),
        Error(409, "offset_mismatch", [TAIL_OFFSET, *_SEQS]),
        Error(409, "outcome_unknown"),
        Error(409, "sequence_gap", _SEQS),
        Error(409, "sequence_regression", _SEQS),
        Error(409, "stream_closed", [CLOSED, TAIL_OFFSET, *_SEQS]),
        Error(412, "offset_mismatch", [TAIL_OFFSET, _TAIL_ETAG]),
        _EXISTS,
        Error(413, "stream_full"),
        Error(504, "outcome_unknown", _SEQS[:1]),
    ],
)


def _describe_read(views: Mapping[str, str]) -> Operation:
    views = {**views, "batch": "one page, after a line of JSON with the size of each append."}
    choices = " ".join(f"`{name}`: {description}" for name, description in views.items())
    rule = "It excludes `live`, `tail`, `before` and `since`, and only `batch` takes `limit`."
    view = Query("view", f"Return a view instead of the messages. {rule} {choices}", one_of(*views))
    max_bytes = Query("max_bytes", "With `view=batch`, the page size. An append is never split.", integer(0, 10**9 - 1))
    content = {"application/json": explain(array({}), "The messages of a JSON stream."), "*/*": BYTES}
    return Operation(
        name="readStream",
        request="GET /v1/stream/{path}",
        routes=["stream.read", *(f"view.{name}" for name in views)],
        summary="Read a stream",
        description="A catch-up read returns the data up to the tail, within the `max-catch-up-bytes` setting. "
        "Continue from `Stream-Next-Offset` until `Stream-Up-To-Date` is set.",
        scopes="`read`",
        parameters=[_PATH, READ_FROM, LIVE, *EXTENDED_READ_OPTIONS, view, max_bytes, *READ_OPTIONS, _USER],
        responses=describe_page("A page in the stream's content type, or events.", EXTENDED_READ_HEADERS, content),
        errors=[*LOOKUP_ERRORS, NOT_ACCEPTABLE, OFFSET_GONE, Error(413, "too_large"), DATA_LOSS],
    )


_HEAD = Operation(
    name="headStream",
    request="HEAD /v1/stream/{path}",
    routes=["stream.head"],
    summary="Get the state of a stream",
    scopes="`read`",
    parameters=[_PATH, _USER],
    responses={
        200: Success(
            "The stream exists. `Content-Type` is its content type.",
            [
                *INFO_HEADERS,
                Header("Stream-Metadata", "The user metadata, unless it is empty."),
                _METADATA_VERSION,
                _LEASE_DURATION,
                Header("Stream-Lease-Expired", "The expiry of its stream lease closed the stream.", TRUE),
                Header("Stream-Job-Marker", "The last marker of the stream's job, as a JSON object."),
                Header("Stream-Id", "The stream's opaque ID, which no other stream has.", STREAM_ID),
            ],
        )
    },
    errors=LOOKUP_ERRORS,
)
_NEW_TTL = {**STRING, "pattern": "^([1-9][0-9]*|none)$", "examples": ["3600", "none"]}
_UPDATE = Operation(
    name="updateStream",
    request="PATCH /v1/stream/{path}",
    routes=["stream.replace_metadata", "stream.set_lifetime", "stream.renew_lease", "stream.trim"],
    summary="Replace the user metadata or the lifetime, renew a writer lease, or trim the stream",
    description="Send `Stream-Metadata`, a lifetime or both, or else one of `Stream-Lease` and `Stream-Trim-Before`. "
    "With `Stream-Lease`, a body of up to "
    f"{MAX_FINAL_MESSAGE_BYTES:,} bytes in the stream's content type replaces the lease's final message.",
    scopes="`delete` for a lifetime or a trim, and `append` for the rest",
    parameters=[
        _PATH,
        Header("Stream-Metadata", f"The new metadata: {_METADATA_RULE}", {**STRING, "examples": ["{}"]}),
        Header("Stream-TTL", "The new TTL in seconds, or `none` to remove the lifetime.", _NEW_TTL),
        Header("Stream-Expires-At", "The new expiry time, at most a minute ago.", TIME),
        Header("If-Match", "Change the stream only if this is the current `Stream-Metadata-Version`."),
        Header("Stream-Trim-Before", "Discard the data before this offset.", OFFSET),
        Header("Stream-Lease", "Acquire a producer lease, or renew a lease.", one_of("acquire", "renew")),
        Header("Producer-Id", "The holder of a producer lease. Omit it for the stream lease.", _NOT_EMPTY),
        Header("Producer-Epoch", "The holder's epoch.", COUNTER),
        Header("Stream-Expected-Id", "With a lease or a lifetime, respond with 404 unless this is the ID.", STREAM_ID),
        Header("Stream-Lease-Duration", f"With `acquire`, the duration {_LEASE_RULE}", _SECONDS),
        _FINAL_MESSAGE,
        BODY_CODING,
    ],
    body=_BODY,
    responses={204: Success("The stream was updated.", [_METADATA_VERSION, _LEASE_DURATION, FIRST_OFFSET])},
    errors=[
        *LOOKUP_ERRORS,
        *BODY_ERRORS,
        *WRITE_ERRORS,
        QUOTA_EXCEEDED,
        Error(400, "invalid_json"),
        Error(403, "producer_fenced", [_EPOCH]),
        Error(409, "content_type_mismatch"),
        Error(409, "lease_expired", [CLOSED, TAIL_OFFSET]),
        Error(409, "lease_not_held"),
        Error(409, "stream_closed", [CLOSED, TAIL_OFFSET]),
        Error(409, "too_many_leases"),
        Error(412, "metadata_version_mismatch"),
        _EXISTS,
        Error(413, "stream_full"),
        DATA_LOSS,
        UPGRADE_INCOMPLETE,
    ],
)
_DELETE = Operation(
    name="deleteStream",
    request="DELETE /v1/stream/{path}",
    routes=["stream.delete"],
    summary="Delete a stream",
    description="A request with an unknown query parameter gets 400.",
    scopes="`delete`",
    parameters=[_PATH],
    responses={204: Success("The stream was deleted.")},
    errors=[*LOOKUP_ERRORS, *WRITE_ERRORS, _EXISTS],
)
_LISTED_STREAM = record(
    {
        "path": STRING,
        "contentType": STRING,
        "firstOffset": OFFSET,
        "nextOffset": OFFSET,
        "closed": BOOLEAN,
        "sizeBytes": explain(integer(), "The size of the retained data."),
        "metadata": {"type": "object"},
        "metadataVersion": STRING,
        "createdAt": TIME,
    },
    lastAppendAt=TIME,
    leaseExpired=BOOLEAN,
    jobMarker=explain({"type": "object"}, "The last marker of the stream's job."),
    ttlSeconds=integer(),
    expiresAt=TIME,
    forkedFrom=explain(STRING, "The path of a fork's source, if the caller may list it."),
    forkOffset=explain(OFFSET, "The offset at which a fork's inherited data ends."),
    forkCount=explain(integer(), "The number of direct forks, unless it is 0."),
    shard=explain(integer(), "The shard that stores the stream, if the deployment has several."),
)
_LISTING = record(
    {"streams": array(_LISTED_STREAM)},
    next=explain(STRING, "The `after` of the next page. Only the last page lacks it."),
)
_LIST = Operation(
    name="listStreams",
    request="GET /v1/stream/",
    routes=["stream.list"],
    summary="List streams",
    scopes="`list`",
    parameters=[
        Query("prefix", "List only paths that start with this prefix."),
        Query("after", "List only paths that follow this one in the chosen order."),
        Query("order", "Ascending or descending path order.", {**one_of("asc", "desc"), "default": "asc"}),
        Query(
            "forks_of",
            "List only the direct and indirect forks of this path, for which the caller also needs `list`.",
            {"type": "string", "minLength": 1},
        ),
        Query("limit", "The maximum number of streams.", {**integer(1, MAX_LIST_LIMIT), "default": DEFAULT_LIST_LIMIT}),
        ACCEPT_ENCODING,
    ],
    responses={
        200: Success("Streams in the order of their paths.", [RESPONSE_CODING, VARY], {"application/json": _LISTING})
    },
    errors=[*API_ERRORS, Error(404, "not_found"), NOT_ACCEPTABLE],
)
_PREFIX_PARAMETERS = [
    Query("prefix", "A path followed by `/`. The default is all streams."),
    Query("after", "The `next` of the previous page."),
]
_PREFIX_GROUP = record({"prefix": STRING, "streams": integer(), "sizeBytes": integer(), "forkedStreams": integer()})
_PREFIX_PAGE = record({"groups": array(_PREFIX_GROUP)}, next=explain(STRING, "Only the last page lacks it."))
_MEASURE_PREFIX = Operation(
    name="measurePrefix",
    request="GET /v1/stream/__ds/prefix",
    routes=["prefix.measure"],
    summary="Measure one page of the streams under a prefix",
    scopes="`list` on the prefix",
    parameters=_PREFIX_PARAMETERS,
    responses={200: Success("The totals of this page, by next path segment.", [], {"application/json": _PREFIX_PAGE})},
    errors=[*API_ERRORS, *ROUTE_ERRORS, Error(414, "path_too_long")],
)
_DELETE_PREFIX = Operation(
    name="deletePrefix",
    request="DELETE /v1/stream/__ds/prefix",
    routes=["prefix.delete"],
    summary="Delete one page of the streams under a prefix",
    scopes="`list` and `delete` on the prefix",
    parameters=[*_PREFIX_PARAMETERS, Query("all", "Confirms an empty prefix.", one_of("true"))],
    responses=_MEASURE_PREFIX.responses,
    errors=[*_MEASURE_PREFIX.errors, *WRITE_ERRORS],
)
_RELATIVE_URL = explain(matching("[!-~]*"), "A percent-encoded URL, relative to `/v1/stream/`.")
_LABEL = explain(matching("[!-~]*"), "The `id` of the entry's events. The default is `url`.")
_ENTRY_OFFSET = explain(nullable(matching("[!-~]*")), "The start position. An invalid one gets an `error` event.")
_PREFIX_ENTRY = record(
    {"url": _RELATIVE_URL},
    id=_LABEL,
    include=explain(one_of("data", "streams", "changes"), "The events to report. The default is `data`."),
    offset=explain(matching("-1|now(:[0-9]+)?"), "Where to start in the streams that already exist."),
    lastReportedAt=explain(COUNTER, "To resume: the `reportedAt` of the last `created` event."),
)
_STREAM_ENTRY = record(
    {"url": _RELATIVE_URL},
    offset=_ENTRY_OFFSET,
    id=_LABEL,
    streamId=explain(matching("[!-~]*"), "The ID that the stream must have, from its `created` event."),
)
_MULTIPLEX = Operation(
    name="followStreams",
    request="POST /v1/stream/",
    routes=["stream.multiplex"],
    summary="Follow many streams and prefixes",
    description="One SSE response carries the events of all streams. The request changes nothing. An error in one "
    "stream is an `error` event. docs/reference/multiplexed-reads.md specifies the events and how to resume.",
    scopes="`read` on each stream, and `list` on each prefix",
    parameters=[Query("live", "Selects this operation.", one_of("sse"), is_required=True), _USER],
    body={
        "application/json": record(
            {},
            streams=array(_STREAM_ENTRY),
            prefixes=array(_PREFIX_ENTRY),
        )
    },
    is_body_required=True,
    responses={
        200: Success(
            "The events of all streams and prefixes.",
            content={
                "text/event-stream": record(
                    {},
                    event=one_of(
                        "open", "data", "control", "started", "created", "changed", "deleted", "listed", "error"
                    ),
                    data=STRING,
                    id=explain(STRING, "The label of the stream or prefix."),
                )
            },
        )
    },
    errors=[
        *API_ERRORS,
        Error(408, "body_timeout"),
        Error(413, "too_large"),
        Error(404, "not_found"),
        Error(414, "path_too_long"),
    ],
)


def describe(views: Mapping[str, str]) -> Section:
    """Return the section on streams, given the descriptions of the read views by name."""
    return Section(
        title="Streams",
        description="The Durable Streams protocol, with the extensions of this server.",
        operations=[
            _CREATE,
            _APPEND,
            _describe_read(views),
            _HEAD,
            _UPDATE,
            _DELETE,
            _LIST,
            _MEASURE_PREFIX,
            _DELETE_PREFIX,
            _MULTIPLEX,
        ],
    )
