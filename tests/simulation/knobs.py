"""Node settings for the simulation, and the production constants that a seed may override."""

from random import Random
from typing import Any

from durable_streams_cluster.cold_tier import sweeper, uploader
from durable_streams_cluster.common import limits
from durable_streams_cluster.config.prefix_policies import Policies, Policy
from durable_streams_cluster.features.state import compactor as state_compactor
from durable_streams_cluster.features.subscriptions import compactor, leases
from durable_streams_cluster.features.subscriptions import model as subscriptions
from durable_streams_cluster.features.yjs import compactor as yjs_compactor
from durable_streams_cluster.raft import progress
from durable_streams_cluster.replica import (
    conf_change,
    feature_level,
    forwarding,
    log_compaction,
    proposer,
    replica,
    sessions,
    snapshots,
)
from durable_streams_cluster.service import backup_holds, cold_reader, pins, prefix_rewriter
from durable_streams_cluster.streams import blocks, packing
from durable_streams_cluster.streams import compaction as stream_compaction
from durable_streams_cluster.transport import codec

STATE_STREAM = "rows"
"""Path of the State Protocol stream."""
POLICIES = Policies({STATE_STREAM: Policy(compact_state=600, validate_state_events=True)})
YJS_COMPACTION_BYTES = 300
"""Size of a Yjs document's updates, in bytes, that triggers compaction."""
LARGE_ENTRY_BYTES = 1_300
"""Size above which an entry is sent on its own. With its overhead, an append of a few hundred bytes exceeds it."""
LOW_INFLIGHT_BYTES = 6_000
"""An in-flight limit that is low enough to make the leader reject proposals."""
KNOBS: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (proposer, "MAX_INFLIGHT_BYTES", (LOW_INFLIGHT_BYTES, 1 << 26, 1 << 26)),
    (log_compaction, "RETAINED_LOG_BYTES", (1_500, 6_000, 30_000, 1 << 24)),
    (log_compaction, "MAX_PINNED_LOG_BYTES", (10_000, 1 << 24)),
    (snapshots, "CHUNK_PAIRS", (3, 30, 250)),
    (snapshots, "SEND_TIMEOUT_TICKS", (20, 200)),
    (snapshots, "RESEND_TICKS", (7, 200)),
    (snapshots, "WINDOW_BYTES", (300, 1 << 20)),
    (forwarding, "MAX_ENTRY_BYTES", (LARGE_ENTRY_BYTES, 1 << 20)),
    (codec, "BULK_THRESHOLD_BYTES", (codec.BULK_THRESHOLD_BYTES,)),
    (progress, "LARGE_MESSAGE_BYTES", (progress.LARGE_MESSAGE_BYTES,)),
    (snapshots, "SWEEP_KEYS", (5, 64)),
    (conf_change, "CATCH_UP_TICKS", (10, 30, 100)),
    (conf_change, "REPLACE_TIMEOUT_TICKS", (100, 400)),
    (feature_level, "ROLLBACK_WINDOW_MS", (0, 3_000)),
    (state_compactor, "MIN_EVENT_AGE_MS", (0, 1_000, 5_000)),
    (prefix_rewriter, "PART_RECORDS", (1, 5)),
    (compactor, "COMPACTION_THRESHOLD_BYTES", (1_000, 1 << 16)),
    (subscriptions, "MAX_LINKS_PER_RECORD", (1, 2_000)),
    (leases, "MAX_RETRY_DELAY_MS", (4_000,)),
    (leases, "MAX_REDELIVERY_DELAY_MS", (4_000,)),
    (yjs_compactor, "YJS_SEGMENT_BYTES", (200, 1 << 20)),
    (stream_compaction, "TOMBSTONE_RETENTION_MS", (0, 2_000, 10**9)),
)
"""Module, name and candidate values of each production constant that a seed may override."""
SHARDING_KNOBS: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (pins, "AUDIT_DELAY_MS", (0, 0, 1_000, 4_000)),
    (backup_holds, "MAX_HOLD_MS", (1_000, 3_000)),
    (sessions, "MAX_OUTCOMES", (10, 40_000, 40_000)),
)
"""The same for the constants that only sharded seeds override."""
PACKING_KNOBS: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (packing, "MIN_PACK_BYTES", (1, 50, 500)),
    (blocks, "MAX_BLOCK_APPENDS", (4, 16, 4_096)),
)
"""The same for the seeds that pack."""
BUCKET_KNOBS: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (limits, "MAX_COLD_OBJECT_BYTES", (1_000, 5_000, 1 << 20)),
    (uploader, "MAX_RETRY_DELAY_S", (1, 8)),
    (sweeper, "MIN_FORGET_DELAY_MS", (0,)),
    (cold_reader, "MAX_GAP_BYTES", (0, 1 << 18)),
    (cold_reader, "MAX_WINDOW_BYTES", (2_000, 1 << 22)),
)
"""The same for the seeds that have a bucket."""
BUSY_LEADER_KNOB = (replica, "MIN_WRITES_TO_SEND_FIRST", (1, 2, 4))
"""The same for the last seeds. The simulated clients are too few to reach the production value."""
FIRST_PACKING_SEED = 40
FIRST_BUCKET_SEED = 100
FIRST_BUSY_LEADER_SEED = 130
FIRST_LIFETIME_SEED = 200


def is_packing_seed(seed: int) -> bool:
    """Return whether a seed packs, as two thirds do.

    The first plain and sharded seeds never pack. They detect most planted bugs, and stay valid if packing changes.
    """
    number = seed % 1_000_000
    return number >= FIRST_PACKING_SEED and number % 3 != 2


def is_cold_cache_seed(seed: int) -> bool:
    """Return whether the stores of a seed must load their data before using it, as those of every fourth seed must."""
    return seed % 4 == 3


def is_bucket_seed(seed: int) -> bool:
    """Return whether a seed has a bucket, as half of the packing seeds do, except for the first ones."""
    number = seed % 1_000_000
    return number >= FIRST_BUCKET_SEED and number % 3 == 1


def is_lifetime_seed(seed: int) -> bool:
    """Return whether a seed changes lifetimes, as all do except for the first ones, which detect other planted bugs."""
    return seed % 1_000_000 >= FIRST_LIFETIME_SEED


def randomize_knobs(seed: int, random: Random) -> None:
    """Override the production constants with random values. ``world.simulated_environment`` restores them."""
    for module, name, values in KNOBS:
        setattr(module, name, random.choice(values))
    if seed % 1_000_000 >= FIRST_BUSY_LEADER_SEED:
        module, name, values = BUSY_LEADER_KNOB
        setattr(module, name, random.choice(values))
    if forwarding.MAX_ENTRY_BYTES == LARGE_ENTRY_BYTES:
        codec.BULK_THRESHOLD_BYTES = LARGE_ENTRY_BYTES + 200
        progress.LARGE_MESSAGE_BYTES = 300
