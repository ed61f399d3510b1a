"""Tests for what a gateway tells its operator while it cannot reach its cluster."""

import asyncio
import logging

import pytest

from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.advice import with_advice
from durable_streams_cluster.gateway import shards
from durable_streams_cluster.gateway.topology import describe_connection_failure
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.support.virtual_time_node import start_node


@pytest.mark.loop("virtual")
async def test_logs_start_and_end_of_each_long_outage(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, shards.__name__)
    gateway = GatewayFixture(await start_node())
    tracking = asyncio.create_task(gateway.shards.run())

    async def interrupt(duration_s: float) -> list[logging.LogRecord]:
        caplog.clear()
        gateway.node.is_reachable = False
        await asyncio.sleep(duration_s)
        gateway.node.is_reachable = True
        await asyncio.sleep(5)
        return [record for record in caplog.records if record.name == shards.__name__]

    assert await interrupt(30) == [], "startup has its own warning"
    assert await interrupt(8) == []
    for _ in range(2):
        start, end = await interrupt(30)
        assert (start.levelno, start.message) == (logging.WARNING, "cluster is unavailable; retrying")
        assert "node:1" in vars(start)["fields"]["reason"]
        assert (end.levelno, end.message) == (logging.INFO, "reconnected to the cluster")
    tracking.cancel()
    await gateway.aclose()


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        ("Connection refused", "set --target"),
        ("CERTIFICATE_VERIFY_FAILED", "set target-ca"),
        ("WRONG_VERSION_NUMBER", "otherwise leave it unset"),
        ("failed to connect to all addresses; Socket closed", "set tls.cert and tls.key"),
        ("Hostname Verification Check failed", "--renew --host"),
    ],
)
def test_advice_names_settings_of_gateway(cause: str, advice: str) -> None:
    error = UnavailableError(with_advice(cause))
    text = describe_connection_failure(error, with_advice=True)
    assert text.startswith(cause)
    assert advice in text
    assert "--ca" not in text
    assert text.count("Next step") == 1
    assert "Next step" not in describe_connection_failure(error)
