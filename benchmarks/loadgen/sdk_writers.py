"""A process that writes the token workload with the SDK: one client, and one producer with default settings per chat.

The C program in ``token_load/`` runs the readers, and defines the schedule and the token format. This process prints
`ready`, reads the first due time from standard input, and writes all tokens. It then waits for the end of its input,
because the readers' process samples its CPU time.
"""

import argparse
import asyncio
import sys
import time

import uvloop

from durable_streams_client import Client

TICK_S = 0.001
TOKEN = b"~%05d%07d.the-next-words-of-a-reply."


async def write_tokens(options: argparse.Namespace) -> None:
    chats: int = options.chats
    tokens_per_s = chats * options.rate
    total = chats * (int(options.warm_up * options.rate) + int(options.seconds * options.rate))
    async with Client(options.targets) as client:
        streams = [client.stream(f"{options.prefix}-{chat}", content_type="text/plain") for chat in range(chats)]
        producers = [stream.producer() for stream in streams]
        await streams[0].create(content_type="text/plain")  # Connect before the schedule starts.
        print("ready", flush=True)
        start_s = float(await asyncio.to_thread(input))
        sent = 0
        while sent < total:
            await asyncio.sleep(TICK_S)
            due = min(total, int((time.monotonic() - start_s) * tokens_per_s + 1))
            for token in range(sent, due):
                index, chat = divmod(token, chats)
                await producers[chat].append(TOKEN % (chat, index))
            sent = max(sent, due)
        for producer in producers:
            await producer.aclose()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="+", help="gRPC addresses")
    parser.add_argument("--prefix", required=True)
    parser.add_argument("--chats", type=int, required=True)
    parser.add_argument("--rate", type=int, required=True)
    parser.add_argument("--warm-up", type=float, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    uvloop.run(write_tokens(parser.parse_args()))
    sys.stdin.read()


if __name__ == "__main__":
    main()
