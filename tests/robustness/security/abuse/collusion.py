"""Several principals and an anonymous client, who together take as much of the shared limits as they can."""

import asyncio
import json

from tests.cluster.server.access_harness import BINARY, OK
from tests.cluster.server.test_access_table import HTTP, RPCS, STREAM
from tests.robustness.security.abuse.behaviors import LARGE_BYTES, Attacker, send_and_stop_reading, stop_sending
from tests.robustness.security.abuse.endpoints import CapturingTenant
from tests.robustness.security.abuse.testbed import ProbedServer
from tests.support.multiplex import URL as MULTIPLEX_URL

PRINCIPAL_COUNT = 8
STREAM_COUNTS = (400, 100, 25, 6, 1, 0)
"""The numbers of long URLs in a principal's multiplexed reads. The smaller reads take what the larger ones leave."""
CONNECTIONS_PER_PRINCIPAL = 64
"""Together with the other requests, more than the server accepts."""


async def fill_limits(attacker: Attacker, server: ProbedServer) -> None:
    """Open multiplexed reads, stalled uploads and idle connections, which last until the attacker disconnects."""
    tenants = _create_colluders(server)
    clients = [(tenant.stream, f"authorization: {tenant.bearer()}\r\n") for tenant in tenants]
    clients.append((tenants[0].stream, ""))
    for tenant in tenants:
        assert await tenant.http(f"PUT {STREAM}", content=bytes(LARGE_BYTES)) == OK
    for count in STREAM_COUNTS:
        for stream, credentials in clients:
            urls = [f"{stream}?offset=now", *(f"{stream}/{number}/{'x' * 900}" for number in range(count))]
            body = json.dumps({"streams": [{"url": url} for url in urls]}).encode()
            await attacker.send_http(_encode_post(MULTIPLEX_URL, credentials, body), 1)
        await server.settle()
    uploads = [_encode_post(f"/v1/stream/{stream}", credentials, bytes(LARGE_BYTES)) for stream, credentials in clients]
    await asyncio.gather(*(attacker.send_http(upload[:-1]) for upload in uploads))
    # Small uploads take what the large ones leave.
    uploads = [_encode_post(f"/v1/stream/{stream}", credentials, bytes(100_000)) for stream, credentials in clients]
    await asyncio.gather(*(attacker.send_http(upload[:-1]) for upload in uploads))
    for stream, credentials in clients:
        head = f"HEAD /v1/stream/{stream} HTTP/1.1\r\nhost: localhost\r\n{credentials}\r\n"
        await attacker.send_http(head.encode(), CONNECTIONS_PER_PRINCIPAL)
        await server.settle()


async def stall_transfers(attacker: Attacker, server: ProbedServer) -> None:
    """Leave large responses unread and gRPC requests unfinished. The server drops some of them within seconds."""
    attacks = []
    for tenant in _create_colluders(server):
        attacks.append(stop_sending(attacker, await tenant.capture(RPCS["Streams.Append"])))
        attacks.append(send_and_stop_reading(attacker, await tenant.capture(RPCS["Streams.Read"])))
    await asyncio.gather(*attacks)
    for tenant in _create_colluders(server):
        await send_and_stop_reading(attacker, await tenant.capture(HTTP["stream.read"]))
    await server.settle()


def _create_colluders(server: ProbedServer) -> list[CapturingTenant]:
    return [CapturingTenant(server.endpoint, f"colluder{number}-{server.name}") for number in range(PRINCIPAL_COUNT)]


def _encode_post(url: str, credentials: str, body: bytes) -> bytes:
    headers = f"host: localhost\r\ncontent-type: {BINARY}\r\ncontent-length: {len(body)}\r\n{credentials}"
    return f"POST {url} HTTP/1.1\r\n{headers}\r\n".encode() + body
