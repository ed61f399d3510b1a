"""Compare the server's CPU time per delivered append for separate SSE readers and for multiplexed reads.

Both kinds of readers follow the same number of chats on one node, and the SDK writes the same appends. In one workload,
all chats append at the same instant, as those of a backend with the AI helpers do. In the other, the appends are evenly
spread. The kinds alternate, and the table shows the medians of all rounds.
"""

import argparse
import asyncio
import contextlib
import json
import statistics
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import uvloop

from durable_streams_client import Client
from tests.support.server_process import LOOPBACK, Server, cpu_s, running

TOKEN = b"~" + b"x" * 39
"""The body of an append. Its first byte occurs nowhere else in a response, so the readers can count it."""
APPEND_INTERVAL_S = 0.2
TIMEOUT_S = 50


def encode_requests(paths: Sequence[str], clients: int | None) -> list[bytes]:
    """Return one SSE request for each path, or one multiplexed request for each of ``clients``."""
    if clients is None:
        return [f"GET /v1/stream/{path}?offset=-1&live=sse HTTP/1.1\r\nhost: a\r\n\r\n".encode() for path in paths]
    bodies = [json.dumps({"streams": [{"url": path} for path in paths[first::clients]]}) for first in range(clients)]
    head = "POST /v1/stream/?live=sse HTTP/1.1\r\nhost: a\r\ncontent-length"
    return [f"{head}: {len(body)}\r\n\r\n{body}".encode() for body in bodies]


async def receive_tokens(reader: asyncio.StreamReader, count: int) -> None:
    while count > 0:
        if not (data := await reader.read(1 << 20)):
            raise ConnectionError(f"a read has ended with {count} appends missing")
        count -= data.count(TOKEN[:1])


async def measure(server: Server, options: argparse.Namespace, clients: int | None, *, is_spread: bool) -> float:
    """Return the server's CPU time per delivered append, in seconds."""
    assert server.process is not None
    prefix = uuid.uuid4().hex[:8]
    loop = asyncio.get_running_loop()
    paths = [f"{prefix}/{chat}" for chat in range(options.chats)]
    appends: int = round(options.seconds / APPEND_INTERVAL_S)
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client, contextlib.AsyncExitStack() as stack:
        streams = [client.stream(path, content_type="text/plain") for path in paths]
        await asyncio.gather(*(stream.create(body=TOKEN) for stream in streams))
        readers = []
        for request in encode_requests(paths, clients):
            reader, writer = await asyncio.open_connection(LOOPBACK, server.ports["http"])
            stack.callback(writer.close)
            writer.write(request)
            readers.append(reader)
        chats_per_reader = options.chats // len(readers)
        await asyncio.gather(*(receive_tokens(reader, chats_per_reader) for reader in readers))

        async def write(chat: int, start_s: float) -> None:
            start_s += APPEND_INTERVAL_S * chat / options.chats if is_spread else 0
            for index in range(appends):
                await asyncio.sleep(start_s + index * APPEND_INTERVAL_S - loop.time())
                await streams[chat].append(TOKEN)

        cpu_before_s = cpu_s(server.process.pid)
        start_s = loop.time() + APPEND_INTERVAL_S
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(
                *(write(chat, start_s) for chat in range(options.chats)),
                *(receive_tokens(reader, chats_per_reader * appends) for reader in readers),
            )
        return (cpu_s(server.process.pid) - cpu_before_s) / (len(paths) * appends)


async def compare(server: Server, options: argparse.Namespace) -> None:
    print("| Appends | Separate SSE readers | Multiplexed reads | Ratio |\n|---|--:|--:|--:|")
    for title, is_spread in (("At the same instant", False), ("Evenly spread", True)):
        costs_s = defaultdict(list)
        for clients in [None, options.clients] * options.rounds:
            costs_s[clients].append(await measure(server, options, clients, is_spread=is_spread))
        separate_s, multiplexed_s = map(statistics.median, costs_s.values())
        ratio = multiplexed_s / separate_s
        print(f"| {title} | {separate_s * 1e6:.0f} µs | {multiplexed_s * 1e6:.0f} µs | {ratio:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--chats", type=int, default=500, help="the number of streams (default: 500)")
    parser.add_argument("--clients", type=int, default=25, help="the number of multiplexed reads (default: 25)")
    parser.add_argument("--seconds", type=float, default=3, help="the duration of a trial (default: 3)")
    parser.add_argument("--rounds", type=int, default=5, help="trials of each kind (default: 5)")
    options = parser.parse_args()
    if options.chats % options.clients:
        parser.error("--chats must be a multiple of --clients")
    with (
        tempfile.TemporaryDirectory(prefix="durable-streams-") as directory,
        running(Server(Path(directory))) as server,
    ):
        uvloop.run(compare(server, options))


if __name__ == "__main__":
    main()
