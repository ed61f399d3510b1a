"""The checks of whether a bucket matches a replica's state. A starting node and ``config check`` run them."""

from collections.abc import Awaitable, Callable

from durable_streams_cluster.cold_tier.losses import find_missing_objects
from durable_streams_cluster.cold_tier.ownership import MARKER_NUMBER
from durable_streams_cluster.cold_tier.rows import scan_rows, select_live_extents
from durable_streams_cluster.cold_tier.uploader import parse_object_number
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.objects import BucketState

ACCEPT_LOSS_FILE = "accept-loss"
"""The file under the claimed prefix with which the operator lets a rolled-back data directory start."""


def check_no_cold_data(state: BucketState) -> None:
    """Raise ConfigError if a node without a bucket belongs to a shard that has data in one."""
    if state.live_objects:
        url = state.claim.url
        raise ConfigError(
            f"bucket: is not set, but this cluster keeps old data in {url}. Next step: set it to that URL"
        )


async def check_not_rolled_back(
    view: StreamReader,
    bucket: Bucket,
    url: str,
    cluster: str,
    wall_ms: int,
    catch_up: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Raise ConfigError if a later state of this shard has deleted objects that this state needs.

    The sign is a missing object together with an unknown one, or with an empty prefix, which a shard leaves once it has
    deleted all its data. A missing object alone is no reason to refuse, because no better data directory exists then.

    Args:
        view: The replica's state.
        bucket: The bucket.
        url: The bucket's URL.
        cluster: The cluster ID. After an unsafe recovery, the operator has already accepted losses.
        wall_ms: The current time.
        catch_up: A read barrier, if the state can change meanwhile.

    Raises:
        ClusterError: The bucket or the leader is unavailable.
    """
    state = view.bucket_state()
    is_recent = 0 <= wall_ms - state.swept_wall_ms < state.deletion_delay_ms
    if is_recent or not state.live_objects or state.claim.cluster != cluster:
        return
    unknown = set(await bucket.list_paths(state.claim.prefix))
    accept_path = f"{state.claim.prefix}/{ACCEPT_LOSS_FILE}"
    if accept_path in unknown:
        return
    # The age of a state is unknown before its first sweep. After a restore, it has no locations until it has run.
    is_known_old = state.swept_wall_ms > 0 and bool(state.claim.locations)
    is_emptied = is_known_old and not unknown and state.live_objects > state.inherited_objects
    if catch_up is not None:
        await catch_up()  # Every listed object of this cluster now has a row.
    async for row in scan_rows(view):
        unknown.discard(row.path)
    if is_emptied:
        sign = f"{url} has nothing under that prefix (a wrong endpoint or mount has the same effect)"
    elif any(0 < parse_object_number(path) < MARKER_NUMBER for path in unknown):
        sign = f"{url} has newer objects"
    else:
        return
    async for row in find_missing_objects(view, bucket):
        if any(select_live_extents(view, row, view.object_blocks(row.number))):
            raise ConfigError(
                "bucket: the data directory is an older copy, such as a volume snapshot: it needs the missing "
                f"object {row.path}, and {sign}. Next step: start the newest data directory, or restore a backup with "
                "durable-streams admin restore. To start without the missing data, create the file "
                f"{url}/{accept_path}"
            )
