"""Late write workload: destructive writes that reach their shard after every timeout has passed."""

import asyncio
from contextlib import suppress

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.commands import Append, Create, Delete, ReplaceMetadata, SetLifetime, WriteCommand
from tests.simulation.clients import TEXT, Client
from tests.simulation.knobs import is_lifetime_seed
from tests.simulation.node import BrokenConnection
from tests.simulation.sharding.deployment import Deployment

PATH_WITH_FAULTS = "late0"
PATH_WITHOUT_FAULTS = "late1"
LATE_METADATA = '{"late":true}'
APPLY_WAIT_S = 1.0
"""Time within which a shard without faults applies a write that has arrived."""


class LateWriteWorkload(Client):
    """A client that recreates a stream after a destructive write to it has failed. The new stream must not change."""

    world: Deployment

    async def run(self) -> None:
        self.timeout_s = 60.0  # The guarantee starts when the server answers, so the client must not give up earlier.
        await self._recreate_after_late_write(PATH_WITH_FAULTS)

    async def finish(self) -> None:
        """Send another late write, because faults usually destroy the link of the first. Then check both streams."""
        await self._recreate_after_late_write(PATH_WITHOUT_FAULTS)
        await asyncio.sleep(self.world.last_late_arrival_s + APPLY_WAIT_S - self.world.loop.now_s)
        for path in (PATH_WITH_FAULTS, PATH_WITHOUT_FAULTS):
            info = await self.retry_until_response(lambda streams, path=path: streams.head(path))  # type: ignore[misc]
            if not isinstance(info, StreamInfo) or info.closed or info.user_metadata == LATE_METADATA:
                self.world.violations.append(f"a late write changed the recreated stream {path}: {info}")

    async def _recreate_after_late_write(self, path: str) -> None:
        world = self.world
        send = self.retry_until_response
        create = Create(path, TEXT, None, None, False, b"", None)
        close = Append(path, None, b"", True, None, None)
        commands: list[WriteCommand] = [Delete(path), close, ReplaceMetadata(path, LATE_METADATA)]
        if is_lifetime_seed(world.seed):
            commands.append(SetLifetime(path, 0, None))
        command = self.random.choice(commands)
        await send(lambda streams: streams.submit(create))
        router = self.random.choice([node for node in world.nodes if node.cluster is not world.cluster_of(path)])
        world.late_paths.add(path)
        with suppress(BrokenConnection, ConnectionRefusedError, ClusterError):
            await self.send_once(lambda streams: streams.submit(command), router.serving)
        world.late_paths.discard(path)
        await send(lambda streams: streams.submit(Delete(path)))
        await send(lambda streams: streams.submit(create))
