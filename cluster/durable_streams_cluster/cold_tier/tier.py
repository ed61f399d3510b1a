"""The wiring of the cold tier on one node, with its startup checks and its metrics."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from random import Random

from durable_streams_cluster.cold_tier.checks import check_not_rolled_back
from durable_streams_cluster.cold_tier.losses import LossMonitor
from durable_streams_cluster.cold_tier.offloader import Offloader
from durable_streams_cluster.cold_tier.ownership import Placement, PrefixOwner
from durable_streams_cluster.cold_tier.rows import find_newest_live_row
from durable_streams_cluster.cold_tier.sweeper import Sweeper
from durable_streams_cluster.cold_tier.uploader import Uploader
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.packer import Pacer, StreamSelector
from durable_streams_cluster.storage.bucket import Bucket, BucketRefused, check_access
from durable_streams_cluster.streams.task_index import TaskIndex
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge
from durable_streams_cluster.telemetry.supervisor import Task
from durable_streams_proto.v1.peer_pb2 import BucketStatus

log = logging.getLogger(__name__)

MAX_DELETION_DELAY_S = 24 * 3600.0
"""Time for which a retired object stays in the bucket, for running backups and lagging replicas."""
DELETION_DELAY_FRACTION = 1 / 4
"""Upper limit on that time, as a fraction of ``erase-within``."""
PROBE_INTERVAL_S = 5.0
READ_ONLY_TASKS = ("bucket-claim", "bucket-sweep", "bucket-recheck")
"""The leader tasks that continue on a read-only shard."""


class ColdTier:
    """The cold tier of a node that has a bucket.

    Attributes:
        leader_tasks: The tasks that the active leader must call periodically.
    """

    def __init__(
        self,
        *,
        config: Config,
        group: GroupHandle,
        bucket: Bucket,
        reader: ColdReader,
        cluster: str,
        placement: Callable[[], Placement],
        rng: Random,
    ) -> None:
        assert config.bucket is not None
        self._group = group
        self._url = config.bucket
        self._bucket = bucket
        self._reader = reader
        self._cluster = cluster
        self._is_read_failing = False
        # On a low disk, appends depend on the space that uploads free. Mere reads must not slow those down.
        pacer = self._pacer = Pacer(group.metrics, is_urgent=lambda: group.disk_pressure > DiskPressure.NORMAL)
        owner = self._owner = PrefixOwner(group, bucket, config.bucket, cluster, placement, rng)
        uploader = self.uploader = Uploader(group, bucket, owner, pacer, rng, config.limits.shares.cold_object_bytes)
        losses = self.losses = LossMonitor(group, bucket, reader, pacer)
        sweeper = self.sweeper = Sweeper(
            group=group,
            bucket=bucket,
            owner=owner,
            uploader=uploader,
            reader=reader,
            losses=losses,
            pacer=pacer,
            deletion_delay_s=min(MAX_DELETION_DELAY_S, config.erase_within_s * DELETION_DELAY_FRACTION),
        )
        self.leader_tasks: dict[str, Task] = {
            "bucket-claim": owner.confirm,
            "bucket-sweep": sweeper.sweep_if_due,
            "bucket-purge": sweeper.finish_purge,
            "bucket-recheck": losses.recheck_if_due,
        }
        if config.pack_after_s is not None:
            selector = StreamSelector(group, config.policies, config.pack_after_s, pacer, TaskIndex.LOCAL)
            self.leader_tasks["offloader"] = Offloader(group, owner, selector, uploader).run_round

    async def check_access(self) -> None:
        """Raise ConfigError if the bucket does not exist or rejects the credentials. Tolerate an outage."""
        await _check_at_startup(check_access(self._bucket))

    async def check_data(self) -> None:
        """Raise ConfigError if the objects are in another bucket, or the data directory is older than the bucket.

        Call this after catching up, and before any leader task: a new prefix would hide the signs of a rollback.
        """
        group = self._group
        try:
            await _check_at_startup(self._owner.check_url())
        except ConfigError as error:
            claim = group.view.bucket_state().claim
            # A restored shard has no locations until it has found its objects. Repeating its restore loses nothing.
            if claim.url != self._url or not claim.locations:
                raise
            # The objects may be lost, and the node must still serve all other data.
            log.critical("the bucket lacks this cluster's objects", extra={"fields": {"error": str(error)}})
        await _check_at_startup(
            check_not_rolled_back(
                group.view, self._bucket, self._url, self._cluster, group.wall_ms(), group.read_barrier
            )
        )

    async def run(self) -> None:
        """Probe the bucket, and drop the leader's state whenever this node is not the leader, until cancelled."""
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            if not self._group.is_leader:
                self.uploader.discard()
                self.sweeper.is_failing = False
            await self.probe()

    async def probe(self) -> None:
        """Read one byte of the newest object, so that even an idle node notices an outage and its end."""
        problem = ""
        if (row := find_newest_live_row(self._group.view)) is not None:
            try:
                if not await self._bucket.get(row.path, 0, 1) and not row.is_lost:
                    problem = f"{self._url} lacks the object {row.path}"
                    self.sweeper.request_check()
            except Unavailable as error:
                problem = str(error)
        if problem and not self._is_read_failing:
            log.warning("failed to read from the bucket", extra={"fields": {"error": problem}})
        self._is_read_failing = bool(problem)

    def _count_lost_objects(self) -> int:
        state = self._group.view.bucket_state()
        # A wrong endpoint must not mark every object, because only a download removes a mark.
        return state.live_objects if self._owner.lacks_all_objects else state.lost_objects

    def status(self) -> BucketStatus:
        """Return the shard's use of the bucket, and this node's problems with it."""
        state = self._group.view.bucket_state()
        return BucketStatus(
            url=self._url,
            prefix=state.claim.prefix,
            live_objects=state.live_objects,
            live_bytes=state.live_bytes,
            inherited_objects=state.inherited_objects,
            old_prefixes=state.old_prefixes,
            upload_failing=self.uploader.is_failing or self._owner.blocked_s is not None,
            lost_objects=self._count_lost_objects(),
            read_failing=self._is_read_failing,
            sweep_failing=self.sweeper.is_failing,
        )

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the cold tier's metric families."""
        state = self._group.view.bucket_state()
        sweeper = self.sweeper
        yield gauge("bucket_objects", "Objects that hold data of this shard.", state.live_objects)
        yield gauge("bucket_bytes", "Size of the objects that hold data of this shard.", state.live_bytes)
        inherited_help = "Objects under another prefix whose blocks this shard has yet to copy."
        yield gauge("bucket_inherited_objects", inherited_help, state.inherited_objects)
        lost_help = "Objects that hold data of this shard, but are missing from the bucket or damaged."
        yield gauge("bucket_lost_objects", lost_help, self._count_lost_objects())
        yield counter("bucket_uploaded_bytes", "Bytes that this node uploaded.", self.uploader.uploaded_bytes)
        upload_help = "Duration of the running upload with all its retries, or of a failure that prevents uploads."
        yield gauge("bucket_upload_age_seconds", upload_help, self._owner.blocked_s or self.uploader.upload_age_s)
        yield gauge("bucket_sweep_age_seconds", "Time since the start of the last complete sweep.", sweeper.age_s)
        yield gauge("bucket_sweep_interval_seconds", "Time between the starts of sweeps.", sweeper.interval_s)
        yield self._pacer.collect_metric()
        yield from self._reader.collect_metrics()


async def _check_at_startup(check: Awaitable[None]) -> None:
    try:
        await check
    except BucketRefused as error:
        raise ConfigError(f"bucket: {error}") from None
    except Unavailable as error:
        log.warning("the bucket is unavailable; starting without old data", extra={"fields": {"error": str(error)}})
