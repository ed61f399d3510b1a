"""The Python clients of ``test_stream_identity.py``, which describes the output.

Usage: python -m tests.interop.identity.clients GRPC_TARGET HTTP_URL
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from durable_streams_client import Client, DurableStreamError, StreamData, StreamDeleted, StreamFailed
from durable_streams_client.errors import TxidNotObservedError
from durable_streams_client.state import Collection, StateSchema, StreamDB

PATH = "app/rows"
JSON_TYPE = "application/json"

Show = Callable[[list[str]], None]


@dataclass(frozen=True)
class Row:
    id: str


class Schema(StateSchema):
    rows = Collection("row", Row, key="id")


async def consume(client: Client, show: Show) -> None:
    keys = []
    async with client.stream(PATH).consume() as consumer:
        async for event in consumer.iter_json():
            keys.append(event["key"])
            show(keys)


async def follow_prefix(client: Client, show: Show) -> None:
    keys: list[str] = []
    async for event in client.follow_prefix("app/"):
        if isinstance(event, StreamFailed):
            raise event.error
        if isinstance(event, StreamDeleted):
            keys = []
        if isinstance(event, StreamData):
            keys += [message["key"] for message in event.page.json()]
        show(keys)


async def read_database(client: Client, show: Show) -> None:
    async with StreamDB(client.stream(PATH, content_type=JSON_TYPE), Schema) as db:
        rows = db[Schema.rows]
        show(sorted(rows))
        db.watch_query(lambda: sorted(rows), show)
        try:
            await db.wait_for_txid("absent", timeout_s=3600)
        except TxidNotObservedError as error:
            raise error.__cause__ or error from None  # The cause has stopped the reader.


async def run(name: str, target: str, read: Callable[[Client, Show], Awaitable[None]]) -> None:
    def report(**fields: object) -> None:
        print(json.dumps({"client": name, **fields}), flush=True)

    try:
        async with Client(target) as client:
            await read(client, lambda keys: report(keys=keys))
    except DurableStreamError as error:
        report(error=f"{type(error).__name__}: {error}")


async def main(grpc_target: str, http_url: str) -> None:
    clients = {
        f"{read.__name__} over {transport}": (target, read)
        for transport, target in (("gRPC", grpc_target), ("HTTP", http_url))
        for read in (consume, follow_prefix, read_database)
    }
    print(json.dumps({"clients": list(clients)}), flush=True)
    await asyncio.gather(*(run(name, *arguments) for name, arguments in clients.items()))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
