"""Tests that no API of a node or a gateway lets a change of lifetime delete a stream by mistake."""

from pathlib import Path

import pytest

from durable_streams_client import BadRequestError, Client
from tests.cluster.server.test_rejected_writes import running_servers

pytestmark = [pytest.mark.slow, pytest.mark.loop("uvloop", timeout_s=60)]


async def test_every_listener_refuses_lifetime_that_has_ended(tmp_path: Path) -> None:
    async with running_servers(tmp_path) as servers:
        for server in servers:
            for address in (f"http://{server.http}", str(server.grpc)):
                async with Client(address) as client:
                    stream = client.stream("s")
                    await stream.create()
                    for lifetime in ({"ttl_s": 0}, {"expires_at_ms": 1_800_000_000}):
                        with pytest.raises(BadRequestError, match="DELETE"):
                            await stream.set_lifetime(**lifetime)
                    head = await stream.head()
                    assert (head.ttl_s, head.expires_at_ms) == (None, None)
