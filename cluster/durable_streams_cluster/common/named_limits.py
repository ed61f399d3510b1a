"""The name of every limit on load, and the registry of their use and their rejections.

``Overloaded`` and ``FairCapacity`` both require a ``Limit``, so every rejection for overload has a name. That name
appears in the error, in the metrics and in the alert. The reference of the limits is generated from ``Limit``.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import NamedTuple, Protocol


class LimitGroup(Enum):
    """A set of limits for which an operator takes the same action; see the runbook."""

    PRINCIPAL = "Per principal"
    WRITES = "Writes"
    READS = "Reads"
    CONNECTIONS = "Connections and calls"
    UNAUTHENTICATED = "Clients without credentials"
    SUBSCRIPTIONS = "Subscriptions"
    OTHER = "Other"


_PRINCIPAL = LimitGroup.PRINCIPAL
_WRITES = LimitGroup.WRITES
_READS = LimitGroup.READS
_CONNECTIONS = LimitGroup.CONNECTIONS
_UNAUTHENTICATED = LimitGroup.UNAUTHENTICATED
_SUBSCRIPTIONS = LimitGroup.SUBSCRIPTIONS
_OTHER = LimitGroup.OTHER
_SHARE = "[Memory share](#memory)"


class Limit(Enum):
    """A limit on load.

    Attributes:
        group: The action that relieves the limit.
        description: What the limit counts, as a plural noun phrase that can follow "too many".
        capacity: The default capacity for the documentation, in Markdown.
    """

    REQUEST_RATE = (_PRINCIPAL, "requests per second", "`requests-per-second`")
    APPEND_RATE = (_PRINCIPAL, "appended bytes per second", "`append-bytes-per-second`")
    LIVE_READS = (_PRINCIPAL, "concurrent live reads", "`live-reads`")

    REQUEST_BODY_BYTES = (_WRITES, "request bytes in flight", _SHARE)
    WRITE_BYTES = (_WRITES, "bytes of writes in flight", _SHARE)
    WRITES = (_WRITES, "writes in flight", "20,000")
    WRITE_QUEUE = (_WRITES, "seconds of waiting in the write backlog", "3")
    HEARTBEATS = (_WRITES, "lease heartbeats in flight", "20,000")
    LEADER_WRITE_BYTES = (_WRITES, "bytes of writes in flight on the leader", "96 MiB")
    HELD_REQUEST_BYTES = (_WRITES, "bytes of requests that wait for another limit", _SHARE)
    YJS_UPDATE_BYTES = (_WRITES, "bytes of Yjs updates in flight", _SHARE)
    PENDING_FORKS = (_WRITES, "pending forks of one owner", "1,000")
    WRITES_PER_FORK = (_WRITES, "writes that wait for one fork", "1,000")

    RESPONSE_BYTES = (_READS, "response bytes buffered for slow readers", _SHARE)
    PAGE_BYTES = (_READS, "bytes of large reads in progress", _SHARE)
    INHERITED_BYTES = (_READS, "bytes that forks read from other shards", _SHARE)
    BUCKET_BYTES = (_READS, "bytes being read from the bucket", _SHARE)
    FOLLOWED_STREAM_BYTES = (_READS, "bytes of followed stream paths", _SHARE)
    AWARENESS_BYTES = (_READS, "bytes of Yjs awareness updates", _SHARE)
    GRPC_LIVE_READS = (_READS, "live reads over gRPC", "20,000")
    READS_PER_CALL = (_READS, "live reads on one call", "10,000")
    MULTIPLEXED_READS = (_READS, "multiplexed reads", "20,000")
    READS_PER_REQUEST = (_READS, "open streams in one request", "1,000")

    HTTP_CONNECTIONS = (_CONNECTIONS, "HTTP connections", "10,000 (`max-connections`)")
    UNREAD_BODY_BYTES = (_CONNECTIONS, "body bytes of pipelined requests and of reads", _SHARE)
    GRPC_CONNECTIONS = (_CONNECTIONS, "gRPC connections", "1,000, or 1/8 of `max-connections`")
    GRPC_CALLS = (_CONNECTIONS, "open gRPC calls", "10,000")
    SLOW_GRPC_REQUESTS = (_CONNECTIONS, "slowly arriving gRPC requests", _SHARE)
    UNFINISHED_GRPC_BYTES = (_CONNECTIONS, "bytes of unfinished gRPC messages", _SHARE)
    OPEN_CALL_BYTES = (_CONNECTIONS, "request bytes of open gRPC calls", _SHARE)
    LINK_REQUESTS = (_CONNECTIONS, "requests on one link", "40,000")
    LINK_LIVE_READS = (_CONNECTIONS, "live reads on one link", "40,000")
    LINK_REPLY_BYTES = (_CONNECTIONS, "reply bytes queued on one link", "8 MiB")
    CONTROL_LINK_BYTES = (_CONNECTIONS, "request bytes on one control link", "32 MiB")

    UNAUTHENTICATED_CONNECTIONS = (
        _UNAUTHENTICATED,
        "connections without credentials",
        "1/8 of a listener's (`max-unauthenticated-connections`)",
    )
    UNAUTHENTICATED_BUFFER_BYTES = (_UNAUTHENTICATED, "buffered bytes without credentials", _SHARE)
    UNAUTHENTICATED_BODY_BYTES = (_UNAUTHENTICATED, "request bytes without credentials", "`max-append-bytes`")
    UNAUTHENTICATED_RESPONSE_BYTES = (_UNAUTHENTICATED, "gRPC response bytes without credentials", "4 MiB")
    UNAUTHENTICATED_CALLS = (_UNAUTHENTICATED, "gRPC calls without credentials", "500")
    UNAUTHENTICATED_READS = (_UNAUTHENTICATED, "live reads without credentials", "500")

    SUBSCRIPTIONS = (_SUBSCRIPTIONS, "subscriptions", "10,000")
    SUBSCRIPTIONS_PER_OWNER = (_SUBSCRIPTIONS, "subscriptions of one owner", "1,000")
    OVERLAPPING_PATTERNS = (_SUBSCRIPTIONS, "patterns of one owner that can match the same stream", "16")
    LINKED_STREAMS = (_SUBSCRIPTIONS, "streams that one owner's subscriptions link explicitly", "50,000")
    LINKED_PATH_BYTES = (_SUBSCRIPTIONS, "bytes of paths that one owner's subscriptions link explicitly", "8 MiB")

    PROXY_REQUESTS = (_OTHER, "upstream requests in flight", "1,000 (`proxy.max-requests`)")
    PROXY_BODY_BYTES = (_OTHER, "body bytes of upstream requests", _SHARE)
    REVOKED_SUBJECTS = (_OTHER, "revoked subjects", "100,000")
    BACKUPS = (_OTHER, "backups in progress", "1")
    READ_ATTEMPTS = (_OTHER, "attempts to read a stream that is being trimmed", "A few for each read")

    def __init__(self, group: LimitGroup, description: str, capacity: str) -> None:
        self.group = group
        self.description = description
        self.capacity = capacity

    @property
    def label(self) -> str:
        """The name of the limit in errors and metrics."""
        return self.name.lower()


class Usage(NamedTuple):
    """The use and the capacity of one instance of a limit, in the unit of the limit's description."""

    used: float
    capacity: float


class Resource(Protocol):
    """An instance of a limit that may be short-lived, such as that of one link."""

    limit: Limit
    used: int
    capacity: int


def fullest(usages: Iterable[Usage]) -> Usage:
    """Return the usage that is closest to its capacity, or zero of zero if there is none."""
    return max(usages, key=_fraction_and_capacity, default=Usage(0, 0))


def _fraction_and_capacity(usage: Usage) -> tuple[float, float]:
    fraction = usage.used / usage.capacity if usage.capacity else usage.used
    return fraction, usage.capacity


class LimitRegistry:
    """The limits of one process. It reads their use on demand, from the components that enforce them.

    Attributes:
        rejections: The number of requests that each limit has rejected, and of connections or data that it has dropped.
        resources_in_use: The resources whose use is not zero. A resource adds and removes itself, so an idle one needs
            no closing, and one that has leaked remains visible after its owner is gone.
    """

    def __init__(self) -> None:
        self.rejections = Counter[Limit]()
        self.resources_in_use: dict[Resource, None] = {}
        self._resource_capacities: dict[Limit, int] = {}
        self._measures: list[tuple[Limit, Callable[[], Usage]]] = []

    def register(self, limit: Limit, measure: Callable[[], Usage]) -> None:
        """Add an instance of a limit that lasts as long as the process. ``measure`` must not block."""
        self._measures.append((limit, measure))

    def declare(self, limit: Limit, capacity: int) -> None:
        """Record the capacity of a limit's resources, which is reported while none is in use."""
        self._resource_capacities[limit] = capacity

    def measure(self) -> dict[Limit, Usage]:
        """Return the usage of each limit. If it has several instances, return that of the fullest."""
        usages: dict[Limit, list[Usage]] = {}
        for limit, usage in self._measure_instances():
            usages.setdefault(limit, []).append(usage)
        return {limit: fullest(instances) for limit, instances in usages.items()}

    def _measure_instances(self) -> Iterator[tuple[Limit, Usage]]:
        for limit, measure in self._measures:
            yield limit, measure()
        for limit, capacity in self._resource_capacities.items():
            yield limit, Usage(0, capacity)
        for resource in self.resources_in_use:
            yield resource.limit, Usage(resource.used, resource.capacity)
