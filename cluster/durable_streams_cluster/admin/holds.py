"""The Admin API's calls for backup holds, which any node forwards to the shard (``service.backup_holds``)."""

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.service.backup_holds import HOLD, RELEASE
from durable_streams_cluster.streams.commands import Hold, Release
from durable_streams_proto.v1.admin_pb2 import HoldRequest, HoldResponse, ReleaseHoldRequest, ReleaseHoldResponse

CALL_TIMEOUT_S = 8.0
"""The timeout of a call. It covers an election, and is short because the other shards are held meanwhile."""
MAX_HOLD_ID_BYTES = 64


class HoldForwarder:
    """The forwarder of a backup's requests. Its methods raise ``BadRequest``, or ``ClusterError`` if a shard fails."""

    def __init__(self, shards: ShardCalls) -> None:
        self._shards = shards

    async def hold(self, request: HoldRequest) -> HoldResponse:
        """Commit a hold on a shard."""
        self._validate(request)
        held = await self._shards.call(request.shard, HOLD, Hold(request.hold_id), timeout_s=CALL_TIMEOUT_S)
        return HoldResponse(since_ms=held.since_ms)

    async def release(self, request: ReleaseHoldRequest) -> ReleaseHoldResponse:
        """End a hold on a shard."""
        self._validate(request)
        command = Release(request.hold_id, request.since_ms if request.HasField("since_ms") else None)
        released = await self._shards.call(request.shard, RELEASE, command, timeout_s=CALL_TIMEOUT_S)
        return ReleaseHoldResponse(was_held=released.was_held)

    def _validate(self, request: HoldRequest | ReleaseHoldRequest) -> None:
        if request.shard >= (shard_count := self._shards.slots.shard_count):
            raise BadRequest("shard", f"must be below the shard count, which is {shard_count}")
        if len(request.hold_id.encode()) > MAX_HOLD_ID_BYTES:
            raise BadRequest("hold_id", f"must be at most {MAX_HOLD_ID_BYTES} bytes")
