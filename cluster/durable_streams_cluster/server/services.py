"""What a node is once it is of a cluster: the replica and all that serves its streams."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Protocol

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.metrics import DriverCollector
from durable_streams_cluster.features.interface import NodeContext
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_cluster.grpc_api.handlers import StreamsHandlers
from durable_streams_cluster.http_api.app import GatewayApp
from durable_streams_cluster.raft import Room
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.replica.feature_level import LevelApplied
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.server.features import APPEND_VALIDATORS, build_node_features
from durable_streams_cluster.service.background import Jobs
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.storage import data_dir
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.telemetry.health import Check
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.broadcast import Spreading
from durable_streams_cluster.transport.interface import Transport

log = logging.getLogger(__name__)

UNREADY_TICKS = 60
"""Three seconds. A node that knows no leader for so long is not ready."""
UNSERVED_S = 10.0
"""A start that waits so long for a leader says what it takes, in the log."""
LAST_S = 2.0
"""Before the end, whoever still waits is answered."""
LEAST_S = 0.5
"""For each step of an end, also when those before took all the time that there was."""
LOST_FOR_GOOD = (
    "Next step: start the nodes that are down; if a majority is lost for good, see durable-streams admin recover --help"
)


class Front(Protocol):
    """How requests over HTTP come to ``Serving.app``: by a listener (``HttpServer``), or from another server."""

    async def start(self) -> None:
        """From now on requests come in. Raises ConfigError."""
        ...

    async def drain(self, timeout_s: float) -> bool:
        """No more come in; return when all are answered, or with False when the time was up, and the rest cut off."""
        ...

    async def stop(self) -> None:
        """Cut off whatever is left."""
        ...


class Serving:
    """Built at once, started once, stopped once."""

    def __init__(
        self,
        config: Config,
        kv: Kv,
        stored: StoredIdentity,
        clock: SystemClock,
        metrics: Metrics,
        calls: StreamsHandlers,
        fatal: Callable[[BaseException], None],
        *,
        authenticator: Guard | None,
        broadcaster: Spreading,
        transport: Transport,
    ) -> None:
        """``calls`` are answered from here; ``fatal``: see ``Driver``. Before the start: :meth:`attach`."""
        self._config = config
        self._clock = clock
        rng = SystemRandom()
        identity = ReplicaIdentity(
            node=stored.node,
            initial_membership=stored.first_membership,
            run_id=rng.getrandbits(63),
            version=__version__,
            instance_id=stored.incarnation,
        )
        driver = self.driver = Driver(
            replica=Replica(identity, kv, Now(clock.steady_ms(), clock.wall_ms()), random=rng.randrange),
            kv=kv,
            clock=clock,
            limits=config.limits,
            metrics=metrics,
            transport=transport,
            traces=calls.traces,
            data_dir=config.data_dir,
            on_fatal=fatal,
        )
        if isinstance(kv, RocksKv):
            driver.subscribe(self._know_level)
            self._know_level(LevelApplied(driver.status().feature_level))
        self.streams = LocalStreams(
            driver.group, config.limits, policies=config.policies, guard=authenticator, validators=APPEND_VALIDATORS
        )
        features = self._features = build_node_features(
            NodeContext(
                config=config,
                streams=self.streams,
                group=driver.group,
                clock=clock,
                rng=rng,
                metrics=metrics,
                publish=partial(broadcaster.say, self),
            )
        )
        broadcaster.join(self, features.deliver)
        self.app = GatewayApp(
            streams=self.streams,
            authenticator=authenticator,
            budget=calls.budget,
            limits=config.limits,
            clock=clock,
            rng=SystemRandom(),
            metrics=metrics,
            public_url=config.public_url,
            extensions=features.http,
        )
        self._front: Front | None = None
        self.controls = features.controls
        self.rpc_handlers: RpcHandlers = features.rpc_handlers
        self._calls = calls
        metrics.register(DriverCollector(driver, kv=kv, clock=clock, cluster=stored.cluster).collect)
        self._chores = Jobs(
            driver.group,
            self.streams,
            end_live_reads=self._end_live,
            tasks=[driver.run_maintenance, *features.tasks],
            leader_tasks=features.leader_tasks,
        )
        self._jobs: asyncio.Task[None] | None = None
        self._served = False
        """Since the start, this node has shown all that was acknowledged before."""

    def attach(self, front: Front) -> None:
        """Let requests over HTTP come in by ``front``, once it is started."""
        self._front = front

    def _know_level(self, event: ReplicaEvent) -> None:
        """Builds that do not know what was applied here must not open the directory any more."""
        if isinstance(event, LevelApplied):
            try:
                data_dir.know_level(Path(self._config.data_dir), event.level)
            except OSError as error:  # The next start does it.
                log.warning("%s cannot be marked for builds before this one: %s", self._config.data_dir, error)

    async def start(self) -> None:
        """Replay what the log holds, find a leader or be it, and listen; returns when requests are answered."""
        assert self._front is not None
        await self.driver.start(self.streams.lifetimes)
        # Before anything is served, which may take for ever: requests are given up, and a disk that gets room is seen.
        self._jobs = asyncio.create_task(self._chores.run(), name="jobs")
        self._jobs.add_done_callback(self._jobs_ended)
        await self._front.start()
        try:
            async with asyncio.timeout(UNSERVED_S):
                await self.driver.wait_until_serving()
        except TimeoutError:
            if not self.driver.status().removal_notice:
                log.warning("nothing is served yet: %s", self._has_leader()[1])
            await self.driver.wait_until_serving()
        self._served = True

    async def drain(self) -> None:
        """Let another node lead; live reads end with a control event; what is in flight is finished, or time is up."""
        assert self._front is not None
        ends_ms = self._clock.steady_ms() + 1000 * self._config.limits.drain_timeout_s

        def left_s() -> float:
            return max(LEAST_S, (ends_ms - self._clock.steady_ms()) / 1000)

        await self.driver.transfer_leadership()
        self.driver.begin_shutdown()
        healthy = self.driver.failure is None
        # Where there is no majority, some wait longer than there is time: they are told, rather than cut off.
        left = left_s()
        tell = partial(self.driver.give_up_overdue, ends=True)
        telling = asyncio.get_running_loop().call_later(max(left - LAST_S, left / 2), tell)
        ending: list[Awaitable[object]] = []
        if healthy:
            # The port is closed before live reads end. Their clients come back at once: a connection that is made while
            # a listener closes is reset, with the request on it.
            ending.append(asyncio.ensure_future(self._front.drain(left_s())))
            await asyncio.sleep(0)
        self.app.drain()
        self._calls.drain()
        ending.append(self._features.drain(left_s() if healthy else 0))
        await asyncio.gather(*ending)
        if healthy:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.driver.drain(), left_s())
        telling.cancel()
        if self._jobs is not None:
            self._jobs.cancel()
        await self._features.aclose()
        await self._front.stop()

    def _end_live(self) -> None:
        self.app.live.end()
        self._calls.follows.end()

    def _jobs_ended(self, jobs: asyncio.Task[None]) -> None:
        if not jobs.cancelled() and (error := jobs.exception()) is not None:
            self.driver.fail(error)

    @property
    def checks(self) -> dict[str, Check]:
        """Of ``/readyz``."""
        return {"leader": self._has_leader, "caught-up": self._has_caught_up, "disk": self._has_room}

    def _has_leader(self) -> tuple[bool, str]:
        if self.driver.failure is not None:
            return False, "failed, and stopping"
        status = self.driver.status()
        # An election takes less, and waits for it are bounded: a probe in the midst of one moves no traffic.
        led = status.is_active_leader if status.is_sole_voter else status.leaderless_ticks < UNREADY_TICKS
        text = f"{status.role.value} in term {status.term}, led by {status.leader or 'nobody'}"
        if status.leader is not None:
            return led, text
        if status.removal_notice:
            return False, text
        return led, f"{text} (a majority of {', '.join(status.membership.voters)} is needed). {LOST_FOR_GOOD}"

    def _has_caught_up(self) -> tuple[bool, str]:
        # Before that it cannot answer; and whoever restarts nodes one by one must not take a voter for this one's sake.
        if not self._served:
            return False, "starting: not all is here that was acknowledged before"
        status = self.driver.status()
        member = status.membership.member(self.driver.identity.node)
        if member is not None and member.rises and not member.voter:
            return False, "a learner: it counts for no majority until it has caught up"
        return True, "as a voter" if member is not None and member.voter else "as a learner"

    def _has_room(self) -> tuple[bool, str]:
        # Reads go on without room. But of several nodes, those that take everything should get the traffic: also those
        # that give to a leader with room what they have none for. One that takes nothing falls behind.
        status = self.driver.status()
        space, refusing = status.disk.summary, status.disk.rejects_writes
        if status.is_leader or status.is_sole_voter:
            lacking = status.quorum_lacks_space
            others = "; the disks of too many others are almost full: appends are refused" if lacking else ""
            # Where there is no other one, nobody could reach this one to read, or to delete what fills the disk.
            return status.is_sole_voter or not refusing, f"{space}{': appends are refused' if refusing else others}"
        if status.disk.pressure is Room.NONE:
            return False, f"{space}: nothing is taken from the leader, and what is new is not shown"
        return True, f"{space}{': not fit to lead' if refusing else ''}"
