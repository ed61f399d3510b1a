"""Wiring of token revocation."""

from functools import partial

from durable_streams_cluster.auth.revocation_list import RevocationList
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.revocation.handlers import build_routes, serve_rpc
from durable_streams_cluster.features.revocation.logout import LogoutService
from durable_streams_cluster.features.revocation.store import RevocationStore
from durable_streams_proto.v1.streams_pb2 import DESCRIPTOR

SERVICE = DESCRIPTOR.services_by_name["Tokens"]


def _build(context: NodeContext | GatewayContext) -> Contribution:
    auth = context.authenticator
    # A process without authentication still stores revocations, because a gateway may enforce them.
    revoked = auth.revocation_list if auth is not None else RevocationList()
    store = RevocationStore(context.streams, revoked, context.clock)
    service = LogoutService(store, auth, context.clock)
    context.metrics.limit_registry.register(Limit.REVOKED_SUBJECTS, store.measure)
    return Contribution(
        http=[partial(build_routes, service)],
        rpc_handlers={f"{SERVICE.full_name}.Revoke": partial(serve_rpc, service)},
        tasks={"revocation-poll": partial(store.poll, lambda: auth.accepts_jwts)} if auth is not None else {},
        leader_tasks={"revocation-compaction": partial(store.compact, context.group)}
        if isinstance(context, NodeContext)
        else {},
        on_close=[store.aclose],
    )


FEATURE = Feature(on_node=_build, on_gateway=_build, grpc_services=[SERVICE])
