"""Applications for pages, in the test's process, on a node of its own."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from uuid import uuid4

import httpx
from fastapi import FastAPI

from durable_streams_client import Client
from tests.support.server_process import LOOPBACK, Server

Script = Callable[[Client, str], Awaitable[None]]


def play(server: Server, script: Script) -> None:
    """Run a script with a client of the node and the id of a chat that nobody else has."""

    async def main() -> None:
        async with asyncio.timeout(60), Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
            await script(client, uuid4().hex)

    asyncio.run(main())


def page(app: FastAPI) -> httpx.AsyncClient:
    """What asks the application."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app")


class Answer:
    """One that is said as the test wants."""

    def __init__(self) -> None:
        self.said: asyncio.Queue[Any] = asyncio.Queue()
        self.ended = asyncio.Event()
        """Nobody asks for more."""

    async def __aiter__(self) -> AsyncIterator[Any]:
        try:
            while (chunk := await self.said.get()) is not None:
                if isinstance(chunk, Exception):
                    raise chunk
                yield chunk
        finally:
            self.ended.set()

    def say(self, *chunks: Any) -> None:
        for chunk in chunks:
            self.said.put_nowait(chunk)


async def messages(client: Client, path: str) -> list[Any]:
    """All of a stream that was, or will be, closed."""
    return [message async for message in client.stream(path).follow().iter_json()]
