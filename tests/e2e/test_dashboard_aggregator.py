"""The aggregator of ``examples/dashboard`` after readings were trimmed."""

import runpy

import pytest

from tests.client.integrations.embedded import embedded_client
from tests.support.server_process import ROOT

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

AGGREGATOR = str(ROOT / "examples" / "dashboard" / "aggregator.py")


async def test_accepted_loss_does_not_hide_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    aggregate = runpy.run_path(AGGREGATOR)["aggregate"]
    monkeypatch.setenv("ACCEPT_LOSS", "1")
    accept_loss = runpy.run_path(AGGREGATOR)["aggregate"]

    async with embedded_client() as client:
        stream = client.stream("dashboard/devices/pump", content_type="application/json")
        await stream.create()

        async def lose_reading() -> None:
            result = await stream.append({"energy_wh": 1})
            await stream.trim(before=result.next_offset)

        await lose_reading()
        await accept_loss(client, epoch=1)
        await lose_reading()
        with pytest.raises(SystemExit, match="ACCEPT_LOSS=1"):
            await aggregate(client, epoch=2)
