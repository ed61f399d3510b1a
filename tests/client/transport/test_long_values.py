"""Tests that a value that no server accepts fails before it is sent, and that errors quote no password."""

from collections.abc import Awaitable, Callable

import pytest

from durable_streams_client import START, BadRequestError, Client, Stream, WriterLease, sync
from durable_streams_client.cli import main

pytestmark = pytest.mark.integration

LONG = "x" * 30_000_000


async def produce(stream: Stream, producer_id: str, lease: WriterLease | None = None) -> None:
    async with stream.producer(producer_id, lease=lease) as producer:
        await producer.append("x")


CALLS: dict[str, Callable[[Client, Stream], Awaitable[object]]] = {
    "head": lambda client, _: client.stream(LONG).head(),
    "read": lambda client, _: client.stream(LONG).read(),
    "consume": lambda client, _: anext(client.stream(LONG).consume()),
    "create": lambda client, _: client.stream(LONG).create(),
    "delete": lambda client, _: client.stream(LONG).delete(),
    "append": lambda client, _: client.stream(LONG, content_type="text/plain").append("x"),
    "fork source": lambda client, _: client.stream(LONG).fork("fork"),
    "fork offset": lambda _, stream: stream.fork("fork", offset=LONG),
    "content type": lambda _, stream: stream.create(content_type=LONG),
    "append content type": lambda client, _: client.stream("s", content_type=LONG).append(b"x"),
    "stream_seq": lambda _, stream: stream.append("x", stream_seq=LONG),
    "if_match": lambda _, stream: stream.append("x", if_match=LONG),
    "stream ID": lambda _, stream: stream.append("x", expected_stream_id=LONG),
    "producer ID": lambda _, stream: produce(stream, LONG),
    "lease holder": lambda _, stream: produce(stream, LONG, WriterLease(10)),
    "offset": lambda _, stream: stream.read(LONG),
    "live offset": lambda _, stream: anext(stream.consume(LONG)),
    "before": lambda _, stream: stream.read(tail=1, before=LONG),
    "trim": lambda _, stream: stream.trim(before=LONG),
    "metadata version": lambda _, stream: stream.replace_metadata({}, if_match=LONG),
    "list": lambda client, _: anext(client.list(LONG)),
    "after": lambda client, _: anext(client.list(after=LONG)),
    "delete prefix": lambda client, _: client.delete_prefix(LONG),
    "follow prefix": lambda client, _: anext(client.follow_prefix(LONG)),
    "follow newest": lambda client, _: anext(client.follow_newest(LONG)),
    "subject": lambda client, _: client.revoke_tokens(LONG),
    "subscription": lambda client, _: client.subscription(LONG).read(),
    "pattern": lambda client, _: client.subscription("s").create(LONG),
    "link": lambda client, _: client.subscription("s").link("a", LONG),
    "many links": lambda client, _: client.subscription("s").link(*["x" * 1000] * 30_000),
    "unlink": lambda client, _: client.subscription("s").unlink(LONG),
    "worker": lambda client, _: client.subscription("s").claim(LONG),
}


@pytest.mark.parametrize("call", CALLS)
async def test_rejects_long_value_and_keeps_working(target: str, call: str) -> None:
    async with Client(target) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        with pytest.raises(BadRequestError, match=r"any server accepts|is too long") as caught:
            await CALLS[call](client, stream)
        assert len(str(caught.value)) < 200
        await stream.append("x")


@pytest.mark.parametrize("path", ["x" * 16_000, "\U0001f600" * 16_000], ids=["ascii", "emoji"])
async def test_server_rejects_path_below_the_local_bound(target: str, path: str) -> None:
    async with Client(target) as client:
        for call in (client.stream(path).head, client.stream(path).create):
            with pytest.raises(BadRequestError) as caught:
                await call()
            assert len(str(caught.value)) < 400


def test_blocking_client_rejects_long_values(target: str) -> None:
    with sync.Client(target) as client:
        with pytest.raises(BadRequestError, match="path is longer"):
            client.stream(LONG).read(START)
        with pytest.raises(BadRequestError, match="seq is longer"):
            client.stream("s", content_type="text/plain").append("x", stream_seq=LONG)


def test_rejects_long_token_and_header(target: str) -> None:
    with pytest.raises(ValueError, match="token: it has 30000000 characters"):
        Client(target, token=LONG)
    with pytest.raises(ValueError, match="header 'x-a' has 30000003 characters"):
        Client("http://127.0.0.1:1", headers={"x-a": LONG})


@pytest.mark.parametrize(
    "command",
    [
        "head s --target URL",
        "admin status --target URL",
        "head URL/v1/stream/s",
        "migrate URL s --target NODE",
        "migrate user:secret@127.0.0.1:1 s --target NODE",
    ],
)
def test_errors_omit_password(target: str, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = command.replace("URL", "http://user:secret@127.0.0.1:1").replace("NODE", target).split()
    assert main.main([*arguments, "--timeout", "100ms"], {}) != 0
    error = capsys.readouterr().err
    assert "127.0.0.1:1" in error
    assert "secret" not in error
