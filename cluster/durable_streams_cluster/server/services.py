"""The parts of a node that need a cluster identity."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from durable_streams_cluster.admin.checkpoint import CheckpointService
from durable_streams_cluster.admin.erasure import Eraser, PurgeRequester
from durable_streams_cluster.admin.holds import HoldForwarder
from durable_streams_cluster.admin.service import AdminBackend
from durable_streams_cluster.admin.shards import ShardAdmin, describe_remote_shard
from durable_streams_cluster.admin.status import StatusReporter
from durable_streams_cluster.admin.traffic import TrafficSampler
from durable_streams_cluster.admin.usage import UsageLister
from durable_streams_cluster.admin.write_mode import WriteModeSetter
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.cold_tier.checks import check_no_cold_data
from durable_streams_cluster.cold_tier.ownership import Placement
from durable_streams_cluster.cold_tier.tier import READ_ONLY_TASKS, ColdTier
from durable_streams_cluster.common.errors import DiskUnresponsive
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.threads import run_store_call
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.metrics import DriverCollector
from durable_streams_cluster.features.interface import NodeContext
from durable_streams_cluster.grpc_api.control_admin import serve_admin_calls
from durable_streams_cluster.grpc_api.handlers import StreamsBackend
from durable_streams_cluster.http_api.admin.routes import build_admin_routes
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.extensions import HttpExtension
from durable_streams_cluster.http_api.foreign_pages import ForeignPageGuard
from durable_streams_cluster.http_api.whoami import build_whoami_routes
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.membership.topology import TopologyPublisher
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.routing.assignment import check_assignment
from durable_streams_cluster.routing.broadcast_relay import BroadcastRelay, GatewayBroadcasts
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.link_status import UNAVAILABLE, member_status
from durable_streams_cluster.routing.messages import ANY_SHARD, ShardStatus
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.features import FeatureSet
from durable_streams_cluster.server.leader_check import LeaderCheck
from durable_streams_cluster.server.readiness import check_disk, check_promoted, check_storage
from durable_streams_cluster.server.sharding import Peering, build_sharded_node
from durable_streams_cluster.service.background import BackgroundTasks
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.packer import Packer
from durable_streams_cluster.storage import data_dir
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.telemetry.supervisor import Task
from durable_streams_cluster.transport.interface import NullTransport

log = logging.getLogger(__name__)

SLOW_START_S = 10.0
"""Time that the node waits for a leader at startup before it logs the reason."""
FINAL_REPLY_S = 2.0
"""Time before the drain deadline at which requests that are still waiting receive an error."""
MIN_DRAIN_STEP_S = 0.5
"""Time that each drain step gets even after the deadline has passed."""


class HttpFrontend(Protocol):
    """The source of HTTP requests: a listener, or the server of the embedding program."""

    async def start(self) -> None:
        """Accept requests. Raises ConfigError if the address is unavailable."""
        ...

    async def drain(self, timeout_s: float) -> bool:
        """Reject new requests and wait for the open ones. Return False if some had to be aborted."""
        ...

    async def stop(self) -> None:
        """Abort all remaining requests."""
        ...


class NodeServices[F: HttpFrontend]:
    """The replica and everything that serves its streams. Built once, after the node has joined a cluster.

    Args:
        core: The parts that were built before the join. The constructor connects them to these services.
        config: The node's configuration, including the settings that depend on the store.
        kv: The open store. ``driver.close`` closes it.
        stored_identity: The node's identity.
        peering: None on a node that cannot have peers (in-memory or embedded).
        client_address: The advertised gRPC address.
        http_extensions: Additions to the HTTP application, besides those of the features.
        create_frontend: Builds the HTTP frontend around the application.
        streams_url: Returns the URL prefix of streams at a frontend. Called only after the frontend is built.
        on_fatal: Called when the node cannot continue.

    Attributes:
        local: The streams of this node's shard.
        streams: The streams of all shards.
        shards: The calls to all shards.
        sharded: The connection to the other shards, or None if there is only one.
    """

    def __init__(
        self,
        *,
        core: NodeCore,
        config: Config,
        kv: Kv,
        stored_identity: StoredIdentity,
        peering: Peering | None,
        client_address: str,
        http_extensions: Sequence[HttpExtension],
        create_frontend: Callable[[HttpApp], F],
        streams_url: Callable[[F], str],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._core = core
        self._config = config
        self._stored_identity = stored_identity
        self._peering = peering
        self._endpoint = peering.endpoint if peering is not None else None
        self._client_address = client_address
        self._on_fatal = on_fatal
        self._clock = core.environment.clock
        self._rng = core.environment.rng
        self._metrics = core.metrics
        self._grpc_handlers = core.grpc_handlers
        self._background_task: asyncio.Task[None] | None = None
        self._has_caught_up = False
        """Whether the replica has applied everything that was acknowledged before this start."""

        # Each builder may use the attributes that are assigned before it.
        bucket = self._open_bucket()
        run_id = self._rng.getrandbits(63)
        self.driver = self._build_driver(kv, run_id)
        eraser = None
        if isinstance(kv, RocksKv):
            self._track_feature_level()
            eraser = self._build_eraser(kv)

        self.sharded = self._build_sharded_node(bucket)
        if self.sharded is None:
            self.shards: ShardCalls = SingleShardCalls()
            self.local = self._build_local_streams(bucket, self.shards)
            self.streams: Router | LocalStreamService = self.local
        else:
            self.shards = self.sharded.calls
            self.local = self.sharded.local
            self.streams = self.sharded.router
        self._metrics.register(self.local.leases.collect_metrics)
        self.features = self._build_features(base_url=lambda: streams_url(self.frontend))
        self.cold_tier = self._build_cold_tier(bucket)
        self.background = self._build_background_tasks(eraser)

        self.app = self._build_http_app(http_extensions)
        self.frontend: F = create_frontend(self.app)
        self._gateway_links = self._build_gateway_links()
        grpc_backend = self._build_grpc_backend()

        status = self._build_status_reporter(eraser, run_id)
        self.membership = self._build_membership_manager(status)
        checkpoints = self._build_checkpoint_service(kv, bucket)
        admin_backend = self._build_admin_backend(status, checkpoints)
        collector = DriverCollector(self.driver, kv=kv, clock=self._clock, cluster=stored_identity.cluster)
        self._metrics.register(collector.collect)
        self._leader_check = self._build_leader_check()
        self._add_readiness_checks()

        if self.membership is not None:
            core.membership.set(self.membership)
        core.admin_backend.set(admin_backend)
        core.grpc_backend.set(grpc_backend)
        core.feature_handlers.set(self.features.rpc_handlers)

    # --------------------------------------------------------------------------------------------------------- storage

    def _open_bucket(self) -> Bucket | None:
        if self._config.bucket is None:
            return None
        return self._core.environment.open_bucket(self._config.bucket, self._metrics)

    def _build_driver(self, kv: Kv, run_id: int) -> Driver:
        environment = self._core.environment
        identity = ReplicaIdentity(
            node=self._stored_identity.node,
            initial_membership=self._stored_identity.initial_membership,
            run_id=run_id,
            instance_id=self._stored_identity.instance_id,
        )
        now = Now(self._clock.monotonic_ms(), self._clock.wall_ms())
        return Driver(
            replica=environment.create_replica(identity, kv, now),
            kv=kv,
            disk=environment.create_disk(kv, asyncio.get_running_loop()),
            clock=self._clock,
            limits=self._config.limits,
            metrics=self._metrics,
            transport=self._endpoint.transport if self._endpoint is not None else NullTransport(),
            span_factory=self._grpc_handlers.span_factory,
            data_dir=self._config.data_dir,
            on_fatal=self._on_fatal,
        )

    def _track_feature_level(self) -> None:
        self.driver.subscribe(self._record_feature_level)
        self._record_feature_level(FeatureLevelApplied(self.driver.status().feature_level))

    def _build_eraser(self, kv: RocksKv) -> Eraser:
        eraser = Eraser(
            directory=Path(self._config.data_dir),
            kv=kv,
            driver=self.driver,
            clock=self._clock,
            within_s=self._config.erase_within_s,
        )
        self._metrics.register(eraser.collect_metrics)
        return eraser

    # --------------------------------------------------------------------------------------------------------- streams

    def _build_sharded_node(self, bucket: Bucket | None) -> ShardedNode | None:
        if self._config.shards == 1:
            return None
        assert self._peering is not None, "only a node with a peer listener can be sharded"
        return build_sharded_node(
            config=self._config,
            driver=self.driver,
            peering=self._peering,
            client_address=self._client_address,
            build_local=partial(self._build_local_streams, bucket),
            budget=self._grpc_handlers.budget,
            metrics=self._metrics,
            rng=self._rng,
            span_factory=self._grpc_handlers.span_factory,
            on_fatal=self._on_fatal,
        )

    def _build_local_streams(self, bucket: Bucket | None, shards: ShardCalls) -> LocalStreamService:
        features = self._core.environment.features
        return LocalStreamService(
            self.driver.group,
            self._config.limits,
            policies=self._config.policies,
            authenticator=self._core.authenticator,
            validators=[validator for feature in features for validator in feature.append_validators],
            shards=shards,
            bucket=bucket,
        )

    def _build_features(self, base_url: Callable[[], str]) -> FeatureSet:
        broadcaster = self._core.broadcaster
        context = NodeContext(
            config=self._config,
            streams=self.streams,
            local=self.local,
            shards=self.shards,
            group=self.driver.group,
            authenticator=self._core.authenticator,
            base_url=base_url,
            clock=self._clock,
            rng=self._rng,
            metrics=self._metrics,
            supervisor=self.driver.supervisor,
            publish=partial(broadcaster.publish, self),
        )
        features = FeatureSet(feature.on_node(context) for feature in self._core.environment.features)
        broadcaster.subscribe(self, features.deliver)
        return features

    def _build_cold_tier(self, bucket: Bucket | None) -> ColdTier | None:
        if bucket is None:
            return None
        directory = str(Path(self._config.data_dir).resolve())
        cold_tier = ColdTier(
            config=self._config,
            group=self.driver.group,
            bucket=bucket,
            reader=self.local.cold,
            cluster=self._stored_identity.cluster,
            placement=partial(self._describe_placement, directory),
            rng=self._rng,
        )
        self._metrics.register(cold_tier.collect_metrics)
        return cold_tier

    def _build_background_tasks(self, eraser: Eraser | None) -> BackgroundTasks:
        leader_tasks = self._build_leader_tasks()
        tasks: dict[str, Task] = {
            "driver": self.driver.run_maintenance,
            "broadcast-relay": BroadcastRelay(self._core.broadcaster, self.shards).run,
        }
        if self.sharded is not None:
            tasks["sharding"] = self.sharded.run
        if eraser is not None:
            tasks["erasure"] = eraser.run
        if self.cold_tier is not None:
            tasks["cold-tier"] = self.cold_tier.run
        tasks.update(self.features.tasks)
        return BackgroundTasks(
            self.driver.group,
            self.local,
            end_live_reads=self._end_live_reads,
            tasks=tasks,
            leader_tasks=leader_tasks,
            read_only_tasks=READ_ONLY_TASKS,
        )

    def _build_leader_tasks(self) -> dict[str, Task]:
        tasks = dict(self.features.leader_tasks)
        if self.cold_tier is not None:
            for name, task in self.cold_tier.leader_tasks.items():
                tasks[name] = partial(self._run_if_started, task)
        elif self._config.pack_after_s is not None:
            packer = Packer(self.driver.group, self._config.policies, self._config.pack_after_s)
            self._metrics.register(packer.collect_metrics)
            tasks["packer"] = packer.run_round
        return tasks

    # ------------------------------------------------------------------------------------------------------- frontends

    def _build_http_app(self, extensions: Sequence[HttpExtension]) -> HttpApp:
        config = self._config
        return HttpApp(
            streams=self.streams,
            authenticator=self._core.authenticator,
            budget=self._grpc_handlers.budget,
            limits=config.limits,
            clock=self._clock,
            rng=self._rng,
            metrics=self._metrics,
            public_url=config.public_url,
            page_guard=ForeignPageGuard(config.origins, config.public_url, opens_streams=config.lists_any_origin),
            cache_all_pages=config.cache_all_pages,
            deployment=self._grpc_handlers.deployment,
            extensions=[
                *self.features.http,
                partial(build_whoami_routes, server_kind="node"),
                partial(build_admin_routes, admin=self._core.admin, public_url=config.public_url),
                *extensions,
            ],
        )

    def _build_gateway_links(self) -> LinkServer:
        span_factory = self._grpc_handlers.span_factory
        use_trace_parent = span_factory.use_parent if span_factory is not None else None
        return LinkServer(
            self._gateway_link_status, self._config.limits, self._grpc_handlers.budget, self._metrics, use_trace_parent
        )

    def _build_grpc_backend(self) -> StreamsBackend:
        return StreamsBackend(
            streams=self.streams,
            links=self._gateway_links,
            control_services=[
                partial(serve_admin_calls, self._core.admin),
                lambda calls, _: GatewayBroadcasts(self._core.broadcaster, calls),
                *self.features.control_services,
            ],
            topology=TopologyPublisher(
                stored_identity=self._stored_identity,
                client_address=self._client_address,
                driver=self.driver,
                peer_client_addresses=self._peer_client_addresses,
                deployment=self.sharded,
            ),
        )

    # -------------------------------------------------------------------------------------------------- administration

    def _build_status_reporter(self, eraser: Eraser | None, run_id: int) -> StatusReporter:
        return StatusReporter(
            stored_identity=self._stored_identity,
            driver=self.driver,
            readiness=self._core.readiness.status,
            traffic=TrafficSampler(self._metrics, self._clock, run_id).sample,
            rpc=self._endpoint.rpc if self._endpoint is not None else None,
            relocation=self._peering.joined.relocation if self._peering is not None else None,
            eraser=eraser,
            bucket=self.cold_tier.status if self.cold_tier is not None else None,
        )

    def _build_membership_manager(self, status: StatusReporter) -> MembershipManager | None:
        peering = self._peering
        if peering is None:
            return None
        return MembershipManager(
            joined=peering.joined,
            driver=self.driver,
            transport=peering.endpoint.transport,
            rpc=peering.endpoint.rpc,
            persist=peering.endpoint.persist,
            client_address=self._client_address,
            on_payload=self._core.broadcaster.intercept(self.driver.deliver),
            local_status=status.local_status,
            on_fatal=self._on_fatal,
            machine=self._config.machine,
            is_shard=self.sharded is not None,
        )

    def _build_checkpoint_service(self, kv: Kv, bucket: Bucket | None) -> CheckpointService | None:
        if self._peering is None or not isinstance(kv, RocksKv):
            return None
        losses = self.cold_tier.losses if self.cold_tier is not None else None
        return CheckpointService(Path(self._config.data_dir), kv, self.driver, self._stored_identity, bucket, losses)

    def _build_admin_backend(self, status: StatusReporter, checkpoints: CheckpointService | None) -> AdminBackend:
        group = self.driver.group
        return AdminBackend(
            shards=ShardAdmin(
                shards=self.shards,
                reporter=status,
                change_locally=self._core.admin.change_local_membership,
                describe_remote=partial(describe_remote_shard, self.sharded) if self.sharded is not None else None,
            ),
            usage=UsageLister(group.view, self.shards),
            holds=HoldForwarder(self.shards),
            purges=PurgeRequester(group, self.shards),
            write_modes=WriteModeSetter(group, self.shards),
            checkpoints=checkpoints,
        )

    def _build_leader_check(self) -> LeaderCheck:
        transport = self._endpoint.transport if self._endpoint is not None else None
        check = LeaderCheck(self._stored_identity, transport, self._clock)
        self.driver.subscribe(check.on_event)
        return check

    def _add_readiness_checks(self) -> None:
        checks = self._core.readiness.checks
        if self.sharded is not None:
            checks["shard"] = self.sharded.check_assigned
        checks["storage"] = lambda: check_storage(self.driver.status())
        checks["leader"] = self._check_leader
        checks["caught-up"] = self._check_caught_up
        checks["disk"] = lambda: check_disk(self.driver.status())

    # ------------------------------------------------------------------------------------------------------- lifecycle

    async def start(self) -> None:
        """Replay the log and accept HTTP requests. Return once there is a leader and the replica has caught up.

        Raises:
            ConfigError: The HTTP address is unavailable, the cluster has another shard number or shard count, or the
                bucket does not match the data directory.
        """
        if self.cold_tier is not None:
            await self.cold_tier.check_access()
        if self.membership is not None:
            self.membership.start()
        await self.driver.start(self.local.leader_hooks)
        # The wait for a leader is unbounded. Meanwhile, requests must time out and freed disk space must be noticed.
        self._background_task = asyncio.create_task(self.background.run(), name="background")
        await self.frontend.start()
        try:
            async with asyncio.timeout(SLOW_START_S):
                await self._wait_until_serving()
        except TimeoutError:
            if not self.driver.status().removal_notice:
                has_leader, reason = self._check_leader()
                if has_leader and self.sharded is not None:
                    reason = self.sharded.check_assigned()[1]
                log.warning("not serving requests yet", extra={"fields": {"reason": reason}})
            await self._wait_until_serving()
        # A node that has just joined learns only now which shard its cluster is.
        check_assignment(self.driver.group.view.group_state(), self._config.shard, self._config.shards)
        if self.cold_tier is not None:
            await self.cold_tier.check_data()
        else:
            check_no_cold_data(self.driver.group.view.bucket_state())
        self._has_caught_up = True

    async def _run_if_started(self, task: Task) -> None:
        if self._has_caught_up:
            await task()

    async def _wait_until_serving(self) -> None:
        if self.sharded is not None:
            # An operator who starts shard 0 alone may wait for its ready line before starting the other shards.
            is_started_first = self._config.shard == 0 and self._config.listen.shared_grpc is None
            if is_started_first:
                await self.sharded.wait_until_registered()
            else:
                await self.sharded.wait_until_assigned()
        await self.driver.wait_until_serving()

    async def drain(self) -> None:
        """Transfer leadership, end live reads, and finish the requests in flight within the drain timeout."""
        deadline_ms = self._clock.monotonic_ms() + 1000 * self._config.limits.drain_timeout_s

        def remaining_s() -> float:
            return max(MIN_DRAIN_STEP_S, (deadline_ms - self._clock.monotonic_ms()) / 1000)

        await self.driver.transfer_leadership()
        self.driver.begin_shutdown()
        if self.sharded is not None:
            self.sharded.drain()
        healthy = self.driver.failure is None
        # Without a quorum, requests would outlast the deadline. Send them an error before their connections close.
        budget_s = remaining_s()
        fail_waiting = asyncio.get_running_loop().call_later(
            max(budget_s - FINAL_REPLY_S, budget_s / 2), partial(self.driver.fail_overdue_requests, exiting=True)
        )
        pending: list[Awaitable[object]] = []
        if healthy:
            # Close the port before ending live reads. Their clients reconnect at once, and a connection that is made
            # while a listener closes is reset together with its request.
            pending.append(asyncio.ensure_future(self.frontend.drain(remaining_s())))
            await asyncio.sleep(0)
        self.app.drain()
        self._grpc_handlers.drain()
        pending.append(self.features.drain(remaining_s() if healthy else 0))
        await asyncio.gather(*pending)
        if healthy:
            if self.sharded is not None:
                await self.driver.transfer_leadership()  # The balancer may have chosen this node in the meantime.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.driver.drain(), remaining_s())
        fail_waiting.cancel()
        if self._background_task is not None:
            self._background_task.cancel()
        if self.sharded is not None:
            await self.sharded.aclose(remaining_s() if healthy else 0)
        await self.features.aclose()
        await self.frontend.stop()

    # ------------------------------------------------------------------------------------------------------- callbacks

    def _record_feature_level(self, event: ReplicaEvent) -> None:
        """Mark the data directory, so that builds that lack the applied feature level refuse to open it."""
        if isinstance(event, FeatureLevelApplied):
            try:
                data_dir.record_feature_level(Path(self._config.data_dir), event.level)
            except OSError as error:  # The next start retries.
                fields = {"data_dir": self._config.data_dir, "error": str(error)}
                log.warning("failed to record the feature level", extra={"fields": fields})

    def _describe_placement(self, directory: str) -> Placement:
        if self._endpoint is None:
            return Placement("", directory, (), (), ())
        transport = self._endpoint.transport
        members = self.driver.status().membership.nodes
        return Placement(
            address=self._endpoint.address,
            directory=directory,
            peer_addresses=[str(address) for node, address in transport.addresses.items() if node in members],
            connected_addresses=[str(address) for address in transport.advertised_addresses.values()],
            moved_from=[str(address) for address in self._config.moved_from],
        )

    def _end_live_reads(self) -> None:
        """End the live reads that depend on the local replica. Those of other shards continue."""

        def is_local(path: str) -> bool:
            return self.shards.slots.shard_of(path) == self.shards.shard

        self.app.live.end(is_local)
        self._grpc_handlers.follow_registry.end_affected(is_local)
        for link in self._gateway_links.links:
            if link.shard == self.shards.shard:
                link.drain()

    def _gateway_link_status(self, shard: int) -> ShardStatus:
        if shard == ANY_SHARD:
            # Always available. A gateway leaves a node that does not claim to lead as soon as it finds one that does.
            knows_leader = self._gateway_link_status(self.shards.shard).is_available
            return ShardStatus(is_leader=knows_leader, leader="", last_stream_id=0)
        if shard != self.shards.shard:
            return self.sharded.forwarding_status(shard) if self.sharded is not None else UNAVAILABLE
        addresses = {**self._peer_client_addresses(), self.driver.identity.node: self._client_address}
        return member_status(self.driver.group, self.local, lambda node: addresses.get(node, ""))

    def _peer_client_addresses(self) -> Mapping[NodeId, str]:
        if self._endpoint is None:
            return {}
        return self._endpoint.transport.client_addresses

    def _check_leader(self) -> tuple[bool, str]:
        if self.driver.failure is not None:
            return False, "the node has failed and is stopping"
        return self._leader_check.run(self.driver.status())

    def _check_caught_up(self) -> tuple[bool, str]:
        # A node that has not caught up cannot serve reads, and a rolling restart must not take down the next voter.
        if not self._has_caught_up:
            return False, "starting: catching up with previously acknowledged writes"
        return check_promoted(self.driver.status(), self.driver.identity.node)


async def close_store(services: NodeServices[Any] | None, kv: Kv | None) -> None:
    """Close the store, through the driver if there is one.

    Raises:
        DiskUnresponsive: The disk does not respond. RocksDB's threads then block a normal exit, so only ``os._exit``
            ends the process.
    """
    if services is not None:
        if not await run_store_call(services.driver.close):
            raise DiskUnresponsive(
                "cannot close the store: the disk is not responding; all acknowledged writes are durable"
            )
    elif kv is not None:
        await run_store_call(kv.close)
