"""A fake socket, an event loop and a node for the ``wire`` targets. They use virtual time and perform no real I/O."""

import asyncio
import atexit
import logging
import selectors
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import cache
from typing import Any

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.fast_path import FastRequest
from durable_streams_cluster.http_server.connection import Connection
from durable_streams_cluster.streams.commands import Append, Create, Fork
from tests.support.event_loops import VirtualTimeLoop, VirtualTimeSelector
from tests.support.virtual_time_node import StallingKv, start_node

LIMITS = replace(
    Limits(),
    max_connections=10,
    max_header_bytes=1024,
    max_target_bytes=256,
    max_path_bytes=64,
    max_append_bytes=512,
    max_read_bytes=256,
    header_timeout_s=3.0,
    body_timeout_s=3.0,
    idle_timeout_s=4.0,
    long_poll_timeout_s=2.0,
    sse_lifetime_s=2.0,
    sse_keepalive_s=1.0,
    write_timeout_s=3.0,
)


class FakeTransport(asyncio.Transport):
    """The server's end of a fake socket, which records all writes.

    With ``stalls``, each write applies backpressure until the client reads.
    """

    def __init__(self, protocol: Connection, stalls: bool) -> None:
        super().__init__({"peername": ("10.0.0.1", 1234), "sockname": ("10.0.0.2", 80)})
        self.protocol = protocol
        self.sent = bytearray()
        self.closing = self.eof_written = self.lost = False
        self.paused = False
        self.stalls = stalls
        self.unsent = 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits: only ``stalls`` triggers backpressure."""

    def write(self, data: Any) -> None:
        assert not self.eof_written, "write() after write_eof() raises on a real transport"
        if self.closing:
            return
        self.sent += data
        if self.stalls:
            self.unsent += len(data)
            self.protocol.pause_writing()

    def client_read(self) -> None:
        """Simulate a read by the client, which empties the write buffer."""
        if self.unsent and not self.lost:
            self.unsent = 0
            self.protocol.resume_writing()

    def write_eof(self) -> None:
        self.eof_written = True

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return self.unsent

    def is_closing(self) -> bool:
        return self.closing

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def close(self) -> None:
        # Like a real transport, report the lost connection on a later iteration of the event loop.
        if not self.closing:
            self.closing = True
            asyncio.get_running_loop().call_soon(self.disconnect, None)

    def abort(self) -> None:
        self.close()

    def disconnect(self, error: Exception | None) -> None:
        self.closing = True
        if not self.lost:
            self.lost = True
            self.protocol.connection_lost(error)


class ErrorCollector(logging.Handler):
    """A log handler that collects errors. Any error that the server logs fails the input."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(logging.Formatter().format(record))


class _NullSelector(VirtualTimeSelector):
    """A selector that only advances virtual time, because the fake socket has no file descriptor."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "deadlock: all tasks are blocked and no timer is pending"
        self.now_s += max(0.0, timeout)
        return []


class NoIoLoop(VirtualTimeLoop):
    """A virtual-time event loop that makes no system calls."""

    def __init__(self) -> None:
        self.virtual_selector = _NullSelector()
        asyncio.SelectorEventLoop.__init__(self, self.virtual_selector)


async def settle() -> None:
    """Run all tasks until they block. Virtual time advances only when no task is ready."""
    await asyncio.sleep(1e-6)


class Harness:
    """The state that all inputs share: the event loop, the error log and a template store."""

    def __init__(self) -> None:
        self.loop = NoIoLoop()
        atexit.register(self.loop.close)
        self.errors = ErrorCollector()
        for name in ("durable_streams_cluster", "asyncio"):
            logging.getLogger(name).addHandler(self.errors)
        self.loop.set_exception_handler(lambda _, context: self.errors.messages.append(str(context)))
        self.kv = self.run(create_template_store)

    def run(self, main: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run ``main`` from virtual time 0, and assert that it leaks no task or timer and logs no error."""
        self.loop.virtual_selector.now_s = 0.0
        self.errors.messages.clear()
        asyncio.set_event_loop(self.loop)
        result = self.loop.run_until_complete(main())
        leaked = asyncio.all_tasks(self.loop)
        assert not leaked, f"leaked tasks: {leaked}"
        timers = [timer for timer in self.loop._scheduled if not timer.cancelled()]  # type: ignore[attr-defined]
        assert not timers, f"leaked timers: {timers}"
        assert not self.errors.messages, self.errors.messages[0]
        return result


async def create_template_store() -> StallingKv:
    """Return a store with one stream of each kind.

    ``t`` is text, ``j`` is JSON, ``b`` is binary, ``c`` is closed, ``f`` is a fork, and ``e`` is empty and has a TTL.
    """
    world = await start_node(limits=LIMITS)
    content_types = {"t": "text/plain", "j": "application/json", "b": "application/octet-stream", "c": "text/plain"}
    for path, content_type in content_types.items():
        await world.streams.submit(Create(path, content_type, None, None, False, b"", None))
        await world.streams.submit(Append(path, content_type, b'"a","b"', path == "c", None, None))
        await world.streams.submit(Append(path, content_type, b"1", False, None, None))
    await world.streams.submit(Create("f", None, None, None, False, b"", Fork("j", None, 0)))
    await world.streams.submit(Create("e", "text/plain", 3600, None, False, b"", None))
    return world.kv


def clone_store(kv: StallingKv) -> StallingKv:
    """Return a copy-on-write clone of the store. Incrementing a table's version makes its existing blocks immutable."""
    copy = StallingKv()
    for table, cloned_table in zip(kv._tables, copy._tables, strict=True):
        table.version += 1
        cloned_table.version = table.version
        cloned_table.blocks = list(table.blocks)
        cloned_table.last_keys = list(table.last_keys)
    copy._last_seq = kv._last_seq
    return copy


@cache
def get_harness() -> Harness:
    return Harness()


class RequestRecorder:
    """Middleware that records each request as [method, path, query, body, whether the body is complete]."""

    def __init__(self, app: Any, *, has_fast_path: bool) -> None:
        self.app = app
        self.requests: list[list[Any]] = []
        if has_fast_path:
            self.begin = self._begin  # The server detects a fast path by this attribute.

    def _begin(self, request: FastRequest) -> bool:
        if not self.app.begin(request):
            return False
        self.requests.append([request.method, request.raw_path, request.query, bytes(request.body), True])
        return True

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        request: list[Any] = [scope["method"], scope["raw_path"], scope["query_string"], b"", False]
        self.requests.append(request)

        async def recording_receive() -> Any:
            message = await receive()
            if message["type"] == "http.request":
                request[3] += message["body"]
                request[4] |= not message["more_body"]
            return message

        await self.app(scope, recording_receive, send)
