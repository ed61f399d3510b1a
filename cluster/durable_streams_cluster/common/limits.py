"""Resource limits and the memory, disk and file descriptor budgets. Assertions check how they relate."""

from bisect import bisect_right
from dataclasses import dataclass

KIB = 1024
MIB = 1024 * KIB

MAX_SAFE_INTEGER = 2**53 - 1
"""JavaScript's largest exact integer: the maximum producer epoch and sequence number (PROTOCOL 5.2.1)."""

MAX_TTL_S = 10 * 365 * 24 * 3600
"""Maximum ``Stream-TTL``: ten years."""

MAX_FORK_DEPTH = 64
"""Maximum length of a chain of forks. It bounds the cascade that one deletion can cause."""

MAX_METADATA_BYTES = 4 * KIB
"""Maximum size of a stream's user metadata, both as sent and as compact ASCII JSON."""

MAX_JSON_DEPTH = 200
"""Maximum nesting of a JSON message. One deeper message could make its page unreadable, for example for Pydantic."""

MAX_METADATA_DEPTH = 32
"""Maximum nesting of user metadata. Deeper nesting could make a whole listing unreadable for some JSON parsers."""

MAX_LISTING_BYTES = MIB
"""Approximate maximum size of one page of a stream listing."""

MIN_LEASE_MS = 1_000
MAX_LEASE_MS = 3_600_000
"""The range of a writer lease's duration."""

MAX_FINAL_MESSAGE_BYTES = 64 * KIB
"""Maximum size of the message that the expiry of a writer lease appends."""

MAX_PRODUCER_LEASES = 64
"""Maximum number of producer leases per stream. Every append to the stream rewrites them."""

ABANDONED_AFTER_MS = 1_000
"""A write or a new connection that has waited this long in a queue is dropped if its client has disconnected.

A shorter wait is no sign of overload, and the client may never have meant to wait for the response.
"""

URGENT_HEADROOM = 2
"""The factor by which lease heartbeats and expiries may exceed the limits on writes in flight."""

PRODUCER_WINDOW = 64
"""Number of recent batches per producer whose end offsets are stored, so that a duplicate gets its original offset."""

MAX_ENTRY_BYTES = MIB
"""Maximum size of a Raft entry that batches several commands. A larger append gets an entry of its own."""

RECORD_CHUNK_BYTES = 256 * KIB
"""Maximum size of a chunk of a record's body. A body above half this size is stored in chunks.

This is part of the stored format.
"""

MAX_BATCH_BYTES = 256 * MIB
"""Maximum size of one write batch. ``storage.rocksdb.store`` rejects a larger one, which stops the node."""

BATCH_SLACK_BYTES = 64 * MIB
"""Allowance in a write batch for everything except bodies: keys, stream and producer state, and store overhead."""

MAX_INFLIGHT_BYTES = (MAX_BATCH_BYTES - BATCH_SLACK_BYTES) // 2
"""Upper bound on bytes in flight.

Each iteration of the Raft Ready loop (a step) produces one write batch. That batch can hold this many bytes twice: as
new log entries, and as stream data from earlier entries that are now applied.
"""

DEFAULT_MEMORY_BUDGET = 512 * MIB
MIN_MEMORY_BUDGET = 64 * MIB
"""Smallest allowed budget. Fixed overhead outside the budget is about the same size."""
MIN_FLUSH_BYTES = 4 * MIB
MAX_FLUSH_BYTES = 128 * MIB
"""Bounds on the memtable size that triggers a flush."""
MAX_COLD_OBJECT_BYTES = 32 * MIB
"""Upper bound on the size of an object in the bucket, unless it holds a single larger append."""


@dataclass(frozen=True, slots=True)
class MemoryShares:
    """The share of the memory budget that each component gets, in bytes.

    The first three shares, which a node fills under ordinary load, add up to five sixths of the budget. The others are
    rarely full at the same time. ``config.memory_plan`` adds them all up to the ceiling.
    """

    cache_bytes: int
    """RocksDB's block cache."""
    flush_bytes: int
    """The size at which a memtable is flushed. Memtables use up to four times this size.

    Two are being flushed, and the active one may grow to twice its size meanwhile. The store then rejects writes.
    """
    inflight_bytes: int
    """The writes in flight. Each byte is held up to three times: in the request, the log entry and the stream data."""
    unsent_bytes: int
    """The responses that clients have not read yet."""
    page_bytes: int
    """The pages of each size class that requests hold."""
    page_cache_bytes: int
    """The cached pages, with their encodings."""
    tail_cache_bytes: int
    """The recent data of the streams that a router follows on all other shards."""
    inherited_bytes: int
    """The records that unfinished pages have fetched from other shards."""
    cold_block_bytes: int
    """The blocks that were downloaded from the bucket. Under load, they use up to twice this size."""
    cold_object_bytes: int
    """The size of an object in the bucket. An upload needs twice this size, and a sweep three times."""
    unfinished_grpc_bytes: int
    """The gRPC messages that have not arrived completely. ``GrpcLimits`` raises it to the size of two messages."""
    open_call_bytes: int
    """The requests that open gRPC calls hold."""
    unread_body_bytes: int
    """The HTTP request bodies that no handler is reading: those of pipelined requests, and of GET and HEAD requests."""
    held_request_bytes: int
    """The HTTP write requests that wait for space in another limit."""
    followed_stream_bytes: int
    """The streams that multiplexed reads track, and separately those of ``WatchPrefix`` calls."""
    awareness_bytes: int
    """The retained Yjs awareness updates."""
    yjs_merge_bytes: int
    """The decoded updates of one Yjs merge, in a subprocess. More updates are merged in several parts."""
    proxy_body_bytes: int
    """The request bodies that the proxy holds until their upstream servers respond."""
    state_index_bytes: int
    """The index of one state compaction, at 32 bytes per changed row. More rows need several compactions."""

    @classmethod
    def from_budget(cls, budget: int) -> MemoryShares:
        """Divide a budget of ``budget`` bytes."""
        return cls(
            cache_bytes=budget // 4,
            flush_bytes=min(max(budget // 12, MIN_FLUSH_BYTES), MAX_FLUSH_BYTES),
            inflight_bytes=min(budget // 12, MAX_INFLIGHT_BYTES),
            unsent_bytes=budget // 16,
            page_bytes=budget // 16,
            page_cache_bytes=budget // 24,
            tail_cache_bytes=budget // 8,
            inherited_bytes=budget // 8,
            cold_block_bytes=budget // 24,
            cold_object_bytes=min(budget // 32, MAX_COLD_OBJECT_BYTES),
            unfinished_grpc_bytes=budget // 8,
            open_call_bytes=budget // 16,
            unread_body_bytes=budget // 16,
            held_request_bytes=budget // 8,
            followed_stream_bytes=budget // 16,
            awareness_bytes=budget // 16,
            yjs_merge_bytes=budget // 2,
            proxy_body_bytes=budget // 4,
            state_index_bytes=budget // 8,
        )

    @staticmethod
    def min_budget(append_bytes: int) -> int:
        """Return the smallest budget that allows an append of ``append_bytes`` bytes to be in flight."""
        return max(12 * append_bytes, MIN_MEMORY_BUDGET)


_DEFAULT_SHARES = MemoryShares.from_budget(DEFAULT_MEMORY_BUDGET)

YJS_SEGMENT_BYTES = 16 * MIB
"""Maximum size of a merged Yjs update, and of the further updates that one merge adds to it."""

RESERVED_PREFIX = "__ds/"
"""Path prefix of internal streams, which clients cannot access (PROTOCOL 6)."""
CLIENT_DATA_PREFIXES = (f"{RESERVED_PREFIX}yjs/", f"{RESERVED_PREFIX}proxy/")
"""Internal streams that hold the data of clients. Policies refer to them without ``RESERVED_PREFIX``."""

MAX_APPEND_BYTES = 64 * MIB
"""Upper bound of ``Limits.max_append_bytes``."""

MAX_COMMAND_BYTES = MAX_APPEND_BYTES + 256 * KIB
"""Maximum encoded size of one command. A node rejects a larger one before it reaches the log or the transport."""

MAX_HOSTILE_PRINCIPALS = 8
"""The number of principals after which the next still gets a full allowance of a reserve; see ``common.fairness``."""
RESERVE_ALLOWANCES = MAX_HOSTILE_PRINCIPALS + 6
"""The size of a limit's reserve, in allowances."""
TRANSFER_RESERVE_ALLOWANCES = MAX_HOSTILE_PRINCIPALS + 3
"""The same for uploads and responses. It is lower, because each of their allowances covers the largest append."""
ORDINARY_WRITE_BYTES = 320 * KIB
"""The size of a write that a principal's allowance covers in every limit, if the memory budget permits."""

MIN_TRANSFER_BYTES_PER_S = 64 * KIB
"""Rate of the slowest client network on which the largest request or response must still succeed: 0.5 Mbit/s."""

DISK_RESERVE_BYTES = 512 * MIB
"""Default free space below which appends are rejected, capped at an eighth of the disk. See ``DiskPlan``."""


STORE_OPEN_FILES = 512
"""Number of SST and blob files that the store keeps open."""

OTHER_OPEN_FILES = 256
"""Allowance for all other files: write-ahead logs, SST files being written, extra SST files pinned by readers, locks,
logs, listeners, connections to peers, and sockets that were accepted but are not counted yet (``ACCEPT_BATCH``)."""

ACCEPT_BATCH = 16
"""Maximum number of connections that a listener accepts per event loop iteration."""

OPS_CONNECTIONS = 64
"""Maximum number of connections to the ops listener (probes and metrics)."""

MIN_CONNECTIONS = 64
"""Minimum connection limit. A node does not start if it cannot accept at least this number."""
MAX_CONNECTIONS = 100_000
"""Upper bound of ``Limits.max_connections``."""
MAX_SHARDS = 256
"""Upper bound of the shard count. Stream IDs and offset generations are congruent to the shard number modulo this."""

MAX_MEMBERS = 15
"""Maximum cluster size, including learners."""
MAX_PEERS = 16
"""Maximum number of peers per node."""

PEER_LANES = 3
"""Number of connections (lanes) from a node to each peer: the heartbeat, Raft and bulk lanes."""

PEER_CONNECTIONS = 2 * PEER_LANES * MAX_PEERS
"""Connection limit of the peer listener. Doubled, because a peer may reconnect before its old connection times out."""

MAX_INBOUND_LINKS = 2048
"""Limit on the links that processes of other shards open on the peer port. Each opens one, preferably to the leader."""


def transfer_time_s(size: int) -> float:
    """Return the time that a timeout must allow for transferring ``size`` bytes over a slow network."""
    return size / MIN_TRANSFER_BYTES_PER_S


def max_lingering(connections: int) -> int:
    """Return how many rejected connections may linger to read their error response, given the connection limit."""
    return min(max(connections // 8, 16), 256)


def grpc_connections(connections: int) -> int:
    """Return the connection limit of the client gRPC listener, given the HTTP connection limit.

    A gRPC client multiplexes all its calls over one connection, so far fewer are needed than for HTTP.
    """
    return min(max(connections // 8, 16), 1000)


GRPC_CALLS = 10_000
"""Maximum number of concurrent calls on the client gRPC listener."""
MAX_READS_PER_NODE = 20_000
"""Maximum number of live reads in all ``Follow`` calls of a process, and separately in all its multiplexed reads."""
MAX_ANONYMOUS_READS = 500
"""The same limit for all callers without credentials. Beyond it, each of their ``Follow`` calls can still have one."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits that a node enforces. Sizes are in bytes and times in seconds."""

    # Per request.
    max_append_bytes: int = 16 * MIB
    max_header_bytes: int = 32 * KIB
    max_target_bytes: int = 8 * KIB
    max_path_bytes: int = 1024
    max_content_type_bytes: int = 256
    max_producer_id_bytes: int = 256
    max_stream_seq_bytes: int = 256
    header_timeout_s: float = 10.0
    body_timeout_s: float = 60.0
    """Timeout for receiving a request body.

    Every ``MIN_TRANSFER_BYTES_PER_S`` bytes received extend the deadline by one second, but never to more than this
    timeout from the current time.
    """
    idle_timeout_s: float = 75.0
    # Across all requests.
    max_connections: int = 10_000
    """Limit of the HTTP listener. It is lowered if the file descriptor limit requires it; see ``FilePlan``."""
    max_unauthenticated_connections: int = 0
    """Maximum number of connections without credentials. 0 selects an eighth; see ``UnauthenticatedLimits``."""
    max_inflight_bytes: int = _DEFAULT_SHARES.inflight_bytes
    max_pending_proposals: int = 20_000
    # Reads.
    max_read_bytes: int = MIB
    """A page holds the whole appends that fit into this size. A larger append is returned alone."""
    max_catch_up_bytes: int = 64 * MIB
    """The response to a catch-up read over HTTP ends with the append that brings it to this size."""
    long_poll_timeout_s: float = 30.0
    sse_lifetime_s: float = 60.0
    sse_keepalive_s: float = 15.0
    write_timeout_s: float = 30.0
    """A client that reads nothing of its response for this long is disconnected."""
    min_reader_bytes_per_s: int = 1024
    """A client with pending data is disconnected if it averages fewer bytes per second over ``write_timeout_s``."""
    max_unsent_bytes: int = _DEFAULT_SHARES.unsent_bytes
    """Budget for response bytes that clients have not read yet. Above half of it, backpressure applies: reads
    return less data, and HTTP clients that read nothing for one second are disconnected."""
    backpressure_read_bytes: int = 64 * KIB
    """Replaces ``max_read_bytes`` while backpressure applies."""
    kernel_unsent_bytes: int = 16 * KIB
    """Limit on unsent bytes in a connection's kernel buffer. Without it, a stalled client would fill about 4 MB of
    kernel memory that no budget accounts for."""
    # Storage.
    memory_budget: int = DEFAULT_MEMORY_BUDGET
    """The memory that ``shares`` divides."""
    proposal_timeout_s: float = 15.0
    """A proposal with no result after this long (hung disk, no leader) fails with an unknown outcome.

    The timeout restarts while a slow transfer of log entries makes progress.
    """
    max_proposal_wait_s: float = 300.0
    """A proposal fails after this long even if a slow transfer still makes progress."""
    drain_timeout_s: float = 10.0
    """Time that in-flight requests get to finish after shutdown starts. Remaining connections are then closed."""
    disk_reserve: int = 0
    """Free bytes on disk below which appends are rejected. 0 lets ``DiskPlan`` derive it from the disk size."""
    stores_per_disk: int = 1
    """Number of stores that share the disk and its reserve: one for each shard of ``serve --shards``."""

    def __post_init__(self) -> None:
        assert 0 < self.max_append_bytes <= self.max_inflight_bytes, "one append must fit in the in-flight limit"
        assert self.max_append_bytes <= MAX_APPEND_BYTES < MAX_COMMAND_BYTES < MAX_INFLIGHT_BYTES, (
            "one append must leave space for others in a write batch"
        )
        assert 2 * self.max_inflight_bytes + BATCH_SLACK_BYTES <= MAX_BATCH_BYTES, "a step must fit in one write batch"
        assert self.max_inflight_bytes * 4 <= self.memory_budget, "bytes in flight must fit the memory budget"
        assert self.max_target_bytes <= self.max_header_bytes
        assert self.sse_keepalive_s <= 15.0, "SSE keep-alives must be at most 15 s apart"
        assert self.long_poll_timeout_s > 0
        assert self.sse_lifetime_s > 0

    @property
    def upload_allowance_bytes(self) -> int:
        """A principal's allowance of request bodies: the largest one, and an ordinary one that it must not block."""
        return self.max_append_bytes + ORDINARY_WRITE_BYTES

    @property
    def response_allowance_bytes(self) -> int:
        """A principal's allowance of unsent responses: the largest page that is read under backpressure."""
        return self.max_append_bytes + self.backpressure_read_bytes

    @property
    def shares(self) -> MemoryShares:
        """The division of the memory budget."""
        return MemoryShares.from_budget(self.memory_budget)


@dataclass(frozen=True, slots=True, kw_only=True)
class UnauthenticatedLimits:
    """The budget that all connections without valid credentials share on one listener; see ``net.unauthenticated``."""

    connections: int
    buffered_bytes: int = 16 * MIB
    """Memory for unprocessed input and unsent responses."""
    permits_per_s: int = 2000
    initial_permits: int = 10
    """Permits that a new connection gets without waiting, so that a flood does not delay its authentication.

    On HTTP they cover a CORS preflight and a request with the largest head.
    """

    @classmethod
    def for_http(cls, limits: Limits) -> UnauthenticatedLimits:
        """Return the budget of the HTTP listener of a node or gateway."""
        connections = limits.max_unauthenticated_connections or max(limits.max_connections // 8, 16)
        return cls(
            connections=connections, buffered_bytes=limits.max_unsent_bytes // 2, permits_per_s=max(connections, 2000)
        )

    @classmethod
    def for_grpc(cls, limits: GrpcLimits) -> UnauthenticatedLimits:
        """Return the gRPC listener's budget. The initial permits cover a TLS handshake and the largest metadata."""
        return cls(connections=max(limits.connections // 8, 16), permits_per_s=500, initial_permits=4)


@dataclass(frozen=True, slots=True)
class DiskPlan:
    """The disk budget, which ensures that a node can always restart and always delete. Sizes are in bytes.

    In addition to the data itself, RocksDB needs space for:

    * Flushes. A flush needs the size of the memtables, while the write-ahead log still holds the same data. That is at
      most four times ``flush_bytes``, plus one final write batch. The space comes from the reserve while the node
      runs, and from the ballast at startup.
    * Compactions. A compaction needs space for its output until its input files are removed. File and level sizes
      derive from ``flush_bytes`` (``storage.rocksdb.open``) so that half of the reserve covers one compaction. If a
      backlog makes compactions larger, ``storage.rocksdb.disk_guard`` keeps more space free.
    * Admitted writes. Each is written twice, as a log entry and as stream data. Admission control accounts for this
      (``driver.disk_space``).
    """

    reserve: int
    """Free space below which appends are rejected."""
    flush_bytes: int
    """Memtable size that triggers a flush."""
    inflight_bytes: int
    """Maximum size of request bodies in memory. One write batch can hold twice this; see ``MAX_INFLIGHT_BYTES``."""
    ballast: int
    """Maximum size of a placeholder file that is truncated if a full disk would prevent the store from opening.

    The file grows with the data (``storage.rocksdb.disk_guard``). The maximum is capped at a quarter of the disk. On
    disks under about 200 MiB, a restart is therefore likely to succeed but not guaranteed to.
    """

    @classmethod
    def for_disk(cls, limits: Limits, disk_size: int) -> DiskPlan:
        """Return the budget for a file system of ``disk_size`` bytes."""
        reserve = limits.disk_reserve or min(DISK_RESERVE_BYTES, disk_size // 8)
        # All stores on a disk see the same free space. Each keeps the whole reserve free, but uses only its share.
        share = reserve // limits.stores_per_disk
        flush_bytes = max(MIB, min(limits.shares.flush_bytes, share // 8))
        inflight = min(limits.max_inflight_bytes, max(limits.max_append_bytes, share // 8))
        unflushed = 4 * flush_bytes + 2 * inflight
        return cls(reserve, flush_bytes, inflight, min(unflushed + 16 * MIB, disk_size // 4 // limits.stores_per_disk))

    def __post_init__(self) -> None:
        assert self.reserve >= 8 * self.flush_bytes or self.flush_bytes == MIB, "memtables must fit into the reserve"


@dataclass(frozen=True, slots=True)
class FilePlan:
    """The file descriptor budget. Clients must not exhaust the limit, because a failed open is fatal to the store."""

    reserved: int
    """Descriptors for everything except client connections."""
    connections: int
    """HTTP connection limit. Lingering and gRPC connections are budgeted in proportion to it."""
    relays_grpc: bool = False
    """Whether each gRPC connection takes three descriptors instead of one; see ``grpc_api.relay``."""

    @classmethod
    def for_connections(cls, connections: int, *, in_memory: bool, relays_grpc: bool = False) -> FilePlan:
        """Return the budget for ``connections`` HTTP connections."""
        store_files = 0 if in_memory else STORE_OPEN_FILES
        ops_files = OPS_CONNECTIONS + max_lingering(OPS_CONNECTIONS)
        return cls(store_files + OTHER_OPEN_FILES + ops_files, connections, relays_grpc)

    def limited_to(self, files: int) -> FilePlan:
        """Return this budget with the connection limit lowered, possibly to zero, to fit ``files`` descriptors."""
        fitting_count = bisect_right(range(self.connections + 1), files - self.reserved, key=self._files_for)
        return FilePlan(self.reserved, max(fitting_count - 1, 0), self.relays_grpc)

    @property
    def files(self) -> int:
        """The total number of descriptors that the process needs."""
        return self.reserved + self._files_for(self.connections)

    def __post_init__(self) -> None:
        # The factors are: two listeners, up to two addresses each (IPv4 and IPv6 for localhost), and the two event
        # loop iterations that pass before an accepted socket is counted as a connection or closed.
        assert 2 * 2 * 2 * ACCEPT_BATCH <= OTHER_OPEN_FILES // 2, "accepted sockets must leave descriptors to the store"
        assert self.connections >= 0

    def _files_for(self, connections: int) -> int:
        """Return the descriptors needed for an HTTP connection limit, including lingering and gRPC connections."""
        return connections + max_lingering(connections) + grpc_connections(connections) * (3 if self.relays_grpc else 1)


@dataclass(frozen=True, slots=True)
class GrpcLimits:
    """Limits of the client gRPC listener. Sizes are in bytes and times in seconds."""

    message_bytes: int = Limits().max_append_bytes + 64 * KIB
    """Maximum request or response size. It must fit each of these: the largest append plus framing; a batch of small
    appends (about 256 KiB); and a status response (under 1 KiB for each of up to ``MAX_MEMBERS`` members)."""
    connections: int = grpc_connections(Limits().max_connections)
    streams: int = 2 * GRPC_CALLS
    """Maximum concurrent calls per connection. It exceeds ``GRPC_CALLS`` on purpose: a gateway makes all its
    calls over one connection, and excess calls must be rejected instead of being queued silently by HTTP/2."""
    unauthenticated_calls: int = 500
    """Concurrent calls without credentials, not counting the first one of each connection."""
    unfinished_bytes: int = _DEFAULT_SHARES.unfinished_grpc_bytes
    """Total memory for request messages that have not arrived completely."""
    open_call_bytes: int = _DEFAULT_SHARES.open_call_bytes
    """Total memory for the requests that open calls hold."""
    keepalive_s: float = 10.0
    keepalive_timeout_s: float = 10.0
    """Keepalive, as in ``PeerLimits`` but longer: clients may be remote, and a dead client blocks nothing."""

    def __post_init__(self) -> None:
        assert self.message_bytes >= 4 * KIB * MAX_MEMBERS, "a message must be able to describe every member"

    @property
    def unfinished_allowance_bytes(self) -> int:
        """A principal's allowance of unfinished messages. The reserve is half of their budget, unless that is small."""
        return max(self.unfinished_bytes // (2 * RESERVE_ALLOWANCES), min(self.unfinished_bytes // 8, MIB))

    @classmethod
    def from_limits(cls, limits: Limits) -> GrpcLimits:
        """Derive the gRPC limits from a node's limits."""
        message_bytes = max(limits.max_append_bytes, MIB) + 64 * KIB
        return cls(
            message_bytes=message_bytes,
            connections=grpc_connections(limits.max_connections),
            unfinished_bytes=max(limits.shares.unfinished_grpc_bytes, 2 * message_bytes),
            open_call_bytes=limits.shares.open_call_bytes,
        )


@dataclass(frozen=True, slots=True)
class PeerLimits:
    """Limits of the transport between nodes. Sizes are in bytes and times in seconds.

    Message sizes are constants, not settings, because every node must accept whatever any other node may send.
    """

    batch_bytes: int = MIB
    """Maximum size of a batch of payloads. A larger payload is sent alone."""
    kernel_unsent_bytes: int = 64 * KIB
    """Limit on unsent bytes in a connection's kernel buffer."""
    batch_payloads: int = 512
    """Maximum number of payloads per batch."""
    raft_payload_bytes: int = 2 * MIB
    """Maximum payload size on the Raft and heartbeat lanes: an entry of ``MAX_ENTRY_BYTES`` plus framing."""
    bulk_payload_bytes: int = MAX_APPEND_BYTES + MIB
    """Maximum payload size on the bulk lane: an entry that holds the largest append, plus framing."""
    raft_queue_bytes: int = 8 * MIB
    bulk_queue_bytes: int = 8 * MIB
    """Send queue limit per peer. The last payload may exceed it."""
    queue_payloads: int = 8192
    """Maximum number of queued payloads per lane."""
    handshake_timeout_s: float = 2.0
    """Timeout from dialing until the peer has accepted the handshake."""
    keepalive_s: float = 1.0
    keepalive_timeout_s: float = 1.5
    """An idle connection is pinged after ``keepalive_s``, and closed if there is no reply within this timeout."""
    progress_interval_s: float = 0.25
    """Interval at which the receiver of a connection reports that bytes are arriving."""
    min_backoff_s: float = 0.05
    max_backoff_s: float = 1.0
    rejected_backoff_s: float = 5.0
    """Backoff after a rejected handshake. It is long because the fix takes an operator or a DNS change."""

    def __post_init__(self) -> None:
        assert self.batch_payloads <= self.queue_payloads
        assert self.raft_payload_bytes >= MAX_ENTRY_BYTES + 64 * KIB, "an entry must fit with its framing"
        assert self.bulk_payload_bytes >= MAX_COMMAND_BYTES + 256 * KIB, "a command must fit with its framing"
        assert self.batch_bytes <= self.raft_payload_bytes <= self.bulk_payload_bytes
        assert min(self.raft_queue_bytes, self.bulk_queue_bytes) >= 2 * self.batch_bytes, (
            "a queue must hold one batch being sent and one being filled"
        )
        assert self.progress_interval_s < self.keepalive_s, "a transfer must not appear idle between two reports"
        assert self.keepalive_s + self.keepalive_timeout_s <= 3.0, "a dead peer must be detected within 3 seconds"
        assert 0 < self.min_backoff_s <= self.max_backoff_s <= min(1.0, self.rejected_backoff_s), (
            "a restarted peer must be redialed within one second"
        )
