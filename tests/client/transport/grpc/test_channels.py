"""The SDK's channels: name resolution, and a limit on the concurrent streams of a connection."""

import asyncio
import socket
from contextlib import aclosing, closing
from dataclasses import replace
from typing import Any

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.common.limits import GrpcLimits
from tests.cluster.grpc_api.harness import LIMITS, grpc_node

PROXY_STREAMS = 100


class MovingName(asyncio.DatagramProtocol):
    """A DNS server that first answers with an address on which nothing listens, and then with 127.0.0.1."""

    def __init__(self) -> None:
        self._addresses = iter(["127.0.0.2"])

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        name_end = data.index(0, 12) + 1
        answers = []
        if data[name_end : name_end + 2] == b"\0\1":  # Type A.
            address = socket.inet_aton(next(self._addresses, "127.0.0.1"))
            answers.append(bytes.fromhex("c00c 0001 0001 00000000 0004") + address)
        header = data[:2] + bytes.fromhex("8180 0001") + len(answers).to_bytes(2) + bytes(4)
        self._transport.sendto(header + data[12 : name_end + 4] + b"".join(answers), addr)


async def test_follows_name_to_new_address() -> None:
    """Regression: gRPC resolved the name again only after 30 seconds."""
    dns, _ = await asyncio.get_running_loop().create_datagram_endpoint(MovingName, ("127.0.0.1", 0))
    with closing(dns):
        async with grpc_node() as node:
            await node.create()
            target = f"dns://127.0.0.1:{dns.get_extra_info('sockname')[1]}/node.test.:{node.target.split(':')[1]}"
            async with aclosing(GrpcTransport([target])) as transport:
                assert (await transport.head("s", 20)).content_type == "text/plain"


async def test_watches_beyond_stream_limit_block_no_call() -> None:
    grpc_limits = replace(GrpcLimits.from_limits(LIMITS), streams=PROXY_STREAMS)
    async with grpc_node(grpc_limits=grpc_limits) as node, aclosing(GrpcTransport([node.target])) as transport:
        await node.create()
        listed = asyncio.Queue[str | None]()
        watches = []
        try:
            async with asyncio.timeout(20):
                for _ in range(PROXY_STREAMS + 1):
                    watches.append(asyncio.create_task(transport.watch_changes("p/", listed.put_nowait)))
                    await listed.get()
            assert (await transport.head("s", 20)).content_type == "text/plain"
        finally:
            for watch in watches:
                watch.cancel()
            await asyncio.wait(watches)
