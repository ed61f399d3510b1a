"""The construction of a ``ShardedNode`` on the peer port and the data directory of a real process."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.routing.directory import ShardMember
from durable_streams_cluster.routing.directory_cache import DirectoryFile
from durable_streams_cluster.routing.peer_link import PeerLinkAcceptor, PeerLinkDialer
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.interface import PeerTransport

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory


def build_sharded_node(
    *,
    config: Config,
    driver: Driver,
    joined: JoinResult,
    transport: PeerTransport,
    certificates: TlsReloader | None,
    client_address: str,
    build_local: Callable[[ShardCalls], LocalStreamService],
    budget: ResponseBudget,
    metrics: Metrics,
    span_factory: "SpanFactory | None",
    on_fatal: Callable[[ConfigError], None],
) -> ShardedNode:
    """Build the node's connection to the other shards, and accept their links on ``transport``."""
    own_name = joined.stored_identity.node
    own = ShardMember(own_name, joined.address, client_address, machine=config.machine)

    def connected_members() -> dict[NodeId, ShardMember]:
        peers = transport.connected_peers
        return {own_name: own} | {
            peer.node: ShardMember(peer.node, peer.address, peer.client_address, machine=peer.machine) for peer in peers
        }

    node = ShardedNode(
        shard=config.shard,
        shard_count=config.shards,
        seeds=[str(address) for address in config.directory],
        cluster=joined.stored_identity.cluster,
        driver=driver,
        build_local=build_local,
        connected_members=connected_members,
        create_dialer=partial(PeerLinkDialer, limits=PeerLimits(), certificates=certificates),
        cache=DirectoryFile(Path(config.data_dir)),
        limits=config.limits,
        budget=budget,
        metrics=metrics,
        on_fatal=on_fatal,
        traceparent=span_factory.current_traceparent if span_factory is not None else None,
        use_trace_parent=span_factory.use_parent if span_factory is not None else None,
    )
    transport.accept_links(PeerLinkAcceptor(config.shard, lambda: node.directory.deployment_id, node.accept))
    return node
