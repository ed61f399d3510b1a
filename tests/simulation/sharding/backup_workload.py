"""Backup workload: every backup that completes must be consistent, and one of them is restored."""

import asyncio
import math
from functools import partial
from random import Random
from typing import NamedTuple

from durable_streams_client.admin.backup.coordinator import CheckpointCoordinator
from durable_streams_client.errors import AdminError
from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.outcomes import Appended
from tests.simulation.clients import PLAIN_PATHS, Client
from tests.simulation.node import NodeProcess
from tests.simulation.shard_state import ShardState
from tests.simulation.sharding.backups import BackupOperations, Checkpoint, restore
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.sharding.fork_workload import CLEANUP_TIMEOUT_S, Ledger
from tests.simulation.sharding.pins import check_pins, wait_for_cleanup
from tests.simulation.subscription_workload import JSON, PULL_SUBSCRIPTION, SubscriptionWorkload
from tests.support.history.content import describe
from tests.support.history.records import Op, offset

CRASH_PROBABILITY = 0.04
"""Probability that the coordinator crashes after an operation, and also that the operation's node does."""
RESTORE_TIMEOUT_S = 60.0


class Backup(NamedTuple):
    """The checkpoints of a completed backup, and the appends that were acknowledged before it started."""

    checkpoints: list[Checkpoint]
    appends: list[Op]


class BackupWorkload(Client):
    """An operator who takes backups one after another."""

    def __init__(self, world: Deployment, number: int, random: Random, ledger: Ledger) -> None:
        super().__init__(world, number, random)
        self._deployment = world
        self._ledger = ledger
        self._backups: list[Backup] = []

    async def run(self) -> None:
        mean_pause_s = self.random.choice((1.0, 8.0))
        while not (self.world.clients_stopped or self.world.violations):
            await self.world.clients_enabled.wait()
            backup = asyncio.ensure_future(self._back_up())
            await self.world.wait_until(lambda: backup.done() or self.world.clients_stopped, 0.0, math.inf)  # noqa: B023
            if not backup.cancel():
                backup.result()
            await self.world.wait_until(
                lambda: self.world.clients_stopped, 0.0, self.random.uniform(0, 2 * mean_pause_s)
            )

    async def _back_up(self) -> None:
        self.count += 1
        operations = BackupOperations(self._deployment, self.random)
        operations.max_delay_s = self.random.choice((0.05, 1.0, 1.0, 2.5))
        operations.on_step = partial(self._maybe_crash, operations)
        appends = [op for op in self.world.history.ops if op.path in PLAIN_PATHS and op.writes and op.next]
        coordinator = CheckpointCoordinator(operations, len(self.world.clusters), f"backup{self.count}")
        try:
            checkpoints = await coordinator.take_checkpoints()
        except AdminError as error:
            self.world.log_event("backup", error)
            return
        self.world.coverage["backup completed"] += 1
        self._backups.append(Backup(checkpoints, appends))
        shards = [ShardState(checkpoint.kv) for checkpoint in checkpoints]
        self.world.violations += (f"backup {self.count}: {violation}" for violation in check_pins(shards))
        tails = {meta.path: meta.tail for shard in shards for meta in shard.streams.values()}
        for op in appends:
            if tails.get(op.path, 0) < offset(op.next)[1]:
                self.world.violations.append(f"backup {self.count} lacks the earlier {describe(op)}")

    def _maybe_crash(self, operations: BackupOperations, process: NodeProcess) -> None:
        roll = self.random.random()
        node = process.node
        if roll < CRASH_PROBABILITY:
            self.world.coverage["backup coordinator crashed"] += 1
            operations.has_crashed = True
        elif roll < 2 * CRASH_PROBABILITY and not self.world.is_healed:
            self.world.coverage["crash after backup step"] += 1
            node.cluster.crash(node, power_loss=True)
            node.cluster.faults.schedule_undo(self.random.uniform(0.05, 1.0), partial(node.cluster.start, node))

    async def finish(self) -> None:
        """Restore a backup, and check its streams, its cleanup and its subscription cursors."""
        if not self._backups:
            return
        backup = self.random.choice(self._backups)
        restored = restore(self._deployment, backup.checkpoints, self.random)
        try:
            async with asyncio.timeout(RESTORE_TIMEOUT_S):
                await self._check_restored(restored, backup)
        except TimeoutError:
            self.world.violations.append(f"a restored backup does not serve within {RESTORE_TIMEOUT_S} s")
        self.world.coverage["backup restored"] += 1
        for node in restored.nodes:
            node.cluster.crash(node)

    async def _check_restored(self, restored: Deployment, backup: Backup) -> None:
        client = SubscriptionWorkload(restored, 0, self.random)
        await restored.wait_until(lambda: all(node.serving for node in restored.nodes), 1.0, RESTORE_TIMEOUT_S)
        shards = await wait_for_cleanup(restored, CLEANUP_TIMEOUT_S)
        paths = [meta.path for shard in shards for meta in shard.streams.values() if not meta.deleted]
        for path in filter(lambda path: path in PLAIN_PATHS or path in self._ledger.offsets, paths):
            page = await client.retry_until_response(lambda streams: streams.read(path, OffsetSentinel.START))  # noqa: B023
            assert isinstance(page, Page), f"cannot read {path} after a restore: {page}"
            if path not in PLAIN_PATHS:
                self._ledger.add_page(path, page)
            for op in backup.appends:
                assert op.path != path or op.body.encode() in page.content, f"a restore lacks {describe(op)}"

        # The subscription's checkpoint may be newer than that of a stream, whose next append must still be pending.
        tails: dict[str, str] = {}
        for path in filter(lambda path: path.startswith("jobs/"), paths):
            command = Append(path, JSON, b"0", False, None, None)
            outcome = await client.retry_until_response(lambda streams: streams.submit(command))  # noqa: B023
            assert isinstance(outcome, Appended), outcome
            tails[path] = str(outcome.next_offset)
        _, subscription = await client.control("read", PULL_SUBSCRIPTION)
        for link in subscription.get("streams", ()):
            if link["acked_offset"] == tails.get(link["path"]):
                self.world.violations.append(f"after a restore, a cursor skips a new append to {link['path']}")
