"""Tests for the draining of gRPC's wakeup socket.

They also fail if a new version of grpcio registers its callback in a way that the workaround does not recognize.
"""

import asyncio
import gc
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import pytest
import uvloop

from durable_streams_client import Client, sync
from durable_streams_client.admin.client import Admin
from durable_streams_client.errors import UnavailableError
from durable_streams_common.grpc_wakeups import install_wakeup_drain
from tests.cluster.grpc_api.harness import grpc_server
from tests.support.server_process import LOOPBACK, ROOT

CLOSED_PORT = f"{LOOPBACK}:1"
CALLS = 100
MAX_ITERATIONS = 5
"""Without the workaround, the loop needs one iteration for each wakeup."""
LOOPS = {"asyncio": asyncio.SelectorEventLoop, "uvloop": uvloop.Loop}


@pytest.mark.integration
@pytest.mark.parametrize("loop", LOOPS)
def test_drains_burst_of_wakeups_in_few_iterations(loop: str) -> None:
    """This needs its own process, because the loops and channels that other tests leave behind share the socket."""
    subprocess.run([sys.executable, "-m", __name__, loop], cwd=ROOT, timeout=60, check=True)


async def test_leaves_add_reader_of_application_unchanged() -> None:
    loop = asyncio.get_running_loop()
    with suppress(ValueError), install_wakeup_drain():
        raise ValueError
    assert "add_reader" not in vars(loop)
    with patch.object(loop, "add_reader") as shadow:
        with install_wakeup_drain():
            pass
        assert loop.add_reader is shadow


def test_tolerates_loop_without_attributes() -> None:
    with patch.object(asyncio, "get_running_loop", object), install_wakeup_drain():
        pass


class PollerCompletionQueue:
    """A substitute for gRPC's class of this name. It passes each operation to the next of the given event loops."""

    def __init__(self, wakeups: socket.socket, loops: list[asyncio.AbstractEventLoop]) -> None:
        self._wakeups = wakeups
        self._loops = loops
        self.has_delivered = asyncio.Event()

    def _handle_events(self) -> None:
        self._wakeups.recv(1)
        self._loops.pop(0).call_soon_threadsafe(self.has_delivered.set)


async def test_ignores_late_operation_of_closed_loop(caplog: pytest.LogCaptureFixture) -> None:
    loop = asyncio.get_running_loop()
    closed_loop = asyncio.new_event_loop()
    closed_loop.close()
    wakeups, poller = socket.socketpair()
    with wakeups, poller:
        queue = PollerCompletionQueue(wakeups, [closed_loop, loop])
        with install_wakeup_drain():
            loop.add_reader(wakeups, partial(queue._handle_events))
        poller.send(b"12")
        await queue.has_delivered.wait()
        loop.remove_reader(wakeups)
    assert "Event loop is closed" not in caplog.text


def count_wakeups(wakeups: socket.socket) -> int:
    try:
        return len(wakeups.recv(CALLS, socket.MSG_PEEK))
    except BlockingIOError:
        return 0


async def check_burst(wakeups: socket.socket) -> None:
    """Complete many calls while the loop is blocked, and count the iterations until half of their wakeups are read."""
    async with grpc.aio.insecure_channel(CLOSED_PORT) as channel:
        calls: list[Any] = [channel.unary_unary("/service/Method")(b"", wait_for_ready=True) for _ in range(CALLS)]
        await asyncio.sleep(0)
        for call in calls:
            call.cancel()
        while count_wakeups(wakeups) < CALLS:
            pass
        iterations = 0
        while count_wakeups(wakeups) >= CALLS // 2:
            await asyncio.sleep(0)
            iterations += 1
    assert iterations <= MAX_ITERATIONS, f"{iterations} iterations"


async def open_channel(client: Client) -> None:
    with pytest.raises(UnavailableError):
        await client.stream("s").head(timeout_s=0.01)


async def check_client(get_socket: Callable[[], socket.socket]) -> None:
    async with Client(CLOSED_PORT) as client:
        await open_channel(client)
        await check_burst(get_socket())


async def check_admin(get_socket: Callable[[], socket.socket]) -> None:
    with socket.create_server((LOOPBACK, 0)) as listener:
        target = f"{LOOPBACK}:{listener.getsockname()[1]}"
        async with Admin([target], 5)._connect(target):
            await check_burst(get_socket())


async def check_server(get_socket: Callable[[], socket.socket]) -> None:
    server = grpc_server()
    await server.start()
    await check_burst(get_socket())
    await server.stop(0)


async def check_blocking_client_beside_asynchronous_one(get_socket: Callable[[], socket.socket]) -> None:
    """Check each of the two loops while the other one is blocked."""
    async with Client(CLOSED_PORT) as client:
        await open_channel(client)
        with sync.Client(CLOSED_PORT) as blocking:
            with pytest.raises(UnavailableError):
                blocking.stream("s").head(timeout_s=0.01)
            background = blocking.loop.call(asyncio.get_running_loop)
            asyncio.run_coroutine_threadsafe(check_burst(get_socket()), background).result()

            barrier = threading.Barrier(2)

            def block() -> None:
                barrier.wait()
                barrier.wait()

            background.call_soon_threadsafe(block)
            barrier.wait()
            try:
                await check_burst(get_socket())
            finally:
                barrier.wait()


def main(loop_name: str) -> None:
    sockets: list[socket.socket] = []

    class RecordingLoop(LOOPS[loop_name]):  # type: ignore[misc, valid-type]
        def add_reader(self, fd: socket.socket, *args: Any) -> None:
            sockets.append(fd)
            super().add_reader(fd, *args)

    checks = [check_client, check_client, check_admin, check_blocking_client_beside_asynchronous_one, check_server]
    with asyncio.Runner(loop_factory=RecordingLoop) as runner:
        for check in checks:
            # Wait until gRPC has shut down, so that each check must register a new socket.
            while sockets and sockets[-1].fileno() >= 0:
                gc.collect()
                runner.run(asyncio.sleep(0))
            runner.run(check(lambda: sockets[-1]))


if __name__ == "__main__":
    main(sys.argv[1])
