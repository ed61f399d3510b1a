"""Binds an ASGI application to the HTTP server; the only module that knows that it is uvicorn, with httptools.

uvicorn's ``Server`` is not used: it installs signal handlers, polls ten times a second, and exits the process when it
cannot bind. Its protocol is, bounded by ``connection``.

What the application may rely on: the head of a response leaves with the first piece of its body (send an empty one to
let it go alone); ``await send()`` waits while the client does not take what was sent before; after a client left,
``send`` does nothing and ``receive`` answers ``http.disconnect``; an early answer (a 413 say) reaches the client
although it is still sending, unless it carries ``connection: close``.
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from email.utils import formatdate
from typing import Any, cast

import uvicorn

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_server.connection import Connection, SharedState
from durable_streams_cluster.net.listener import Acceptor, TlsProvider, bound_unsent, listen
from durable_streams_cluster.telemetry.metrics import Collector, Metric, counter, gauge

App = Callable[[Any, Any, Any], Awaitable[None]]
"""An ASGI 3 application, whatever names it gives to scope, receive and send."""

LAST_CALL_S = 0.5
"""At the end, idle connections stay so long: their clients know nothing yet, and busy ones learn it with their
next answer. Whoever closes at once resets requests that are under way, and nobody knows then what became of them."""
SWEEP_S = 1.0
SWEEP_BATCH = 1000
"""Connections looked at before the loop gets its turn: half a millisecond."""


class HttpServer:
    """One listener. ``start``, then ``drain``; ``clock`` drives every timeout (a test passes its own and sweeps)."""

    def __init__(
        self,
        app: App,
        host: str,
        port: int,
        limits: Limits,
        *,
        budget: ResponseBudget,
        origins: frozenset[bytes] | None,
        name: str = "http",
        clock: Clock | None = None,
        shares_port: bool = False,
        secured: TlsProvider | None = None,
    ) -> None:
        """Not started yet.

        Args:
            app: What answers.
            host: Where to listen.
            port: 0: the system picks one.
            limits: The bounds of all connections together, and of each.
            budget: Receives the count of response bytes that clients have not read.
            origins: The origins that CORS allows. None allows all.
            name: Of the listener, for people.
            clock: For every timeout.
            shares_port: Other processes listen at the same address, and each takes some of the connections.
            secured: None: connections are not encrypted.
        """
        self.host = host
        self.port = port
        """The port asked for; after :meth:`start`, the real one."""
        self.name = name
        self._config = uvicorn.Config(
            cast("Any", app),
            interface="asgi3",
            http=Connection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            # Not used; given, so that uvicorn does not look for them in the environment.
            workers=1,
            forwarded_allow_ips=[],
        )
        self._config.load()
        self.state = SharedState(limits, clock or SystemClock(), budget=budget, origins=origins)
        """What its connections share."""
        self._shares_port = shares_port
        self._secured = secured
        self._acceptors: list[Acceptor] = []
        self._timer: asyncio.TimerHandle | None = None

    @property
    def connections(self) -> int:
        """Connections open now, refused ones not counted."""
        return len(self.state.connections)

    @property
    def requests(self) -> int:
        """Responses completed since the start."""
        return self.state.total_requests

    @property
    def refused(self) -> "Counter[str]":
        """Connections ended for a bound, by reason: a status, ``idle``, ``slow_reader`` or ``drain``."""
        return self.state.refused

    async def start(self) -> None:
        """Bind and accept. Raises ConfigError when the address cannot be had."""
        sockets = await listen(self.name, self.host, self.port, self._prepare)
        self.port = sockets[0].getsockname()[1]
        self._tick()
        self._acceptors = [
            Acceptor(self.name, each, self._protocol, secured=self._secured, room=self._room) for each in sockets
        ]
        for acceptor in self._acceptors:
            acceptor.start()

    async def drain(self, timeout_s: float) -> bool:
        """Stop accepting, let what is in flight finish, close. False when the time was up and the rest was cut off.

        The port is closed before the first wait: whoever is told to come back after that is refused, and goes on.
        From now on every answer says that its connection ends. Idle connections close after ``LAST_CALL_S``: a request
        that is under way to one gets its answer. Live reads are in flight until the application ends them.
        """
        state = self.state
        state.draining = True
        for acceptor in self._acceptors:
            acceptor.close()
        for acceptor in self._acceptors:
            await acceptor.settle()
        for connection in list(state.connections):
            cast("Connection", connection).last_call()
        clean = await self._settle(timeout_s)
        for each in [*state.connections, *state.lingering]:
            cast("Connection", each).cut("drain")
        for task in list(state.tasks):
            task.cancel()
        await asyncio.gather(*state.tasks, return_exceptions=True)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return clean

    async def stop(self) -> None:
        """Close now, whatever is in flight."""
        await self.drain(0)

    def sweep(self) -> None:
        """Enforce what depends on time, now. Runs by itself once a second."""
        state = self.state
        state.now_ms = state.clock.steady_ms()
        if self._config.date_header:
            date = formatdate(state.clock.wall_ms() / 1000, usegmt=True)
            state.date_line = b"date: %s\r\n" % date.encode("ascii")
        self._sweep_some([*state.connections, *state.lingering], 0)

    def _prepare(self, listener: socket.socket) -> None:
        limits = self.state.limits
        if self._shares_port:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Inherited by what it accepts: the kernel ends a connection whose peer acknowledges nothing any more.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(limits.write_timeout_s * 1000))
        # Inherited, too. It bounds what waits, not what is under way, and so costs no throughput (measured: 3 GB/s).
        bound_unsent(listener, limits.kernel_unsent_bytes)

    async def _settle(self, timeout_s: float) -> bool:
        state = self.state
        try:
            async with asyncio.timeout(timeout_s):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._all_gone(), LAST_CALL_S)
                for connection in list(state.connections):
                    cast("Connection", connection).shutdown()
                await self._all_gone()
                while state.tasks:  # a request whose client left, still being answered
                    await asyncio.wait(state.tasks)
        except TimeoutError:
            return False
        return True

    async def _all_gone(self) -> None:
        state = self.state
        while state.connections:
            state.last_gone.clear()
            await state.last_gone.wait()

    def _room(self) -> int:
        return self.state.limits.max_connections - len(self.state.connections)

    def _protocol(self) -> "Connection":
        return Connection(self._config, self.state)

    def _tick(self) -> None:
        self.sweep()
        self._timer = asyncio.get_running_loop().call_later(SWEEP_S, self._tick)

    def _sweep_some(self, connections: list[Any], start: int) -> None:
        for connection in connections[start : start + SWEEP_BATCH]:
            connection.check(self.state.now_ms)
        if start + SWEEP_BATCH < len(connections):
            asyncio.get_running_loop().call_soon(self._sweep_some, connections, start + SWEEP_BATCH)


def connection_collector(*servers: HttpServer) -> Collector:
    """Return a metrics collector for the connections of all HTTP listeners of a process."""

    def collect() -> Iterator[Metric]:
        open_now = {server.name: server.connections for server in servers}
        yield gauge("http_connections", "Open HTTP connections.", open_now, "listener")
        refused = {(server.name, reason): count for server in servers for reason, count in server.refused.items()}
        help_text = "Connections closed by a limit, by reason (an HTTP status, idle, slow_reader or drain)."
        yield counter("http_connections_rejected", help_text, refused, "listener", "reason")

    return collect
