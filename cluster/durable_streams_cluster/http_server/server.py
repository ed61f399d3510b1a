"""The HTTP listener, which serves an ASGI application with one ``Connection`` per client.

The application can rely on the following:

- The response head is sent with the first body chunk. Send an empty chunk to flush the head alone.
- ``await send()`` applies backpressure: it waits while the client has not read earlier data.
- After the client disconnects, ``send`` does nothing and ``receive`` returns ``http.disconnect``. The task of a
  GET or HEAD request is cancelled. For one more second, ``receive`` first returns a body that had arrived completely.
- An early response, such as a 413, reaches a client that is still sending. Even with ``connection: close``,
  the server discards the rest of the request body before it closes, up to a size limit and a timeout.
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Iterator
from email.utils import formatdate

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.limits import Limits, UnauthenticatedLimits
from durable_streams_cluster.http_server.connection import Connection, SharedState
from durable_streams_cluster.http_server.exchange import App
from durable_streams_cluster.net.listener import Acceptor, TlsProvider, limit_unsent_bytes, listen
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Collector, Metric, Metrics, counter, gauge

DRAIN_IDLE_GRACE_S = 0.5
"""The time for which idle connections stay open during a drain.

Their clients do not know about the drain yet; active clients learn of it from their next response. Closing at once
would reset requests that are in flight and leave their outcome unknown.
"""
SWEEP_INTERVAL_S = 1.0
SWEEP_BATCH = 1000
"""The number of connections checked before yielding to the event loop. A batch takes half a millisecond."""


class HttpServer:
    """One HTTP listener. Call :meth:`start` to serve and :meth:`drain` to shut down."""

    def __init__(
        self,
        app: App,
        host: str,
        port: int,
        limits: Limits,
        *,
        budget: ResponseBudget,
        origins: frozenset[bytes] | None,
        hosts: frozenset[bytes] | None,
        metrics: Metrics,
        unauthenticated: UnauthenticatedLimits | None,
        always_checks_host: bool = False,
        name: str = "http",
        clock: Clock | None = None,
        reuse_port: bool = False,
        tls: TlsProvider | None = None,
    ) -> None:
        """Configure the listener without binding it.

        Args:
            app: The application to serve.
            host: The address to listen on.
            port: The port to listen on. 0 picks a free port.
            limits: Per-connection and listener-wide limits.
            budget: Receives the count of response bytes that clients have not read.
            origins: The origins that CORS allows. None allows all.
            hosts: The public DNS names that ``Host`` may have; see ``is_allowed_host``. None allows all.
            metrics: Receives the count of requests that are rejected because of their origin or host.
            unauthenticated: The budget of a connection until the application calls ``mark_authenticated`` for one of
                its requests. None if authentication is disabled.
            always_checks_host: Whether ``hosts`` applies to all requests, or only to those of browsers over plain HTTP.
            name: The listener's name in logs, errors and metrics.
            clock: Drives all timeouts. Tests pass a fake clock and call :meth:`sweep`.
            reuse_port: Set ``SO_REUSEPORT``, so that several processes share the address and its connections.
            tls: The TLS certificates. None serves plaintext.
        """
        self.host = host
        self.port = port
        """The configured port or, after :meth:`start`, the bound port."""
        self.name = name
        self._app = app
        self.state = SharedState(
            limits,
            clock or SystemClock(),
            budget=budget,
            origins=origins,
            hosts=hosts,
            always_checks_host=always_checks_host,
            metrics=metrics,
            unauthenticated=unauthenticated,
        )
        """The state shared by the listener's connections."""
        self._reuse_port = reuse_port
        self._tls = tls
        self._acceptors: list[Acceptor] = []
        self._timer: asyncio.TimerHandle | None = None

    @property
    def connections(self) -> int:
        """The number of open connections, excluding rejected ones."""
        return len(self.state.connections)

    @property
    def rejected(self) -> Counter[str]:
        """Connections closed by a limit, by reason; see :func:`connection_collector`."""
        return self.state.rejected

    async def start(self) -> None:
        """Bind the address and start accepting connections. Raises ConfigError if binding fails."""
        sockets = await listen(self.name, self.host, self.port, self._configure_socket)
        self.port = sockets[0].getsockname()[1]
        self._tick()
        self._acceptors = [
            Acceptor(
                self.name,
                listener,
                self._create_protocol,
                tls=self._tls,
                free_capacity=self._free_capacity,
                unauthenticated=self.state.unauthenticated,
            )
            for listener in sockets
        ]
        for acceptor in self._acceptors:
            acceptor.start()

    async def drain(self, timeout_s: float) -> bool:
        """Stop accepting connections, wait for the requests in flight, and close.

        The port is closed before the first wait, so a client that reconnects gets a connection error and tries another
        node. Every response from now on has ``connection: close``. Idle connections stay open for
        ``DRAIN_IDLE_GRACE_S``, so that a request that is already on the wire gets a response. Live reads count as in
        flight until the application ends them.

        Returns:
            False if the timeout expired and the remaining requests were aborted.
        """
        state = self.state
        state.draining = True
        for acceptor in self._acceptors:
            acceptor.close()
        for acceptor in self._acceptors:
            await acceptor.wait_for_pending()
        for connection in list(state.connections):
            connection.announce_close()
        is_drained = await self._wait_for_drain(timeout_s)
        for remaining in [*state.connections, *state.lingering]:
            remaining.abort("drain")
        for task in list(state.tasks):
            task.cancel()
        await asyncio.gather(*state.tasks, return_exceptions=True)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return is_drained

    async def stop(self) -> None:
        """Close immediately and abort the requests in flight."""
        await self.drain(0)

    def sweep(self) -> None:
        """Enforce the timeouts of all connections and refresh the date header. Runs automatically once per second."""
        state = self.state
        state.now_ms = state.clock.monotonic_ms()
        date = formatdate(state.clock.wall_ms() / 1000, usegmt=True)
        state.date_line = b"date: %s\r\n" % date.encode("ascii")
        state.unauthenticated.trim()
        self._sweep_batch([*state.connections, *state.lingering], 0)

    def _configure_socket(self, listener: socket.socket) -> None:
        limits = self.state.limits
        if self._reuse_port:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux only.
            # Accepted sockets inherit this. The kernel closes a connection whose peer stops acknowledging data.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(limits.write_timeout_s * 1000))
        # Also inherited. It limits unsent bytes, not bytes in flight, so it costs no throughput (measured: 3 GB/s).
        limit_unsent_bytes(listener, limits.kernel_unsent_bytes)

    async def _wait_for_drain(self, timeout_s: float) -> bool:
        state = self.state
        try:
            async with asyncio.timeout(timeout_s):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._wait_all_closed(), DRAIN_IDLE_GRACE_S)
                for connection in list(state.connections):
                    connection.shutdown()
                await self._wait_all_closed()
                while state.tasks:  # Requests that are still running after their client disconnected.
                    await asyncio.wait(state.tasks)
        except TimeoutError:
            return False
        return True

    async def _wait_all_closed(self) -> None:
        state = self.state
        while state.connections:
            state.all_closed.clear()
            await state.all_closed.wait()

    def _free_capacity(self) -> int:
        return self.state.limits.max_connections - len(self.state.connections)

    def _create_protocol(self) -> Connection:
        return Connection(self._app, self.state)

    def _tick(self) -> None:
        # Set the timer first. Otherwise, one exception in a sweep would disable all timeouts until a restart.
        self._timer = asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._tick)
        self.sweep()

    def _sweep_batch(self, connections: list[Connection], start: int) -> None:
        for connection in connections[start : start + SWEEP_BATCH]:
            connection.check_timeouts(self.state.now_ms)
        if start + SWEEP_BATCH < len(connections):
            asyncio.get_running_loop().call_soon(self._sweep_batch, connections, start + SWEEP_BATCH)


def connection_collector(*servers: HttpServer) -> Collector:
    """Return a metrics collector for the connections of all HTTP listeners of a process."""

    def collect() -> Iterator[Metric]:
        open_connections = {server.name: server.connections for server in servers}
        yield gauge("http_connections", "Open HTTP connections.", open_connections, "listener")
        rejected = {(server.name, reason): count for server in servers for reason, count in server.rejected.items()}
        help_text = "Connections closed by a limit, by reason (an HTTP status, idle, slow_reader, evicted or drain)."
        yield counter("http_connections_rejected", help_text, rejected, "listener", "reason")

    return collect
