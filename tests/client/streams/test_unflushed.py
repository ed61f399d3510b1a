"""The warning about a producer that is never flushed."""

import contextlib
import subprocess
import sys

import pytest

from durable_streams_client import DurableStreamError, StreamClosedError
from tests.client.fake_transport import FakeTransport, make_client, settle

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize(("outcome", "count"), [("1", 2), (StreamClosedError("closed"), 3)])
async def test_close_logs_unacknowledged_records_once(
    outcome: str | Exception, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    fake = FakeTransport()
    async with make_client(fake) as client:
        producer = client.stream("s").producer()
        await producer.append_batch("a")
        await producer.append("b")
        await producer.append("c")
        fake.respond(0, outcome)
        await settle()
        await make_client(FakeTransport()).aclose()
        assert caplog.messages == []
    await client.aclose()
    [message] = caplog.messages
    assert f"{count} record(s) were not acknowledged" in message
    assert "['s']" in message


@pytest.mark.parametrize("ending", ["commit", "abort", "raised failure"])
async def test_close_is_silent_if_caller_knows_outcome(ending: str, caplog: pytest.LogCaptureFixture) -> None:
    fake = FakeTransport()
    async with make_client(fake) as client:
        producer = client.stream("s").producer()
        ack = await producer.append_batch("a")
        if ending == "commit":
            fake.respond(0, "1")
            await ack
        elif ending == "abort":
            producer.abort()
        else:
            fake.respond(0, StreamClosedError("closed"))
            with contextlib.suppress(DurableStreamError):
                await producer.flush()
    assert caplog.messages == []


PROGRAM = """
import asyncio, gc
from durable_streams_client import Client, ProducerConfig, sync

def create_producer(client, path):
    return client.stream(path, content_type="text/plain").producer(config=ProducerConfig(linger_s=3600))

async def main():
    await create_producer(Client("http://127.0.0.1:1"), "asyncio").append("a")

asyncio.run(main())
create_producer(sync.Client("http://127.0.0.1:1"), "blocking").append("a")
with sync.Client("http://127.0.0.1:1") as client:
    create_producer(client, "closed").append("a")
gc.collect()
"""


def test_blocking_close_and_exit_log_unacknowledged_records() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    at_close, at_exit = result.stderr.splitlines()
    assert "1 record(s)" in at_close
    assert "['closed']" in at_close
    assert "2 record(s)" in at_exit
    assert "['asyncio', 'blocking']" in at_exit
