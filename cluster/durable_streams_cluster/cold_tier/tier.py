"""The wiring of the cold tier on one node, with its startup checks and its metrics."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from random import Random

from durable_streams_cluster.cold_tier.offloader import Offloader
from durable_streams_cluster.cold_tier.ownership import Placement, PrefixOwner
from durable_streams_cluster.cold_tier.sweeper import Sweeper
from durable_streams_cluster.cold_tier.uploader import Uploader
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service.background import INTERVAL_S
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.packer import Pacer, StreamSelector
from durable_streams_cluster.storage.bucket import Bucket, BucketRefused, check_access
from durable_streams_cluster.streams.objects import BucketState
from durable_streams_cluster.streams.task_index import TaskIndex
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge
from durable_streams_cluster.telemetry.supervisor import Task
from durable_streams_proto.v1.peer_pb2 import BucketStatus

log = logging.getLogger(__name__)

MAX_DELETION_DELAY_S = 24 * 3600.0
"""Time for which a retired object stays in the bucket, for running backups and lagging replicas."""
DELETION_DELAY_FRACTION = 1 / 4
"""Upper limit on that time, as a fraction of ``erase-within``."""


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
        # On a low disk, appends depend on the space that uploads free. Mere reads must not slow those down.
        pacer = self._pacer = Pacer(group.metrics, is_urgent=lambda: group.disk_pressure > DiskPressure.NORMAL)
        owner = self._owner = PrefixOwner(group, bucket, config.bucket, cluster, placement, rng)
        uploader = self.uploader = Uploader(group, bucket, owner, pacer, rng, config.limits.shares.cold_object_bytes)
        sweeper = self.sweeper = Sweeper(
            group=group,
            bucket=bucket,
            owner=owner,
            uploader=uploader,
            reader=reader,
            pacer=pacer,
            deletion_delay_s=min(MAX_DELETION_DELAY_S, config.erase_within_s * DELETION_DELAY_FRACTION),
        )
        self.leader_tasks: dict[str, Task] = {
            "bucket-claim": owner.confirm,
            "bucket-sweep": sweeper.sweep_if_due,
            "bucket-purge": sweeper.finish_purge,
        }
        if config.pack_after_s is not None:
            selector = StreamSelector(group, config.policies, config.pack_after_s, pacer, TaskIndex.LOCAL)
            self.leader_tasks["offloader"] = Offloader(group, owner, selector, uploader).run_round

    async def check_access(self) -> None:
        """Raise ConfigError if the bucket does not exist or rejects the credentials. Tolerate an outage."""
        await _check_at_startup(check_access(self._bucket))

    async def check_url(self) -> None:
        """Raise ConfigError if the cluster's objects are in another bucket. Call this after catching up."""
        try:
            await _check_at_startup(self._owner.check_url())
        except ConfigError as error:
            if self._group.view.bucket_state().claim.url != self._url:
                raise
            # The objects may be lost, and the node must still serve all other data.
            log.critical("the bucket lacks this cluster's objects", extra={"fields": {"error": str(error)}})

    async def run(self) -> None:
        """Free the pending object whenever this node is not the leader, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            if not self._group.is_leader:
                self.uploader.discard()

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
            lost_blocks=self._reader.lost_count,
        )

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the cold tier's metric families."""
        state, sweeper = self._group.view.bucket_state(), self.sweeper
        yield gauge("bucket_objects", "Objects that hold data of this shard.", state.live_objects)
        yield gauge("bucket_bytes", "Size of the objects that hold data of this shard.", state.live_bytes)
        inherited_help = "Objects under another prefix whose blocks this shard has yet to copy."
        yield gauge("bucket_inherited_objects", inherited_help, state.inherited_objects)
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


def check_no_cold_data(state: BucketState) -> None:
    """Raise ConfigError if a node without a bucket belongs to a shard that has data in one."""
    if state.live_objects:
        url = state.claim.url
        raise ConfigError(
            f"bucket: is not set, but this cluster keeps old data in {url}. Next step: set it to that URL"
        )
