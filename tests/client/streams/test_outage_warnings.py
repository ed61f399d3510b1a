"""The warnings of watches and heartbeats, which retry indefinitely."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing

import pytest

from durable_streams_client import UnavailableError
from tests.client.fake_transport import FakeTransport, make_client

pytestmark = pytest.mark.loop("virtual")


class UnreachableTransport(FakeTransport):
    async def fail(self, *_: object, **_options: object) -> None:
        raise UnavailableError("no leader")

    watch_prefix = list_streams = renew_lease = fail

    async def watch_changes(self, prefix: str, on_change: Callable[[None], None]) -> None:
        if prefix != "watchable/":
            await self.fail()
        on_change(None)
        await asyncio.Future()


async def expect_one_late_warning(caplog: pytest.LogCaptureFixture, path: str) -> None:
    assert caplog.messages == []
    await asyncio.sleep(200)
    [message] = caplog.messages
    assert repr(path) in message
    assert "no leader" in message


@pytest.mark.parametrize(
    ("method", "prefix"), [("follow_prefix", "runs/"), ("follow_newest", "runs/"), ("follow_newest", "watchable/")]
)
async def test_follower_warns_once(method: str, prefix: str, caplog: pytest.LogCaptureFixture) -> None:
    async with aclosing(getattr(make_client(UnreachableTransport()), method)(prefix)) as events:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 1)
        await expect_one_late_warning(caplog, prefix)


async def test_heartbeat_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    async with make_client(UnreachableTransport()).stream("s").producer(renew_stream_lease=True):
        await asyncio.sleep(1)
        await expect_one_late_warning(caplog, "s")
