"""The standard gRPC services: health (``grpc.health.v1``) and reflection.

The health service reports the same result as ``/readyz``, for probes and load balancers that use gRPC. The servicer of
grpcio-health-checking is not used, for two reasons. It caches the status, which is then as old as the last poll. And in
version 1.76, when one watcher disconnects, all other watchers stop receiving updates.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

import grpc
from grpc.aio import ServicerContext
from grpc_health.v1 import health
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthServicer, add_HealthServicer_to_server
from grpc_reflection.v1alpha import reflection

from durable_streams_proto.v1 import admin_pb2, streams_pb2

STREAMS_SERVICE: Final[str] = streams_pb2.DESCRIPTOR.services_by_name["Streams"].full_name
ADMIN_SERVICE: Final[str] = admin_pb2.DESCRIPTOR.services_by_name["Admin"].full_name
PUBLIC_SERVICES = frozenset({health.SERVICE_NAME, reflection.SERVICE_NAME})
"""The services that need no credentials."""

_HEALTH_SERVICES = ("", STREAMS_SERVICE)
"""Service names that report the node's readiness. The empty name means the whole node.

``Admin`` is not listed, because it also responds while the node is not ready.
"""

_Context = ServicerContext[Any, Any]


class HealthService(HealthServicer):
    """The servicer of ``grpc.health.v1.Health``."""

    def __init__(self, is_ready: Callable[[], bool]) -> None:
        """Initialize the servicer. ``is_ready`` is called often and must be fast."""
        self._is_ready = is_ready
        self._last_ready = False
        """The last observed readiness. Every watcher has received it or is about to."""
        self._is_shut_down = False
        self._watchers: set[asyncio.Event] = set()

    def poll(self) -> None:
        """Check readiness and notify the watchers if it has changed."""
        ready = not self._is_shut_down and self._is_ready()
        if ready is not self._last_ready:
            self._last_ready = ready
            self._notify_watchers()

    def shutdown(self) -> None:
        """Report NOT_SERVING from now on, and end each ``Watch`` call after it has sent that status."""
        self._is_shut_down = True
        self.poll()
        self._notify_watchers()

    async def Check(self, request: HealthCheckRequest, context: _Context) -> HealthCheckResponse:  # noqa: N802
        """Return the current status."""
        if request.service not in _HEALTH_SERVICES:
            await context.abort(
                grpc.StatusCode.NOT_FOUND, f"unknown service: use {STREAMS_SERVICE!r}, or '' for the node"
            )
        return self._current_status(request.service)

    async def Watch(self, request: HealthCheckRequest, context: _Context) -> None:  # noqa: N802
        """Send the current status, and send it again whenever it changes."""
        changed = asyncio.Event()
        self._watchers.add(changed)
        try:
            last_sent = None
            while True:
                changed.clear()
                response = self._current_status(request.service)
                if response != last_sent:
                    await context.write(response)
                    last_sent = response
                elif self._is_shut_down:
                    return
                else:
                    await changed.wait()
        finally:
            self._watchers.discard(changed)

    def _current_status(self, service: str) -> HealthCheckResponse:
        if service not in _HEALTH_SERVICES:
            return HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
        self.poll()
        return HealthCheckResponse(status="SERVING" if self._last_ready else "NOT_SERVING")

    def _notify_watchers(self) -> None:
        for changed in self._watchers:
            changed.set()


def add_standard_services(server: grpc.aio.Server, servicer: HealthService, other_services: Iterable[str]) -> None:
    """Register the health and reflection services. ``other_services`` are the full names, except for ``Streams``."""
    add_HealthServicer_to_server(servicer, server)
    names = (STREAMS_SERVICE, *other_services, health.SERVICE_NAME, reflection.SERVICE_NAME)
    reflection.enable_server_reflection(names, server)
