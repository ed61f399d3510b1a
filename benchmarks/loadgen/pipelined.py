"""A bulk load generator that pipelines several HTTP requests on each connection."""

import asyncio
import itertools
from collections.abc import Iterable, Iterator

from benchmarks.loadgen.wrk import LoadError
from tests.support.server_process import LOOPBACK

PIPELINE_DEPTH = 16


class Progress:
    """Counts of acknowledged requests and of HTTP 429 responses."""

    def __init__(self) -> None:
        self.acked = 0
        self.rejected = 0


def encode_request(method: str, target: str, content_type: str, body: bytes) -> bytes:
    """Encode an HTTP/1.1 request with a body."""
    head = (
        f"{method} {target} HTTP/1.1\r\nhost: a\r\ncontent-type: {content_type}\r\ncontent-length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body


async def send(
    port: int, requests: Iterable[bytes], connections: int, progress: Progress, depth: int = PIPELINE_DEPTH
) -> None:
    """Send all requests, and resend those that are rejected with HTTP 429.

    Raises:
        LoadError: A response had a status other than 201, 204 or 429.
    """
    remaining = iter(requests)
    async with asyncio.TaskGroup() as group:
        for _ in range(connections):
            group.create_task(_run_connection(port, remaining, progress, depth))


async def _run_connection(port: int, remaining: Iterator[bytes], progress: Progress, depth: int) -> None:
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    while batch := list(itertools.islice(remaining, depth)):
        while batch:
            writer.write(b"".join(batch))
            rejected = [request for request in batch if not await _read_response(reader)]
            progress.acked += len(batch) - len(rejected)
            progress.rejected += len(rejected)
            batch = rejected
    writer.close()


async def _read_response(reader: asyncio.StreamReader) -> bool:
    """Read one response. Return True for a success and False for HTTP 429."""
    head = await reader.readuntil(b"\r\n\r\n")
    if head.startswith((b"HTTP/1.1 204", b"HTTP/1.1 201")):
        return True
    if not head.startswith(b"HTTP/1.1 429"):
        raise LoadError(f"unexpected response: {head[:200]!r}")
    length = next(line for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:"))
    await reader.readexactly(int(length.split(b":")[1]))
    return False
