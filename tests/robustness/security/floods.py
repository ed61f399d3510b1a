"""Connection floods: incomplete TLS handshakes and idle connections."""

import asyncio
import contextlib

from tests.robustness.security.target import Target
from tests.support.server_process import LOOPBACK

CONCURRENCY = 1000


async def abandon_handshakes(target: Target, count: int) -> None:
    """Open ``count`` connections that each abandon a TLS handshake, 1,000 at a time."""
    slots = asyncio.Semaphore(CONCURRENCY)

    async def abandon_one() -> None:
        async with slots:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(LOOPBACK, target.server.ports["http"])
                writer.write(b"\x16\x03\x01\x02\x00\x01")  # Announce a 512-byte ClientHello, but send one byte.
                await asyncio.sleep(0)
                writer.close()

    for _ in range(0, count, CONCURRENCY):
        await asyncio.gather(*(abandon_one() for _ in range(CONCURRENCY)))


async def open_idle_connections(target: Target, count: int) -> int:
    """Open up to ``count`` simultaneous idle connections, and return how many succeeded."""
    writers = []
    for _ in range(count):
        try:
            writers.append((await asyncio.open_connection(LOOPBACK, target.server.ports["http"]))[1])
        except OSError:
            break
    for writer in writers:
        writer.close()
    return len(writers)
