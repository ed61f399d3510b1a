"""A message from a newer build fails its own request, and the link continues to serve the others."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable, UpgradeIncomplete
from durable_streams_cluster.routing import client_link, link_writes, messages, write_queue
from durable_streams_cluster.routing.messages import AppendedReply, Head, Write
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import Purge
from durable_streams_cluster.streams.outcomes import Appended, NotFound
from tests.cluster.routing.link_fixture import running_link
from tests.support.virtual_time_node import append, content

pytestmark = pytest.mark.loop("virtual")

NEWER = "has the format of a newer version"


def add_field(monkeypatch: pytest.MonkeyPatch, module: object, is_newer: Callable[[Any], bool]) -> None:
    """Make a module encode some values with one more field, as a newer build would."""

    def encode(value: object) -> bytes:
        data = msgspec.msgpack.encode(value)
        if not is_newer(value):
            return data
        fields = msgspec.msgpack.decode(data)
        return msgspec.msgpack.encode(fields | {"later": 1} if isinstance(fields, dict) else [*fields, 1])

    monkeypatch.setattr(module, "encode", encode)


async def test_node_rejects_only_the_newer_write_of_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        dialed = list(link.dialed)
        add_field(monkeypatch, write_queue, lambda value: type(value) is Write and value.command.body == b"2")
        first, newer, last = (link.client.submit(append("s", body)) for body in (b"1", b"2", b"3"))
        with pytest.raises(Unavailable, match=f"{NEWER}.*nothing was stored"):
            await newer
        assert isinstance(await first, Appended)
        assert isinstance(await last, Appended)
        assert await content(link.world, "s") == b"13"
        assert link.dialed == dialed


async def test_node_rejects_command_that_links_do_not_accept(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        monkeypatch.setattr(
            write_queue, "encode", lambda write: msgspec.msgpack.encode(replace(write, command=Purge()))
        )
        with pytest.raises(Unavailable, match=f"{NEWER}.*nothing was stored"):
            await link.client.submit(append("s", b"1"))


async def test_node_rejects_newer_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        add_field(monkeypatch, client_link, lambda value: type(value) is Head)
        with pytest.raises(Unavailable, match=NEWER):
            await link.client.head("s")
        assert isinstance(await link.client.submit(append("s", b"1")), Appended)


async def test_client_rejects_newer_response_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        add_field(monkeypatch, messages, lambda value: type(value) is NotFound)
        with pytest.raises(Unavailable, match=NEWER):
            await link.client.head("missing")
        assert isinstance(await link.client.submit(append("s", b"1")), Appended)


async def test_newer_outcome_is_unknown_and_does_not_block_later_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        with monkeypatch.context() as patch:
            add_field(patch, link_writes, lambda value: type(value) is AppendedReply)
            add_field(patch, messages, lambda value: type(value) is Session)
            with pytest.raises(OutcomeUnknown):
                await link.client.submit(append("s", b"1"))
            await asyncio.sleep(1)
            assert isinstance(await link.client.submit(append("missing", b"x")), NotFound)
        assert isinstance(await link.client.submit(append("s", b"2")), Appended)
        assert await content(link.world, "s") == b"12"


def test_incomplete_upgrade_crosses_link_under_name_that_every_build_knows():
    kind, body = messages.encode_result(UpgradeIncomplete("too early"))
    error = messages.decode_result(kind, body)
    assert (type(error), str(error)) == (UpgradeIncomplete, "too early")
    assert "Unavailable" in msgspec.msgpack.decode(body)
