"""The settings from which a server derives its ``Limits``."""

from dataclasses import asdict, dataclass

from durable_streams_cluster.common.limits import (
    MAX_APPEND_BYTES,
    MAX_CONNECTIONS,
    MIB,
    MIN_CONNECTIONS,
    MIN_MEMORY_BUDGET,
    Limits,
    MemoryShares,
)
from durable_streams_cluster.config.schema import LIMITS
from durable_streams_cluster.config.sources import Values
from durable_streams_cluster.config.value_types import DURATION, SIZE, int_between


@dataclass(frozen=True, slots=True)
class LimitSettings:
    """The configurable limits of nodes and gateways."""

    long_poll_timeout_s: float = LIMITS.flag("long-poll-timeout", DURATION, "30s", "how long a long-poll read waits")
    sse_lifetime_s: float = LIMITS.flag(
        "sse-lifetime", DURATION, "60s", "how long a live=sse response lasts before the client must reconnect"
    )
    max_append_bytes: int = LIMITS.flag(
        "max-append-bytes", SIZE, "16MiB", "maximum append size; at most 64MiB and at most 1/12 of --memory-budget"
    )
    max_catch_up_bytes: int = LIMITS.flag(
        "max-catch-up-bytes",
        SIZE,
        "64MiB",
        "how much data one catch-up read over HTTP returns; at least 1MiB. The response is streamed, so a higher "
        "value needs no more memory",
    )
    memory_budget: int = LIMITS.flag(
        "memory-budget",
        SIZE,
        "512MiB",
        "memory that is divided among the caches and requests; `config check` prints what the process needs in total",
    )
    max_connections: int = LIMITS.setting(
        "max-connections",
        int_between(MIN_CONNECTIONS, MAX_CONNECTIONS),
        "10000",
        "maximum concurrent HTTP connections, including live readers; further ones get 503",
    )
    max_unauthenticated_connections: int = LIMITS.setting(
        "max-unauthenticated-connections",
        int_between(0, MAX_CONNECTIONS),
        "0",
        "with an auth file, how many HTTP connections may stay open without credentials, including anonymous live "
        "readers; 0 allows an eighth of max-connections",
    )
    drain_timeout_s: float = LIMITS.setting(
        "drain-timeout", DURATION, "10s", "how long in-flight requests may take to finish after SIGTERM"
    )

    def to_limits(self, values: Values) -> Limits:
        """Return the limits, whose fields have the same names. Raises ConfigError.

        The in-flight limit derives from the memory budget and must fit the largest append.
        """
        append = self.max_append_bytes
        budget = self.memory_budget
        if append > MAX_APPEND_BYTES:
            bound = f"{MAX_APPEND_BYTES // MIB}MiB ({MAX_APPEND_BYTES} bytes)"
            values.reject("max-append-bytes", f"{append} bytes exceeds the maximum of {bound}")
        if self.max_catch_up_bytes < MIB:
            values.reject("max-catch-up-bytes", f"{self.max_catch_up_bytes} bytes is below the minimum of 1MiB")
        if budget < MIN_MEMORY_BUDGET:
            values.reject("memory-budget", f"{budget} bytes is below the minimum of {MIN_MEMORY_BUDGET // MIB}MiB")
        shares = MemoryShares.from_budget(budget)
        if append > shares.inflight_bytes:
            rule = f"{append} bytes exceeds the in-flight limit of {shares.inflight_bytes} bytes"
            values.reject("max-append-bytes", f"{rule}; raise memory-budget (now {budget} bytes)")
        return Limits(**asdict(self), max_inflight_bytes=shares.inflight_bytes, max_unsent_bytes=shares.unsent_bytes)
