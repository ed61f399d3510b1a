"""The context with which tests build a feature on a node in virtual time."""

from dataclasses import replace
from random import Random

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.features.interface import NodeContext
from durable_streams_cluster.routing.calls import SingleShardCalls
from tests.support.virtual_time_node import World


def node_context(world: World, seed: int = 1) -> NodeContext:
    """Return the context of a node with one shard, the default settings and no authentication."""
    return NodeContext(
        authenticator=None,
        config=replace(Config.from_arguments({"in-memory": True}), limits=world.limits),
        streams=world.streams,
        local=world.streams,
        shards=SingleShardCalls(),
        group=world.driver.group,
        base_url=str,
        clock=world.clock,
        rng=Random(seed),
        metrics=world.metrics,
        supervisor=world.driver.supervisor,
        publish=lambda *_: None,
    )
