"""The shutdown of the fake webhook server."""

import asyncio
import gc
import socket
import warnings
from urllib.parse import urlsplit

import pytest

from tests.support.fake_webhook import running_webhook_server


@pytest.mark.parametrize("loop_iterations", range(6))
def test_closes_connection_that_arrives_during_shutdown(loop_iterations: int) -> None:
    async def connect_and_stop(client: socket.socket) -> None:
        async with running_webhook_server() as server:
            url = urlsplit(server.url)
            client.connect((url.hostname, url.port))
            for _ in range(loop_iterations):
                await asyncio.sleep(0)

    with socket.socket() as client, warnings.catch_warnings(record=True, action="always") as caught:
        asyncio.run(connect_and_stop(client))
        gc.collect()
    assert [str(warning.message) for warning in caught] == []
