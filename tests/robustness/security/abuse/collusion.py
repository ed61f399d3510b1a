"""Several principals and an anonymous client, who together take as much of the shared limits as they can."""

import asyncio
import json

from tests.cluster.server.access_harness import BINARY, OK, Tenant
from tests.cluster.server.test_access_table import STREAM
from tests.robustness.security.abuse.behaviors import LARGE_BYTES, Attacker
from tests.robustness.security.abuse.testbed import ProbedServer
from tests.support.multiplex import URL as MULTIPLEX_URL

PRINCIPAL_COUNT = 8
STREAM_COUNTS = (400, 100, 25, 6, 1, 0)
"""The numbers of long URLs in a principal's multiplexed reads. The smaller reads take what the larger ones leave."""


async def fill_limits(attacker: Attacker, server: ProbedServer) -> None:
    """Open multiplexed reads and stalled uploads, which last until the attacker disconnects."""
    tenants = [Tenant(server.endpoint, f"colluder{number}-{server.name}") for number in range(PRINCIPAL_COUNT)]
    clients = [(tenant.stream, f"authorization: {tenant.bearer()}\r\n") for tenant in tenants]
    clients.append((tenants[0].stream, ""))
    for tenant in tenants:
        assert await tenant.http(f"PUT {STREAM}", content=b"data") == OK
    for count in STREAM_COUNTS:
        for stream, credentials in clients:
            urls = [stream, *(f"{stream}/{number}/{'x' * 900}" for number in range(count))]
            body = json.dumps({"streams": [{"url": url} for url in urls]}).encode()
            await attacker.send_http(_encode_post(MULTIPLEX_URL, credentials, body), 1)
        await server.settle()
    uploads = [_encode_post(f"/v1/stream/{stream}", credentials, bytes(LARGE_BYTES)) for stream, credentials in clients]
    await asyncio.gather(*(attacker.send_http(upload[:-1]) for upload in uploads))
    await server.settle()


def _encode_post(url: str, credentials: str, body: bytes) -> bytes:
    headers = f"host: localhost\r\ncontent-type: {BINARY}\r\ncontent-length: {len(body)}\r\n{credentials}"
    return f"POST {url} HTTP/1.1\r\n{headers}\r\n".encode() + body
