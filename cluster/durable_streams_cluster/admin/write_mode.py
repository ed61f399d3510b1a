"""The Admin API's call that makes all shards read-only, sealed or writable."""

import asyncio
import logging
import secrets

from durable_streams_cluster.admin.holds import CALL_TIMEOUT_S
from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import SetWriteMode, WriteMode
from durable_streams_cluster.streams.outcomes import WriteModeSet
from durable_streams_proto.v1.admin_pb2 import SetWriteModeRequest, SetWriteModeResponse, ShardWriteMode

log = logging.getLogger(__name__)

SET_WRITE_MODE = Method("admin.set_shard_write_mode", SetWriteMode, WriteModeSet)


class WriteModeSetter:
    """The handler of the Admin API's ``SetWriteMode`` call."""

    def __init__(self, group: GroupHandle, shards: ShardCalls) -> None:
        self._group = group
        self._shards = shards
        shards.serve(SET_WRITE_MODE, self._commit)

    async def set_mode(self, request: SetWriteModeRequest) -> SetWriteModeResponse:
        """Commit the mode on every shard. A shard that fails does not affect the others. Raises BadRequest."""
        try:
            command = SetWriteMode(WriteMode(request.mode), request.unseal, seal_id=secrets.token_hex(8))
        except ValueError:
            raise BadRequest("mode", f"must be one of {', '.join(mode.value for mode in WriteMode)}") from None
        shards = range(self._shards.slots.shard_count)
        return SetWriteModeResponse(shards=await asyncio.gather(*(self._request(shard, command) for shard in shards)))

    async def _request(self, shard: int, command: SetWriteMode) -> ShardWriteMode:
        try:
            outcome = await self._shards.call(shard, SET_WRITE_MODE, command, timeout_s=CALL_TIMEOUT_S)
        except ClusterError as error:
            return ShardWriteMode(error=str(error))
        return ShardWriteMode(mode=outcome.mode.value)

    async def _commit(self, command: SetWriteMode) -> WriteModeSet:
        await self._group.read_barrier()
        previous = self._group.view.group_state().write_mode
        outcome = await self._group.propose(command)
        assert isinstance(outcome, WriteModeSet)
        if outcome.mode is not previous:
            log.info("write mode changed", extra={"fields": {"mode": outcome.mode.value, "previous": previous.value}})
        return outcome
