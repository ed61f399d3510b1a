"""The event loop's workaround for gRPC's wakeup socket."""

import asyncio
import socket
from typing import Any

import grpc
import pytest

from durable_streams_cluster.net.event_loop import ServerEventLoop

pytestmark = pytest.mark.loop("uvloop")

CALLS = 50


async def test_drains_grpc_wakeups_in_one_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    """This also fails if a new version of grpcio registers its callback in a way that the loop does not recognize."""
    sockets: list[socket.socket] = []
    add_reader = ServerEventLoop.add_reader

    def record(loop: ServerEventLoop, fd: socket.socket, *args: Any) -> None:
        sockets.append(fd)
        add_reader(loop, fd, *args)

    def count_wakeups() -> int:
        try:
            return len(sockets[0].recv(CALLS, socket.MSG_PEEK))
        except BlockingIOError:
            return 0

    monkeypatch.setattr(ServerEventLoop, "add_reader", record)
    async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
        calls: list[Any] = [channel.unary_unary("/service/Method")(b"", wait_for_ready=True) for _ in range(CALLS)]
        await asyncio.sleep(0)
        for call in calls:
            call.cancel()
        while count_wakeups() < CALLS:  # Block the loop until gRPC's thread has reported every call.
            pass
        for _ in range(2):
            await asyncio.sleep(0)
        assert count_wakeups() < CALLS // 2
