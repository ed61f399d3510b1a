"""What nodes are configured with, and which bounds of production code a seed may change."""

from random import Random
from typing import Any

from durable_streams_cluster.config.prefix_policies import Policies, Policy
from durable_streams_cluster.features.state import compactor as of_streams
from durable_streams_cluster.features.subscriptions import compactor, leases
from durable_streams_cluster.features.subscriptions import model as subscriptions
from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.raft import progress
from durable_streams_cluster.replica import conf_change, feature_level, forwarding, log_compaction, proposer, snapshots
from durable_streams_cluster.service import prefix_rewriter
from durable_streams_cluster.streams import compaction as changes
from durable_streams_cluster.transport import codec

ROWS = "rows"
"""The path of a stream of change events."""
POLICIES = Policies({ROWS: Policy(compact_state=600)})
MERGED_AFTER = 300
"""Bytes of updates of a document."""
LONE_BYTES = 1_300
"""What is larger travels apart from the rest: an append of some hundred bytes is counted with what may be around it."""
FULL_BYTES = 6_000
"""So few in flight make a leader refuse."""
BOUNDS: tuple[tuple[Any, str, tuple[int, ...]], ...] = (
    (proposer, "MAX_INFLIGHT_BYTES", (FULL_BYTES, 1 << 26, 1 << 26)),
    (log_compaction, "RETAINED_LOG_BYTES", (1_500, 6_000, 30_000, 1 << 24)),
    (log_compaction, "MAX_PINNED_LOG_BYTES", (10_000, 1 << 24)),
    (snapshots, "CHUNK_PAIRS", (3, 30, 250)),
    (snapshots, "SEND_TIMEOUT_TICKS", (20, 200)),
    (snapshots, "RESEND_TICKS", (7, 200)),
    (snapshots, "WINDOW_BYTES", (300, 1 << 20)),
    (forwarding, "MAX_ENTRY_BYTES", (LONE_BYTES, 1 << 20)),
    (codec, "LARGE_BYTES", (codec.LARGE_BYTES,)),
    (progress, "LONE_BYTES", (progress.LONE_BYTES,)),
    (snapshots, "SWEEP_KEYS", (5, 64)),
    (conf_change, "CATCH_UP_TICKS", (10, 30, 100)),
    (conf_change, "REPLACE_TIMEOUT_TICKS", (100, 400)),
    (feature_level, "ROLLBACK_WINDOW_MS", (0, 3_000)),
    (of_streams, "MIN_EVENT_AGE_MS", (0, 1_000, 5_000)),
    (prefix_rewriter, "PART_APPENDS", (1, 5)),
    (compactor, "COMPACTION_THRESHOLD_BYTES", (1_000, 1 << 16)),
    (subscriptions, "MAX_LINKS_PER_RECORD", (1, 2_000)),
    (leases, "MAX_RETRY_DELAY_MS", (4_000,)),
    (leases, "MAX_REDELIVERY_DELAY_MS", (4_000,)),
    (merge_worker, "TARGET_UPDATE_BYTES", (50, 1 << 20)),
    (changes, "KEEPS_DELETIONS_MS", (0, 2_000, 10**9)),
)
"""Of production code, with what a seed may set them to."""


def set_bounds(draw: Random) -> None:
    """Change them, until the seed is over."""
    for module, name, values in BOUNDS:
        setattr(module, name, draw.choice(values))
    if forwarding.MAX_ENTRY_BYTES == LONE_BYTES:
        codec.LARGE_BYTES, progress.LONE_BYTES = LONE_BYTES + 200, 300
