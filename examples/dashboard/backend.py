"""The dashboard's web server, and simulated devices that write energy readings to one stream each.

The devices also report how many readings were acknowledged, so that the page can check the aggregator's counts.
"""

import asyncio
import contextlib
import os
import random
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from fastapi import FastAPI
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles

from durable_streams_client import Client
from durable_streams_client.errors import DurableStreamError, StreamClosedError
from durable_streams_client.state import Collection

HERE = Path(__file__).parent
TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
DEVICES = ("boiler", "compressor", "freezer", "pump")
SEND_INTERVAL_S = 0.25
RETRY_DELAY_S = 1
SENT: Collection[dict[str, object]] = Collection("sent", key="path")


async def send_readings(client: Client, path: str) -> None:
    """Append numbered readings to a device's stream, continuing after its last one."""
    reports = client.stream("dashboard/sent", content_type="application/json")
    await reports.create(metadata={"compact-state": True})
    stream = client.stream(path, content_type="application/json")
    await stream.create()
    newest = (await stream.read(tail=1)).json()
    number = newest[-1]["number"] if newest else 0
    async with stream.producer() as producer:
        while True:
            await reports.append(SENT.upsert({"path": path, "events": number}))
            await asyncio.sleep(SEND_INTERVAL_S)
            for _ in range(random.randint(1, 9)):  # noqa: S311
                number += 1
                await producer.append({"number": number, "energy_wh": random.randint(1, 20)})  # noqa: S311
            await producer.flush()


async def run_device(client: Client, name: str) -> None:
    """Send readings until the device's stream is closed."""
    while True:
        try:
            await send_readings(client, f"dashboard/devices/{name}")
        except StreamClosedError:
            return
        except DurableStreamError as error:
            print(f"{name}: restarting after an error: {error}", file=sys.stderr)
            await asyncio.sleep(RETRY_DELAY_S)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with Client(TARGETS) as client, asyncio.TaskGroup() as group:
        devices = [group.create_task(run_device(client, name)) for name in DEVICES]
        yield
        for device in devices:
            device.cancel()


app = FastAPI(lifespan=lifespan)
app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))


@app.get("/api/stream-roots")
async def list_stream_roots() -> list[str]:
    """Tell the page where to read. On a secured cluster, it would also need a token with the ``read`` scope."""
    return [f"{url}/v1/stream/" for url in URLS]


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the dashboard."""
    # Another example may use this address next.
    return FileResponse(HERE / "pages" / "index.html", headers={"cache-control": "no-cache"})
