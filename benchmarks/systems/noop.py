"""A no-op HTTP server that acknowledges every request, for measuring the load generator's maximum rate.

Usage: python -m benchmarks.systems.noop PORT
"""

import asyncio
import sys
from typing import cast

import uvloop

RESPONSE = b"HTTP/1.1 204 No Content\r\n\r\n"


class NoopProtocol(asyncio.Protocol):
    """A connection that responds to each request line with HTTP 204."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(RESPONSE * data.count(b" HTTP/1.1\r\n"))


async def main(port: int) -> None:
    server = await asyncio.get_running_loop().create_server(NoopProtocol, "127.0.0.1", port)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1])))
