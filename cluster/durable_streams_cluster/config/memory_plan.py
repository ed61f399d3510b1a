"""The memory that a node or gateway needs under normal load, and the ceiling that its limits add up to."""

from dataclasses import dataclass

from durable_streams_cluster.common.limits import (
    GRPC_CALLS,
    KIB,
    MAX_READS_PER_NODE,
    MIB,
    RESERVE_ALLOWANCES,
    TRANSFER_RESERVE_ALLOWANCES,
    YJS_SEGMENT_BYTES,
    GrpcLimits,
    Limits,
    UnauthenticatedLimits,
    grpc_connections,
)
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.host import shard_config
from durable_streams_cluster.config.node import Config

IDLE_PROCESS_BYTES = 90 * MIB
"""The interpreter, the libraries and the threads of one process."""
FIXED_CACHE_BYTES = 128 * MIB
"""The caches and queues whose sizes do not depend on the budget: paths, principals, stream metadata, producer states,
decoded blocks, notifications and messages to peers."""
STATE_VIEW_BYTES = 142 * MIB
"""The materializations of ``view=state``: two of the largest history in each size class."""
SIZE_CLASS_BYTES = 2 * MIB
"""The largest page of the smaller size class."""
PAGE_EXPANSION = 5
"""The memory of a page with all its cached encodings, as a multiple of its size."""
CONNECTION_BYTES = 24 * KIB
TLS_CONNECTION_BYTES = 64 * KIB
GRPC_CALL_BYTES = 48 * KIB
"""One open call. Measured: 31 to 40 KiB, depending on the method, plus up to 8 KiB of metadata."""
FOLLOW_READ_BYTES = 6 * KIB
"""One live read in a ``Follow`` call. Measured: 5.4 KiB, if no other read follows its stream."""
MULTIPLEXED_READ_BYTES = 11 * KIB
"""One live read in a multiplexed read. Measured: 10.4 KiB, if no other read follows its stream."""
YJS_PROCESS_BYTES = 24 * MIB
"""An idle subprocess that validates or merges Yjs updates."""
YJS_PAYLOAD_COPIES = 4
"""The number of copies of the encoded updates that such a subprocess holds."""
PROXY_REQUEST_BYTES = 256 * KIB
"""The read buffer, the recorder's buffer and the connection of one upstream request."""


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    """The memory of all processes of a node or gateway, in bytes.

    Attributes:
        normal_bytes: The need under normal load, excluding connections.
        connection_bytes: The need of each waiting connection.
        shares: The most that each component can hold.
    """

    normal_bytes: int
    connection_bytes: int
    shares: dict[str, int]

    @property
    def ceiling_bytes(self) -> int:
        """The need if every limit is reached at once."""
        return sum(self.shares.values())

    def to_comments(self) -> str:
        """Return the plan as TOML comments."""
        lines = [
            f"Memory under normal load: {to_mib(self.normal_bytes)} MiB, "
            f"plus {self.connection_bytes // KIB} KiB per waiting connection.",
            f"Memory ceiling: {to_mib(self.ceiling_bytes)} MiB, if every limit is reached at once:",
            *(f"{to_mib(size):8} MiB  {name}" for name, size in self.shares.items()),
        ]
        return "".join(f"# {line}\n" for line in lines)


def to_mib(size: int) -> int:
    """Return a size in MiB, rounded up."""
    return -(-size // MIB)


def plan_memory(config: Config | GatewayConfig) -> MemoryPlan:
    """Return the plan for a configuration, including the processes of its shards or workers."""
    if isinstance(config, GatewayConfig):
        process_count = config.workers
    elif config.is_supervisor:
        process_count = config.shards
        config = shard_config(config, 0, config.data_dir)
    else:
        process_count = 1
    limits = config.limits
    connection_bytes = CONNECTION_BYTES if config.tls is None else TLS_CONNECTION_BYTES
    shares = {"Interpreter and fixed caches": IDLE_PROCESS_BYTES + FIXED_CACHE_BYTES}
    if isinstance(config, Config):
        shares |= _plan_storage(config)
    if isinstance(config, GatewayConfig) or config.shards > 1:
        cache_bytes = limits.shares.tail_cache_bytes
        shares["Pages of other processes"] = cache_bytes + _plan_held_pages(cache_bytes // 2, limits)
    shares |= _plan_requests(limits, connection_bytes)
    if config.proxy.secrets:
        shares["Proxy"] = config.proxy.max_requests * PROXY_REQUEST_BYTES + limits.shares.proxy_body_bytes
    if isinstance(config, Config) or config.grpc is not None:
        shares |= _plan_grpc(limits, connection_bytes)
    shares = {name: process_count * size for name, size in shares.items()}
    normal_bytes = process_count * (limits.memory_budget + IDLE_PROCESS_BYTES + FIXED_CACHE_BYTES)
    if process_count > 1:
        shares["Supervising process"] = IDLE_PROCESS_BYTES
    return MemoryPlan(normal_bytes, connection_bytes, shares)


def _plan_storage(config: Config) -> dict[str, int]:
    shares = config.limits.shares
    plan = {
        "Block cache": shares.cache_bytes,
        "Memtables": 4 * shares.flush_bytes,
        "Pages": shares.page_cache_bytes + _plan_held_pages(shares.page_bytes, config.limits),
        "Index of a state compaction": shares.state_index_bytes,
        # One subprocess for each of three size classes. The smallest class needs little for its decoded updates.
        "Yjs compaction": (
            3 * YJS_PROCESS_BYTES
            + 2 * shares.yjs_merge_bytes
            + YJS_PAYLOAD_COPIES * (YJS_SEGMENT_BYTES + max(YJS_SEGMENT_BYTES, config.limits.max_append_bytes))
        ),
    }
    if config.shards > 1:
        plan["Inherited data of forks"] = shares.inherited_bytes
    if config.bucket is not None:
        plan["Bucket transfers"] = 2 * shares.cold_block_bytes + 5 * shares.cold_object_bytes
    return plan


def _plan_held_pages(class_bytes: int, limits: Limits) -> int:
    """Return the memory of a ``PageBudget``. Each of its two size classes may exceed its share by two pages."""
    largest_pages_bytes = SIZE_CLASS_BYTES + limits.max_append_bytes
    return 2 * class_bytes + 2 * PAGE_EXPANSION * largest_pages_bytes


def _plan_requests(limits: Limits, connection_bytes: int) -> dict[str, int]:
    shares = limits.shares
    # Clients without credentials have their own budget. They are one principal, so they use one allowance.
    upload_bytes = (TRANSFER_RESERVE_ALLOWANCES + 1) * limits.upload_allowance_bytes
    response_reserve_bytes = TRANSFER_RESERVE_ALLOWANCES * limits.response_allowance_bytes
    decompression_bytes = SIZE_CLASS_BYTES + limits.max_append_bytes
    return {
        "Writes in flight": 3 * limits.max_inflight_bytes,
        "Held requests, and uploads over their limits": shares.held_request_bytes + upload_bytes + decompression_bytes,
        # Three size classes each have half of the limit.
        "Yjs updates and awareness": 3 * limits.max_inflight_bytes // 2 + shares.awareness_bytes,
        "Yjs validation": 3 * YJS_PROCESS_BYTES + YJS_PAYLOAD_COPIES * limits.max_append_bytes,
        # Stalled responses are dropped at three times the budget, except for those that fit into the reserve.
        "Unsent responses": max(3 * limits.max_unsent_bytes, limits.max_unsent_bytes + response_reserve_bytes),
        "State views": STATE_VIEW_BYTES,
        "Multiplexed reads": MAX_READS_PER_NODE * MULTIPLEXED_READ_BYTES + shares.followed_stream_bytes,
        "HTTP connections": limits.max_connections * connection_bytes,
        "HTTP request heads and unread bodies": (
            limits.max_connections * limits.max_header_bytes + shares.unread_body_bytes
        ),
        "HTTP clients without credentials": (
            UnauthenticatedLimits.for_http(limits).buffered_bytes + limits.max_append_bytes
        ),
    }


def _plan_grpc(limits: Limits, connection_bytes: int) -> dict[str, int]:
    grpc = GrpcLimits.from_limits(limits)
    return {
        "gRPC connections and calls": (
            grpc_connections(limits.max_connections) * connection_bytes + GRPC_CALLS * GRPC_CALL_BYTES
        ),
        # The relay pauses the largest senders at one and a half times the budget. The reserve adds to that.
        "gRPC requests": (
            3 * grpc.unfinished_bytes // 2 + RESERVE_ALLOWANCES * grpc.unfinished_allowance_bytes + grpc.open_call_bytes
        ),
        "gRPC live reads": MAX_READS_PER_NODE * FOLLOW_READ_BYTES + limits.shares.followed_stream_bytes,
        "gRPC clients without credentials": UnauthenticatedLimits.for_grpc(grpc).buffered_bytes,
    }
