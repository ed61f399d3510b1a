"""The prefix under which a Raft group writes and deletes objects (docs/design/cold-tier.md#ownership).

A copy of a cluster refers to the same objects as the original, so it must never delete them. A group that may be a copy
therefore claims a new random prefix. It reads the objects under the old prefix in place until it has copied their
blocks. A wrong suspicion costs only that transfer.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from random import Random
from typing import NamedTuple

from durable_streams_cluster.cold_tier.rows import find_newest_live_row
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.scan import OperationAborted
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import ClaimPrefix
from durable_streams_cluster.streams.objects import PrefixClaim

log = logging.getLogger(__name__)

MARKER_NUMBER = 10**12 - 1
"""The object number in the name of a marker, with which a restore makes the owner of a prefix stop deleting there."""
DELETING_FILE = "deleting"
"""The empty file that exists under a prefix while a sweep deletes data there.

A sweep writes it and then looks for markers. A restore writes its marker and then looks for this file. At least one of
them therefore sees the other.
"""


class Placement(NamedTuple):
    """The known locations of the members of a Raft group."""

    address: str
    """This node's peer address, or an empty string if it has none."""
    directory: str
    """The absolute path of this node's data directory."""
    peer_addresses: Collection[str]
    """The addresses of the other members."""
    connected_addresses: Collection[str]
    """The addresses that the connected members have advertised."""
    moved_from: Collection[str]

    @property
    def locations(self) -> tuple[str, ...]:
        """The locations to record in a claim. Only its directory tells a sole member from a copy on the same port."""
        return tuple(sorted([self.address, *self.peer_addresses])) if self.peer_addresses else (self._sole_location,)

    def has_member_at(self, location: str) -> bool:
        """Return whether a member runs at a recorded location, or the operator states that it moved from there."""
        is_occupied = location in (self.address, self._sole_location, *self.connected_addresses)
        return is_occupied or location.partition(" ")[0] in self.moved_from

    @property
    def _sole_location(self) -> str:
        return f"{self.address} {self.directory}"


def generate_prefix(rng: Random) -> str:
    """Return a new, unique prefix."""
    return f"objects-{rng.getrandbits(64):016x}"


async def check_has_objects(view: StreamReader, bucket: Bucket, url: str) -> None:
    """Raise ConfigError if the bucket at ``url`` is not the one with the shard's objects. Raises Unavailable."""
    claim = view.bucket_state().claim
    row = find_newest_live_row(view)
    if row is None or await bucket.get(row.path, 0, 1):
        return
    if url != claim.url:
        raise ConfigError(
            f"bucket: this cluster keeps old data in {claim.url}, and {url} lacks the object {row.path}. "
            f"Next step: set bucket to {claim.url}, or copy all objects to the new bucket"
        )
    if await bucket.list_paths(row.prefix):
        return
    if not claim.locations:
        raise ConfigError(
            f"bucket: {url} lacks the restored objects under {row.prefix}/, so the restore may have used another "
            "store. Next step: correct this node's AWS_ENDPOINT_URL or mount, or restore again into an empty "
            "directory with this node's AWS settings"
        )
    raise ConfigError(
        f"bucket: {url} has none of this cluster's objects, so nothing is uploaded. Next step: check "
        "AWS_ENDPOINT_URL or the mount, or run durable-streams admin repair-bucket REPOSITORY. If the objects are "
        f"permanently lost, create any file under {url}/{row.prefix}/"
    )


class PrefixOwner:
    """The keeper of the group's claim. It runs on the leader."""

    def __init__(
        self,
        group: GroupHandle,
        bucket: Bucket,
        url: str,
        cluster: str,
        placement: Callable[[], Placement],
        rng: Random,
    ) -> None:
        self._group = group
        self._bucket = bucket
        self._url = url
        self._cluster = cluster
        self._placement = placement
        self._rng = rng
        self._lock = asyncio.Lock()
        self._has_seen_objects = False
        self._is_bucket_empty = False
        self._first_failure_s: float | None = None

    @property
    def blocked_s(self) -> float | None:
        """The time for which ``check_url`` has been failing and preventing uploads, or None."""
        if self._first_failure_s is None or not self._group.is_leader:  # Only the leader repeats the check.
            return None
        return asyncio.get_running_loop().time() - self._first_failure_s

    @property
    def lacks_all_objects(self) -> bool:
        """Whether ``check_url`` is failing because the bucket responds, but has none of the objects."""
        return self.blocked_s is not None and self._is_bucket_empty

    async def confirm(self) -> str:
        """Bring the claim up to date, and return the prefix under which this node may write and delete.

        Raises:
            ConfigError: See ``check_url``.
            ClusterError: This node is not the leader, or the bucket is unavailable.
        """
        await self.check_url()
        async with self._lock:
            claim = self._group.view.bucket_state().claim
            placement = self._placement()
            if claim.cluster != self._cluster:
                return await self.replace_prefix("the cluster ID is new")
            if claim.locations and not any(map(placement.has_member_at, claim.locations)):
                return await self.replace_prefix("the data directories were moved or copied")
            return await self._claim(claim.prefix)

    async def replace_prefix(self, reason: str) -> str:
        """Claim a new prefix, and return it. Nothing under the previous prefix is deleted afterwards."""
        previous = self._group.view.bucket_state().claim.prefix
        prefix = await self._claim(generate_prefix(self._rng))
        fields = {"prefix": prefix, "previous": previous, "reason": reason}
        log.log(logging.WARNING if previous else logging.INFO, "claimed a new bucket prefix", extra={"fields": fields})
        return prefix

    async def check_url(self) -> None:
        """Raise ConfigError if the bucket lacks the cluster's objects, so that uploads would split the history.

        An unchanged URL can lead to another store too, for example through another endpoint or a missing mount.
        """
        state = self._group.view.bucket_state()
        try:
            if state.live_objects and not (state.claim.url == self._url and self._has_seen_objects):
                await check_has_objects(self._group.view, self._bucket, self._url)
                self._has_seen_objects = True
        except (ConfigError, Unavailable) as error:
            if self._first_failure_s is None:
                self._first_failure_s = asyncio.get_running_loop().time()
            self._is_bucket_empty = isinstance(error, ConfigError)
            raise
        self._first_failure_s = None

    async def _claim(self, prefix: str) -> str:
        claim = PrefixClaim(prefix, self._url, self._cluster, self._placement().locations)
        previous = self._group.view.bucket_state().claim
        if self._group.is_active_leader and claim != previous:
            await self._group.propose(ClaimPrefix(previous, claim))
        if not self._group.is_active_leader or self._group.view.bucket_state().claim != claim:
            raise OperationAborted("this node is no longer the leader")
        return prefix
