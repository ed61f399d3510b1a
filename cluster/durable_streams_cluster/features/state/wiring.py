"""Wiring of the state feature: the ``state`` read view, event validation and compaction."""

from collections.abc import Iterator
from functools import partial

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.config.prefix_policies import Policy
from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.state import materialize, openapi
from durable_streams_cluster.features.state.compactor import StateCompactor
from durable_streams_cluster.features.state.routes import StateView
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.metadata import is_json


def http_routes(streams: StreamService, host: ExtensionHost, *, has_remote_data: bool = False) -> HttpRoutes:
    """Build the handler of ``?view=state``."""
    view = StateView(streams, host.budget, has_remote_data=has_remote_data)
    return HttpRoutes(views={"state": view.read}, description=openapi.SECTION)


def validate_events(command: Create | Append, policy: Policy) -> Iterator[None]:
    """Enforce the ``validate-state-events`` policy on a JSON body, yielding between steps.

    Raises:
        BadRequest: A message is not a valid change event.
    """
    if policy.validate_state_events and command.content_type is not None and is_json(command.content_type):
        try:
            yield from materialize.validate_events(command.body)
        except ValueError as error:
            raise BadRequest("body", f"must contain only change events (validate-state-events): {error}") from None


def _on_node(context: NodeContext) -> Contribution:
    max_index_bytes = context.config.limits.shares.state_index_bytes
    compactor = StateCompactor(context.group, context.config.policies, context.local.cold, max_index_bytes)
    has_remote_data = context.shards.slots.shard_count > 1 or context.config.bucket is not None
    return Contribution(
        http=[partial(http_routes, context.streams, has_remote_data=has_remote_data)],
        tasks={"state-compaction": compactor.queue.run},
        leader_tasks={"state-compaction-scan": compactor.scan},
    )


def _on_gateway(context: GatewayContext) -> Contribution:
    return Contribution(http=[partial(http_routes, context.streams, has_remote_data=True)])


FEATURE = Feature(on_node=_on_node, on_gateway=_on_gateway, append_validators=[validate_events])
