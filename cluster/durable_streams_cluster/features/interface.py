"""The contract between the server and a feature.

The server passes a context to each registered :class:`Feature` and receives a :class:`Contribution`. A feature that
exports metrics registers its collector on ``context.metrics``.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from google.protobuf.descriptor import ServiceDescriptor

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.shards import ControlCalls, ShardCalls
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.grpc_api.control_link import ControlService
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_cluster.http_api.extensions import HttpExtension
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.write_path import AppendValidator
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor, Task


@dataclass(frozen=True, kw_only=True)
class Context[C: (Config, GatewayConfig)]:
    """Dependencies that are available both on a node and on a standalone gateway.

    Attributes:
        config: The configuration of this process.
        streams: The stream service, which reaches all shards. It performs no authorization.
        authenticator: Evaluates stored credentials against the current policy. None if authentication is disabled.
        clock: The source of wall-clock and monotonic time.
        rng: A cryptographically secure random number generator.
        metrics: The metrics of this process.
        supervisor: Handles the errors of background work that is not in ``Contribution.tasks``.
        publish: Broadcast a payload on a topic to all other nodes and gateways. Messages bypass the Raft log and may be
            lost.
        base_url: Return the URL prefix of streams on this process, or an empty string if it is unknown.
    """

    config: C
    streams: StreamService
    authenticator: Authenticator | None
    clock: Clock
    rng: Random
    metrics: Metrics
    supervisor: Supervisor
    publish: Callable[[str, bytes], None]
    base_url: Callable[[], str]


@dataclass(frozen=True, kw_only=True)
class NodeContext(Context[Config]):
    """Dependencies of a feature on a node that has joined its cluster."""

    local: LocalStreamService
    """The streams of this node's shard. With one shard, ``streams`` is the same object."""
    shards: ShardCalls
    group: GroupHandle


@dataclass(frozen=True, kw_only=True)
class GatewayContext(Context[GatewayConfig]):
    """Dependencies of a feature on a standalone gateway, which has no replica."""

    control: ControlCalls
    """Calls the methods of ``Contribution.control_services`` on a node."""


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """The parts that a feature adds to one process.

    Attributes:
        http: Factories of HTTP handlers, for URL prefixes and for ``GET <stream>?view=NAME``.
        rpc_handlers: Handlers of the methods of ``Feature.grpc_services``.
        control_services: Register the methods that gateways may call, and validate their requests. Nodes only.
        topics: Handlers of broadcast messages from other processes, by topic prefix.
        tasks: Coroutine functions that run from startup until they are cancelled, by name. The supervisor restarts a
            task that fails.
        leader_tasks: Coroutine functions that the leader calls once per second, by name. Nodes only.
        on_drain: Called concurrently at shutdown to finish work in flight within the given number of seconds.
        on_close: Called in order after draining, to release resources.
    """

    http: Sequence[HttpExtension] = ()
    rpc_handlers: RpcHandlers = field(default_factory=dict)
    control_services: Sequence[ControlService] = ()
    topics: Mapping[str, Callable[[str, bytes], object]] = field(default_factory=dict)
    tasks: Mapping[str, Task] = field(default_factory=dict)
    leader_tasks: Mapping[str, Task] = field(default_factory=dict)
    on_drain: Sequence[Callable[[float], Awaitable[None]]] = ()
    on_close: Sequence[Callable[[], Awaitable[None]]] = ()


@dataclass(frozen=True, kw_only=True)
class Feature:
    """The entry point of a feature package.

    Attributes:
        on_node: Build the feature on a node, including an embedded one.
        on_gateway: Build the feature on a standalone gateway.
        append_validators: Checks that a node runs before it proposes a write. They are declared here because the stream
            service is built before ``on_node`` is called.
        grpc_services: The protobuf services that the feature implements. They are declared here because the gRPC
            listener starts before the node has joined its cluster.
    """

    on_node: Callable[[NodeContext], Contribution]
    on_gateway: Callable[[GatewayContext], Contribution]
    append_validators: Sequence[AppendValidator] = ()
    grpc_services: Sequence[ServiceDescriptor] = ()
