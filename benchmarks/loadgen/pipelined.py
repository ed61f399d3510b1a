"""A bulk load generator that pipelines several HTTP requests on each connection."""

import asyncio
import itertools
from collections.abc import Iterable, Iterator

from benchmarks.loadgen.wrk import LoadError
from tests.support.server_process import LOOPBACK

AT_A_TIME = 16


class Progress:
    """Counts of acknowledged requests and of HTTP 429 responses."""

    def __init__(self) -> None:
        self.acked = 0
        self.refused = 0


def request(method: str, target: str, kind: str, body: bytes) -> bytes:
    """Encode an HTTP/1.1 request with a body."""
    head = f"{method} {target} HTTP/1.1\r\nhost: a\r\ncontent-type: {kind}\r\ncontent-length: {len(body)}\r\n\r\n"
    return head.encode() + body


async def send(
    port: int, requests: Iterable[bytes], connections: int, progress: Progress, at_a_time: int = AT_A_TIME
) -> None:
    """Send all requests, and resend those that are rejected with HTTP 429.

    Raises:
        LoadError: A response had a status other than 201, 204 or 429.
    """
    left = iter(requests)
    async with asyncio.TaskGroup() as group:
        for _ in range(connections):
            group.create_task(_client(port, left, progress, at_a_time))


async def _client(port: int, left: Iterator[bytes], progress: Progress, at_a_time: int) -> None:
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    while batch := list(itertools.islice(left, at_a_time)):
        while batch:
            writer.write(b"".join(batch))
            refused = [each for each in batch if not await _accepted(reader)]
            progress.acked += len(batch) - len(refused)
            progress.refused += len(refused)
            batch = refused
    writer.close()


async def _accepted(reader: asyncio.StreamReader) -> bool:
    """Read one response. Return True for a success and False for HTTP 429."""
    head = await reader.readuntil(b"\r\n\r\n")
    if head.startswith((b"HTTP/1.1 204", b"HTTP/1.1 201")):
        return True
    if not head.startswith(b"HTTP/1.1 429"):
        raise LoadError(f"unexpected response: {head[:200]!r}")
    length = next(line for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:"))
    await reader.readexactly(int(length.split(b":")[1]))
    return False
