"""The state that a node derives for one subscription from its log and its streams."""

from collections.abc import Collection, Iterator

from durable_streams_client.types import DeliveryFailure
from durable_streams_cluster.auth.scopes import Scopes
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.features.subscriptions.model import (
    INTERRUPTED_TERM,
    Definition,
    StoredCheckpoint,
    StreamState,
    Subscription,
)
from durable_streams_cluster.features.subscriptions.patterns import Pattern
from durable_streams_cluster.features.subscriptions.pending import PendingStreams
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.offsets import START, Offset

LOG_PREFIX = f"{RESERVED_PREFIX}subscriptions/"


class IndexedSubscription(Subscription):
    """A subscription together with its log position and its pending streams."""

    __slots__ = (
        "__weakref__",
        "coverage_cache",
        "delayed",
        "explicit_path_bytes",
        "explicit_paths",
        "failing",
        "log_path",
        "offset",
        "owner",
        "pattern",
        "pending",
        "ref",
        "remote_resets",
        "remote_streams",
        "started",
        "trimmed",
    )

    def __init__(self, name: str, ref: StreamRef, owner: str | None) -> None:
        super().__init__(name)
        self.log_path = LOG_PREFIX + name
        self.ref = ref
        """The log stream. A subscription that is recreated under the same name has a different one."""
        self.owner = owner
        """The tenant or principal that is charged for the subscription. None without authentication."""
        self.offset: Offset = START
        """Offset up to which the log has been applied."""
        self.pattern: Pattern | None = None
        self.explicit_paths: dict[str, None] = {}
        """Paths of the explicitly linked streams, as an ordered set."""
        self.explicit_path_bytes = 0
        """Total size of ``explicit_paths`` and of the paths in the spec, which remain after they are unlinked."""
        self.pending = PendingStreams()
        """Paths of the streams with unacknowledged data, except for those in ``delayed``."""
        self.started: dict[str, StoredCheckpoint] = {}
        """The running checkpoints of pending streams. If no worker holds such a stream, it was lost or interrupted."""
        self.failing: dict[str, StoredCheckpoint] = {}
        """The checkpoints of the streams whose next message has failed, by path."""
        self.delayed: dict[str, int] = {}
        """The cluster time at which the backoff of a failing stream ends, by path."""
        self.remote_streams: dict[str, StreamState] = {}
        """The last reported state of each pending stream that is on another shard."""
        self.trimmed: dict[str, StreamState] = {}
        """The streams that lost all their pending data, until the leader has decided whether to log a warning."""
        self.remote_resets = 0
        """Number of times that ``remote_streams`` had to be rebuilt. It is incomplete until the next flush."""
        self.coverage_cache: dict[Scopes, bool] = {}
        """Cache of whether given scopes cover the subscription. A change of the links replaces the dictionary."""

    @property
    def checked_definition(self) -> Definition:
        """The definition, for callers that know that the subscription has been fully created."""
        assert self.definition is not None
        return self.definition

    @property
    def creator(self) -> str | None:
        """The principal that may modify the subscription. Until the creation is complete, this is the owner."""
        return self.definition.creator if self.definition is not None else self.owner

    @property
    def last_error(self) -> DeliveryFailure | None:
        """The failure of the last wake, or else of one of the failing messages."""
        if self.lease.last_error is not None or not self.failing:
            return self.lease.last_error
        path, stored = next(reversed(self.failing.items()))
        return DeliveryFailure(f"{path}: {stored.checkpoint.error}", stored.time_ms)

    @property
    def exclusive_holder(self) -> str | None:
        """The worker that holds the lease on the whole subscription."""
        return self.lease.wake.holder if self.lease.wake is not None else None

    def find_tenant(self, path: str) -> str:
        """Return the directory at the first wildcard of a shared subscription's pattern, or else an empty string."""
        if not self.is_shared or self.pattern is None or not path.startswith(self.pattern.prefix):
            return ""
        directory, separator, _ = path.removeprefix(self.pattern.prefix).lstrip("/").partition("/")
        return directory if separator else ""

    def list_held(self) -> Collection[str]:
        """Return the streams that workers hold. An exclusive lease stores none, so its running attempts count."""
        if self.exclusive_holder is None:
            return self.holders
        return {path for path, stored in self.started.items() if stored.term != INTERRUPTED_TERM}

    def iter_unheld(self) -> Iterator[str]:
        """Yield the pending streams that no claim of a shared subscription holds."""
        return (path for path in self.pending if path not in self.holders)

    def measure_longest_wait_ms(self, now_ms: int) -> int:
        """Return the longest time for which a pending stream has been waiting for a worker, at a cluster time."""
        if self.definition is None or self.definition.spec.type != "pull-wake":
            return 0
        held = self.list_held()
        waiting = (since_ms for path, since_ms in self.pending.iter_by_age() if path not in held)
        return max(now_ms - next(waiting, now_ms), 0)
