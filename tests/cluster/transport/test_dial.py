"""Tests for opening a peer connection."""

import asyncio
import socket

import pytest
import uvloop

from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.connection import Connection, dial
from tests.support.server_process import LOOPBACK


def test_cancelled_dial_leaves_no_keepalive_timer() -> None:
    class CancelsDial(Connection):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            dialing.cancel()

    async def main(port: int) -> None:
        nonlocal dialing
        connection = CancelsDial(PeerLimits())
        dialing = asyncio.ensure_future(dial(Address(LOOPBACK, port), 60, lambda: connection, None))
        with pytest.raises(asyncio.CancelledError):
            await dialing
        assert connection._timer is not None
        assert connection._timer.cancelled()

    dialing: asyncio.Future[CancelsDial]
    with socket.create_server((LOOPBACK, 0)) as listener, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main(listener.getsockname()[1]))
