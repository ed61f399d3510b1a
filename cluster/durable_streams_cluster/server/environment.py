"""The sources of nondeterminism that a node's services depend on."""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random, SystemRandom

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.driver.disk_io import Disk
from durable_streams_cluster.features.interface import Feature
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.server.features import FEATURES
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.telemetry.metrics import Metrics


def _create_replica(identity: ReplicaIdentity, kv: Kv, now: Now) -> NodeReplica:
    return Replica(identity, kv, now, random=SystemRandom().randrange)


def open_bucket(url: str, metrics: Metrics) -> Bucket:
    """Open a real bucket. Raises ConfigError."""
    from durable_streams_cluster.storage.object_store import ObjectStoreBucket  # Most nodes need not load the library.

    bucket = ObjectStoreBucket(url)
    metrics.register(bucket.collect_metrics)
    return bucket


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The clocks, randomness, threads and subprocesses of a node. The defaults are those of a real process.

    Attributes:
        clock: The source of time.
        rng: The source of run IDs, keys and tokens. It must be cryptographically secure.
        create_replica: Builds the replica, with its Raft settings and its source of election timeouts.
        create_disk: Builds the runner of the store's blocking calls.
        open_bucket: Opens the bucket at a URL, and registers its metrics.
        features: The features to serve. Some of them start subprocesses or send HTTP requests.
    """

    clock: Clock = field(default_factory=SystemClock)
    rng: Random = field(default_factory=SystemRandom)
    create_replica: Callable[[ReplicaIdentity, Kv, Now], NodeReplica] = _create_replica
    create_disk: Callable[[Kv, AbstractEventLoop], Disk] = Disk
    open_bucket: Callable[[str, Metrics], Bucket] = open_bucket
    features: Sequence[Feature] = FEATURES
