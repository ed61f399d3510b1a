"""A backend process that stores model responses, with the SDK's AI helper or with the equivalent code for Redis.

The C program in ``token_load/`` runs the readers, and defines the schedule and the token format. This process prints
the names of its streams on one line, reads the first due time from standard input, and writes all tokens. It then waits
for the end of its input, because the readers' process samples its CPU time.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import uvloop

from benchmarks.loadgen.redis_writer import RedisWriter
from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats
from durable_streams_client.ai.chats.answer_writer import FLUSH_INTERVAL_S
from tests.support.chats import post_messages

Deltas = AsyncIterator[dict[str, Any]]
StartResponse = Callable[[str, Deltas], Awaitable[str]]
"""Starts to store a chat's response in the background, and returns the name of its stream."""


@contextlib.asynccontextmanager
async def open_helper(targets: list[str]) -> AsyncIterator[StartResponse]:
    async with Client(targets) as client, AiSdkChats(client) as chats:

        async def start(chat_id: str, deltas: Deltas) -> str:
            body = {"messages": [{"id": "question", "role": "user", "parts": [{"type": "text", "text": "Hello"}]}]}
            response = await post_messages(chats, chat_id, body, lambda _: deltas, user=chat_id, read_url="")
            return response.headers["location"].removeprefix("/")

        yield start


@contextlib.asynccontextmanager
async def open_redis(targets: list[str]) -> AsyncIterator[StartResponse]:
    async with contextlib.aclosing(RedisWriter(targets, is_continuous=False)) as redis, asyncio.TaskGroup() as tasks:

        async def start(chat_id: str, deltas: Deltas) -> str:
            tasks.create_task(write_to_redis(redis, chat_id, deltas))
            return chat_id

        yield start


async def write_to_redis(redis: RedisWriter, key: str, deltas: Deltas) -> None:
    """Batch like the helper: send the first delta at once, and merge the others on a tick that all chats share."""
    first = await anext(deltas)
    await redis.append(key, json.dumps(first))
    texts: list[str] = []

    async def collect() -> None:
        async for delta in deltas:
            texts.append(delta["delta"])  # noqa: PERF401 (the writer empties the list meanwhile)

    collecting = asyncio.create_task(collect())
    while texts or not collecting.done():
        await asyncio.sleep(FLUSH_INTERVAL_S - time.monotonic() % FLUSH_INTERVAL_S)
        if texts:
            merged = {**first, "delta": "".join(texts)}
            texts.clear()
            await redis.append(key, json.dumps(merged))
    collecting.result()


async def generate(options: argparse.Namespace, chat: int, start: Awaitable[float], end: asyncio.Event) -> Deltas:
    """Yield a chat's tokens as they fall due. The response stays open until ``end``, because its reader requires it."""
    first_due_s = await start + chat / (options.chats * options.rate)
    for index in range(int(options.warm_up * options.rate) + int(options.seconds * options.rate)):
        if (delay_s := first_due_s + index / options.rate - time.monotonic()) > 0:
            await asyncio.sleep(delay_s)
        yield {"type": "text-delta", "id": "0", "delta": f" ~{chat:05d}{index:07d}"}
    await end.wait()


async def write_responses(options: argparse.Namespace) -> None:
    start: asyncio.Future[float] = asyncio.get_running_loop().create_future()
    end = asyncio.Event()
    async with (open_redis if options.protocol == "redis" else open_helper)(options.targets) as start_response:
        names = await asyncio.gather(
            *(
                start_response(f"{options.prefix}-{chat}", generate(options, chat, start, end))
                for chat in range(options.chats)
            )
        )
        print(*names, flush=True)
        start.set_result(float(await asyncio.to_thread(input)))
        await asyncio.to_thread(sys.stdin.read)
        end.set()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="+", help="the gRPC addresses of the nodes, or the addresses of Redis")
    parser.add_argument("--protocol", choices=("http", "redis"), required=True, help="the protocol of the readers")
    parser.add_argument("--prefix", required=True)
    parser.add_argument("--chats", type=int, required=True)
    parser.add_argument("--rate", type=int, required=True)
    parser.add_argument("--warm-up", type=float, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    uvloop.run(write_responses(parser.parse_args()))


if __name__ == "__main__":
    main()
