"""The client-facing gRPC listener (``--grpc``): binding, TLS credentials and channel options.

gRPC's C core answers keepalive pings on its own threads, so a node with a lagging event loop is not considered dead. A
process with these threads must not fork. Start child processes with ``subprocess``, not with uvloop, which forks.
"""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import grpc
from google.protobuf.descriptor import ServiceDescriptor

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common import dns
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import GRPC_CALLS, KIB, MIB, GrpcLimits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.admin_servicer import (
    DIAGNOSE_METHOD,
    AdminOperations,
    GatewayOperations,
    add_admin_service,
    add_gateway_methods,
)
from durable_streams_cluster.grpc_api.disconnect import DisconnectGuard
from durable_streams_cluster.grpc_api.extensions import RpcHandlers, add_feature_service
from durable_streams_cluster.grpc_api.handlers import StreamsHandlers
from durable_streams_cluster.grpc_api.health import ADMIN_SERVICE, HealthService, add_standard_services
from durable_streams_cluster.grpc_api.limits import LimitsInterceptor
from durable_streams_cluster.grpc_api.relay import LOOPBACK, SERVER_COUNT, GrpcRelay
from durable_streams_cluster.grpc_api.runner import RpcRunner
from durable_streams_cluster.grpc_api.streams_servicer import LARGE_RESPONSE_METHODS, add_streams_service
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.net.tls_contexts import PemBundle
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_common.grpc_wakeups import install_wakeup_drain

UNBOUNDED = -1
HEALTH_POLL_S = 0.5
"""Readiness has no change notification, so it is polled for health watchers."""
SHUTDOWN_GRACE_S = 1.0
"""Time allowed for sending the last responses at shutdown."""


async def bind(
    server: grpc.aio.Server,
    name: str,
    address: Address,
    certificates: TlsReloader | None = None,
    *,
    reuse_port: bool = False,
) -> int:
    """Bind every address that the host resolves to. gRPC on its own reports success if it binds any one of them.

    Args:
        server: A server that has not been started.
        name: The listener's name, for error messages.
        address: The listen address. For port 0, the system picks a port, which is then used for all addresses.
        certificates: None disables TLS.
        reuse_port: Whether other worker processes listen on the same address.

    Returns:
        The bound port.

    Raises:
        ConfigError: The address cannot be resolved or bound.
    """
    port = address.port
    try:
        address_infos = await dns.resolve(address.host, port)
        bound_count = 0
        # Bind IPv4 first, so that port 0 is resolved there and then reused for the other addresses.
        for family, _, _, _, sockaddr in sorted(set(address_infos), key=lambda info: info[0]):
            try:
                _probe_bind(family, sockaddr[0], port, reuse_port=reuse_port)
            except OSError as error:
                if bound_count and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    continue  # /etc/hosts may map localhost to ::1 even on a machine without IPv6.
                raise
            target = str(Address(str(sockaddr[0]), port))
            if certificates is None:
                port = server.add_insecure_port(target)
            else:
                port = server.add_secure_port(target, _create_credentials(certificates))
            bound_count += 1
    except (OSError, RuntimeError) as error:
        error_number = error.errno if isinstance(error, OSError) else errno.EADDRINUSE
        reason = "the address is in use" if error_number == errno.EADDRINUSE else str(error)
        raise ConfigError(f"{name}: cannot listen on {address}: {reason}") from error
    return port


def _probe_bind(family: int, host: object, port: int, *, reuse_port: bool) -> None:
    """Bind and close a probe socket to get a useful error. gRPC only prints the cause to standard error."""
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, reuse_port)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        probe.bind((host, port))


def _create_credentials(certificates: TlsReloader) -> grpc.ServerCredentials:
    """Return TLS credentials that use the most recently loaded certificates for each new connection.

    They can serve only one port, because they report each set of certificates once.
    """
    current_pems = certificates.pems

    def fetch_if_changed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal current_pems
        if current_pems is certificates.pems:
            return None
        current_pems = certificates.pems
        return _certificate_configuration(current_pems)

    return grpc.dynamic_ssl_server_credentials(
        _certificate_configuration(current_pems),
        fetch_if_changed,  # type: ignore[arg-type]  # The stubs omit None, which means unchanged.
        require_client_authentication=current_pems.ca is not None,
    )


def _certificate_configuration(pems: PemBundle) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(pems.key, pems.certificate)], pems.ca)


def channel_options(limits: GrpcLimits, *, reuse_port: bool = False) -> list[tuple[str, int]]:
    """Return every server option that differs from gRPC's default."""
    return [
        # Pages are limited by their payload size. With many small appends, the message is several times larger.
        ("grpc.max_send_message_length", UNBOUNDED),
        ("grpc.max_receive_message_length", limits.message_bytes),
        # Accept only uncompressed requests. The relay counts bytes on the wire, and 16 KiB can inflate to 16 MiB.
        ("grpc.compression_enabled_algorithms_bitset", 1 << grpc.Compression.NoCompression),
        ("grpc.max_metadata_size", 8 * KIB),
        ("grpc.absolute_max_metadata_size", 16 * KIB),
        # A stopped process or a broken link is detected within the keepalive time plus the timeout. Despite its name,
        # keepalive_timeout_ms only limits TCP retransmissions (TCP_USER_TIMEOUT). The connection is closed by
        # ping_timeout_ms, which defaults to one minute (grpc/grpc#39239).
        ("grpc.keepalive_time_ms", int(limits.keepalive_s * 1000)),
        ("grpc.keepalive_timeout_ms", int(limits.keepalive_timeout_s * 1000)),
        ("grpc.http2.ping_timeout_ms", int(limits.keepalive_timeout_s * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        # By default, pings stop after two have been sent without data.
        ("grpc.http2.max_pings_without_data", 0),
        # Use a fixed flow-control window. The pings that size it dynamically wait behind data on a slow network, and
        # their timeout closes the connection even while data arrives. Window updates also show the sender progress.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", MIB),
        # Enabled by default. A second process on the same port would get half of the connections instead of an error.
        ("grpc.so_reuseport", int(reuse_port)),
        # Allow frequent client keepalives. By default, a ping within five minutes of the previous one is a strike. The
        # third strike closes the connection with ENHANCE_YOUR_CALM, and clients then double their interval.
        ("grpc.http2.min_ping_interval_without_data_ms", int(limits.keepalive_s * 1000) // 10),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.max_concurrent_streams", limits.streams),
        ("grpc.max_allowed_incoming_connections", limits.connections),
        ("grpc.server_handshake_timeout_ms", 5_000),
        ("grpc.max_connection_idle_ms", 30_000),
        # Calls that have arrived but are not dispatched yet. By default gRPC starts cancelling them above 1,000, but a
        # client whose readers reconnect makes thousands of Read calls at once.
        ("grpc.server.max_pending_requests", limits.streams),
        ("grpc.server.max_pending_requests_hard_limit", limits.streams),
    ]


class GrpcServer:
    """The gRPC listener. It runs from before the node joins a cluster until shutdown.

    Args:
        address: Listen address. Port 0 picks a free port.
        authenticator: Authenticates every call except health checks and reflection. None disables authentication.
        certificates: None disables TLS.
        streams: Handlers of the ``Streams`` service.
        admin: Implementation of the ``Admin`` service. None on a gateway, which does not serve it.
        gateway_admin: Serves a part of that service if ``admin`` is None.
        feature_services: Services contributed by features; see ``extensions``.
        feature_handlers: Their handlers, resolved when the node joins a cluster.
        is_ready: Returns the result of ``/readyz``.
        limits: Connection and message limits.
        metrics: Receives call counts.
        reuse_port: Whether other worker processes listen on the same address.
        shared_address: A second address, on which other processes listen too. Both count against the same limits.
        sleep: Waits between readiness polls.
    """

    def __init__(
        self,
        address: Address,
        *,
        authenticator: Authenticator | None,
        certificates: TlsReloader | None,
        streams: StreamsHandlers,
        admin: AdminOperations | None,
        gateway_admin: GatewayOperations | None = None,
        feature_services: Sequence[ServiceDescriptor],
        feature_handlers: WriteOnce[RpcHandlers],
        is_ready: Callable[[], bool],
        limits: GrpcLimits,
        metrics: Metrics,
        reuse_port: bool = False,
        shared_address: Address | None = None,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        self._address = address
        self._certificates = certificates
        self.streams = streams
        self._admin = admin
        self._gateway_admin = gateway_admin
        self._feature_services = feature_services
        self._feature_handlers = feature_handlers
        self._limits = limits
        self._reuse_port = reuse_port
        self._shared_address = shared_address
        self._sleep = sleep
        self._supervisor = Supervisor(metrics)
        self._runner = RpcRunner(authenticator, SystemClock(), metrics, streams.deployment)
        self._limit_registry = metrics.limit_registry
        self._relay: GrpcRelay | None = None
        if authenticator is not None:
            self._relay = GrpcRelay(limits, metrics.limit_registry, streams.end_connection_calls)
            authenticator.on_change.append(streams.reauthenticate)
        self.health = HealthService(is_ready)
        self._health_task: asyncio.Task[None] | None = None
        self._servers: list[grpc.aio.Server] = []
        self._disconnects = DisconnectGuard()
        self.port = address.port
        """The configured port; after :meth:`start`, the bound port."""

    async def start(self) -> None:
        """Bind and serve. Raises ConfigError if the address is unavailable."""
        # The size of a feature's replies is unknown, so all of them count against the response budget.
        large_methods = LARGE_RESPONSE_METHODS | {
            f"/{service.full_name}/{method.name}" for service in self._feature_services for method in service.methods
        }
        large_methods |= {DIAGNOSE_METHOD}
        call_limits = LimitsInterceptor(
            self._limits,
            runner=self._runner,
            disconnects=self._disconnects,
            relay=self._relay,
            large_methods=large_methods,
            sender=self.streams.sender,
            registry=self._limit_registry,
        )
        if self._relay is None:
            self.port = await self._serve_directly(call_limits)
        else:
            self.port = await self._serve_behind(self._relay, call_limits)
        self._health_task = asyncio.create_task(self._supervisor.run("grpc-health", self._poll_health), name="health")

    async def stop(self, grace_s: float | None = None) -> None:
        """Reject new calls and give those in flight ``grace_s`` to finish. A cancelled write may still commit."""
        self.health.shutdown()
        if self._health_task is not None:
            self._health_task.cancel()
        servers = self._servers
        self._servers = []
        if self._relay is not None:
            self._relay.close_port()
        if servers:
            await asyncio.gather(*(server.stop(grace_s) for server in servers))
            await self._disconnects.wait_for_calls()
        if self._relay is not None:
            await self._relay.stop()

    async def _serve_directly(self, call_limits: LimitsInterceptor) -> int:
        options = channel_options(self._limits, reuse_port=self._reuse_port or self._shared_address is not None)
        server = self._create_server(call_limits, options)
        port = await bind(server, "grpc", self._address, self._certificates, reuse_port=self._reuse_port)
        if self._shared_address is not None:
            await bind(server, "grpc", self._shared_address, self._certificates, reuse_port=True)
        self._servers.append(server)
        await self._disconnects.start(server)
        return port

    async def _serve_behind(self, relay: GrpcRelay, call_limits: LimitsInterceptor) -> int:
        # The relay enforces the connection limit. gRPC still counts an evicted connection for a moment.
        options = channel_options(replace(self._limits, connections=2 * self._limits.connections))
        server_ports = []
        for _ in range(SERVER_COUNT):
            server = self._create_server(call_limits, options)
            server_ports.append(await bind(server, "grpc", Address(LOOPBACK, 0), self._certificates))
            self._servers.append(server)
            await self._disconnects.start(server)
        if self._shared_address is not None:
            await relay.listen(self._shared_address, server_ports, reuse_port=True)
        return await relay.listen(self._address, server_ports, reuse_port=self._reuse_port)

    def _create_server(self, call_limits: LimitsInterceptor, options: Sequence[tuple[str, int]]) -> grpc.aio.Server:
        with install_wakeup_drain():
            server = grpc.aio.server(interceptors=[call_limits], options=options, maximum_concurrent_rpcs=GRPC_CALLS)
        service_names = [service.full_name for service in self._feature_services]
        if self._admin is not None:
            add_admin_service(server, self._admin, self._runner)
            service_names.insert(0, ADMIN_SERVICE)
        elif self._gateway_admin is not None:
            add_gateway_methods(server, self._gateway_admin, self._runner)
        add_streams_service(server, self.streams, self._runner)
        for service in self._feature_services:
            add_feature_service(server, service, self._feature_handlers, self._runner)
        add_standard_services(server, self.health, service_names)
        return server

    async def _poll_health(self) -> None:
        while True:
            await self._sleep(HEALTH_POLL_S)
            self.health.poll()
