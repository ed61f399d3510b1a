"""The aggregator of ``examples/dashboard`` with trimmed readings, dead letters and a long outage."""

import asyncio
import runpy
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.transport.http.transport import HttpTransport
from tests.client.fake_transport import make_client
from tests.client.integrations.embedded import embedded_client
from tests.support.httpx_bridge import HttpxClient, create_asgi_client
from tests.support.server_process import ROOT
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

AGGREGATOR = str(ROOT / "examples" / "dashboard" / "aggregator.py")
PUMP = "dashboard/devices/pump"
OUTAGE_S = 300


@asynccontextmanager
async def running_aggregator(client: Client) -> AsyncIterator[None]:
    await client.stream("dashboard/totals", content_type="application/json").create(metadata={"compact-state": True})
    async with asyncio.TaskGroup() as group:
        aggregator = group.create_task(runpy.run_path(AGGREGATOR)["aggregate"](client, epoch=1))
        yield
        aggregator.cancel()


async def send_reading(client: Client, energy_wh: int) -> None:
    stream = client.stream(PUMP, content_type="application/json")
    await stream.create()
    await stream.append({"energy_wh": energy_wh})


async def wait_for_total(client: Client, energy_wh: int) -> None:
    async for event in client.stream("dashboard/totals").consume().iter_json():
        if event["type"] == "total":
            assert event["key"] == PUMP
            if event["value"]["energy_wh"] == energy_wh:
                return


async def test_skips_dead_letters() -> None:
    async with embedded_client() as client, running_aggregator(client):
        letters = client.stream(f"{PUMP}.dead-letters/alerts", content_type="application/json")
        await letters.create()
        await letters.append({"error": "ConnectionError"})
        await send_reading(client, 5)
        await wait_for_total(client, 5)
        await letters.delete()
        await send_reading(client, 7)
        await wait_for_total(client, 12)


@pytest.mark.loop("virtual")
async def test_stores_total_after_long_outage_without_another_reading() -> None:
    is_down = False

    async def fail_producers_while_down(request: httpx.Request) -> None:
        if is_down and "producer-id" in request.headers:
            raise httpx.ConnectError("connection refused")

    http = create_asgi_client((await start_node()).app)
    http.event_hooks["request"].append(fail_producers_while_down)
    async with (
        make_client(HttpTransport("http://node", client=HttpxClient(http))) as client,
        running_aggregator(client),
    ):
        await send_reading(client, 5)
        await wait_for_total(client, 5)
        is_down = True
        await send_reading(client, 7)
        await asyncio.sleep(OUTAGE_S)
        is_down = False
        await asyncio.wait_for(wait_for_total(client, 12), 60)


async def test_accepted_loss_does_not_hide_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    aggregate = runpy.run_path(AGGREGATOR)["aggregate"]
    monkeypatch.setenv("ACCEPT_LOSS", "1")
    accept_loss = runpy.run_path(AGGREGATOR)["aggregate"]

    async with embedded_client() as client:
        stream = client.stream(PUMP, content_type="application/json")
        await stream.create()

        async def lose_reading() -> None:
            result = await stream.append({"energy_wh": 1})
            await stream.trim(before=result.next_offset)

        await lose_reading()
        await accept_loss(client, epoch=1)
        await lose_reading()
        with pytest.raises(SystemExit, match="ACCEPT_LOSS=1"):
            await aggregate(client, epoch=2)
