"""The timer that drives Raft elections, heartbeats and the storage watchdog."""

import asyncio

from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.driver.ready_loop import ReadyLoop
from durable_streams_cluster.driver.watchdog import TICK_S
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.transport.interface import Transport


class Ticker:
    """Source of Raft ticks, which pauses while this node is the only member and the leader.

    Ticks must be able to resume even on a sole member: a message from a just-removed peer can still make this
    node step down.
    """

    def __init__(self, replica: NodeReplica, ready_loop: ReadyLoop, transport: Transport) -> None:
        self._replica = replica
        self._ready_loop = ready_loop
        self._transport = transport
        self._next: asyncio.Handle | None = None

    def start(self) -> None:
        """Tick now, and then for as long as the Ready loop runs."""
        self._ready_loop.subscribe(self._on_event)
        self._tick()

    @property
    def is_paused(self) -> bool:
        """Whether no tick is scheduled."""
        return self._next is None

    def _on_event(self, _: ReplicaEvent) -> None:
        if self._next is None and self._needs_ticks:
            self._next = asyncio.get_running_loop().call_soon(self._tick)
        elif self._next is not None and not self._needs_ticks:
            self._next.cancel()
            self._next = None

    @property
    def _needs_ticks(self) -> bool:
        return not (self._replica.is_sole_member and self._replica.is_leader)

    def _tick(self) -> None:
        self._next = None
        if not self._ready_loop.is_running:
            return
        self._ready_loop.sample_storage(elapsed_ticks=1)
        self._replica.tick(self._transport.transferring_peers(), self._ready_loop.watchdog.delay)
        self._ready_loop.schedule_step()
        if self._needs_ticks:
            self._next = asyncio.get_running_loop().call_later(TICK_S, self._tick)
