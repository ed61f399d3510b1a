"""Helpers for testing in-process FastAPI applications against a real node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from uuid import uuid4

import httpx
from fastapi import FastAPI

from durable_streams_client import Client
from tests.support.server_process import LOOPBACK, Server


@asynccontextmanager
async def chat_client(server: Server) -> AsyncIterator[tuple[Client, str]]:
    """Run a script with a client for the node and a unique chat ID."""
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        yield client, uuid4().hex


def browser_for(app: FastAPI) -> httpx.AsyncClient:
    """Return an HTTP client that calls the application in-process, in place of a browser."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app")


class FakeResponse:
    """A model response whose chunks the test supplies. An exception is raised, and None ends the response."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[Any] = asyncio.Queue()
        self.ended = asyncio.Event()
        """An event that is set when iteration ends or is abandoned."""

    async def __aiter__(self) -> AsyncIterator[Any]:
        try:
            while (chunk := await self.queue.get()) is not None:
                if isinstance(chunk, Exception):
                    raise chunk
                yield chunk
        finally:
            self.ended.set()

    def emit(self, *chunks: Any) -> None:
        for chunk in chunks:
            self.queue.put_nowait(chunk)


async def read_until_closed(client: Client, path: str) -> list[Any]:
    """Return all messages of a stream, waiting until it is closed."""
    return [message async for message in client.stream(path).consume().iter_json()]


async def wait_until_idle() -> None:
    """In virtual time, let all other tasks run until they wait."""
    await asyncio.sleep(1)
