"""The construction of a ``ShardedNode`` on a node's peer listener."""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.channel import Dialer
from durable_streams_cluster.routing.directory import ShardMember
from durable_streams_cluster.routing.directory_cache import DirectoryCache
from durable_streams_cluster.routing.peer_link import PeerLinkAcceptor
from durable_streams_cluster.routing.sharded_node import LinkResources, ShardedNode, ShardNetwork, ShardSettings
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory


class Peering(NamedTuple):
    """The connections of a node to other nodes.

    Attributes:
        endpoint: The peer listener.
        joined: The outcome of the node's bootstrap or join.
        create_dialer: See ``ShardNetwork``. Unused if there is only one shard.
        directory_cache: Keeps the shard directory across restarts. Unused if there is only one shard.
    """

    endpoint: PeerEndpoint
    joined: JoinResult
    create_dialer: Callable[[int, Callable[[], str]], Dialer]
    directory_cache: DirectoryCache


def build_sharded_node(
    *,
    config: Config,
    driver: Driver,
    peering: Peering,
    client_address: str,
    build_local: Callable[[ShardCalls], LocalStreamService],
    budget: ResponseBudget,
    metrics: Metrics,
    rng: Random,
    span_factory: SpanFactory | None,
    on_fatal: Callable[[ConfigError], None],
) -> ShardedNode:
    """Build the node's connection to the other shards, and accept their links on the peer port."""
    joined = peering.joined
    transport = peering.endpoint.transport
    own_name = joined.stored_identity.node
    own = ShardMember(own_name, joined.address, client_address, machine=config.machine)

    def connected_members() -> dict[NodeId, ShardMember]:
        peers = transport.connected_peers
        return {own_name: own} | {
            peer.node: ShardMember(peer.node, peer.address, peer.client_address, machine=peer.machine) for peer in peers
        }

    settings = ShardSettings(
        shard=config.shard,
        shard_count=config.shards,
        cluster=joined.stored_identity.cluster,
        address=joined.address,
        seeds=[str(address) for address in config.directory],
        moved_from=[str(address) for address in config.moved_from],
    )
    network = ShardNetwork(
        connected_members=connected_members,
        create_dialer=peering.create_dialer,
        probe=peering.endpoint.rpc.get_status,
    )
    resources = LinkResources(
        limits=config.limits,
        budget=budget,
        metrics=metrics,
        rng=rng,
        traceparent=span_factory.current_traceparent if span_factory is not None else None,
        use_trace_parent=span_factory.use_parent if span_factory is not None else None,
    )
    node = ShardedNode(
        settings=settings,
        network=network,
        resources=resources,
        driver=driver,
        build_local=build_local,
        cache=peering.directory_cache,
        relocation=joined.relocation,
        on_fatal=on_fatal,
    )
    transport.accept_links(PeerLinkAcceptor(config.shard, lambda: node.directory.registered_in, node.accept))
    return node
