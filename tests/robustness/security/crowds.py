"""Attacks by number: connections that say half of something, or nothing."""

import asyncio
import contextlib

from tests.robustness.security.target import Target
from tests.support.server_process import LOOPBACK

AT_ONCE = 1000


async def half_open(it: Target, count: int) -> None:
    """Begin to agree on a key, and leave the node waiting; a thousand at a time."""
    rooms = asyncio.Semaphore(AT_ONCE)

    async def one() -> None:
        async with rooms:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(LOOPBACK, it.server.ports["http"])
                writer.write(b"\x16\x03\x01\x02\x00\x01")  # A ClientHello of 512 bytes, of which one comes.
                await asyncio.sleep(0)
                writer.close()

    for _ in range(0, count, AT_ONCE):
        await asyncio.gather(*(one() for _ in range(AT_ONCE)))


async def idle(it: Target, count: int) -> int:
    """Connect, say nothing, and stay; how many could."""
    writers = []
    for _ in range(count):
        try:
            writers.append((await asyncio.open_connection(LOOPBACK, it.server.ports["http"]))[1])
        except OSError:
            break
    for writer in writers:
        writer.close()
    return len(writers)
