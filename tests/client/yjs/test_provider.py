"""``YjsProvider`` and ``YjsDocument`` against a real node. A change is either stored or reported as lost."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import httpx
import pytest
from pycrdt import Awareness, Doc, Text, UndoManager

from durable_streams_client.errors import ClientClosedError, StreamNotFoundError, UnavailableError
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.yjs import YjsDocument, YjsProvider
from durable_streams_client.yjs import provider as module
from tests.cluster.auth.factories import looped
from tests.support import server_process
from tests.support.server_process import Server, running, running_server

pytestmark = pytest.mark.integration

_names = map("doc-{}".format, count())


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with running_server("--in-memory") as node:
        yield f"{node.url}/v1/yjs/test"


def text_of(doc: Doc[Any]) -> Text:
    return doc.get("text", type=Text)


class Writer:
    """A document and its provider."""

    def __init__(self, url: str, name: str, *, present: bool = False, says: str = "") -> None:
        self.doc: Doc[Any] = Doc()
        self.text = text_of(self.doc)
        self.awareness = Awareness(self.doc) if present else None
        if self.awareness is not None:
            self.awareness.set_local_state({"user": says})
        self.provider = YjsProvider(self.doc, url, name, awareness=self.awareness)

    @property
    def others(self) -> list[Any]:
        assert self.awareness is not None
        return [state for client, state in self.awareness.states.items() if client != self.awareness.client_id]


async def stored(url: str, name: str) -> str:
    async with YjsDocument(url, name) as document:
        return str(text_of(await document.read()))


async def until(holds: Callable[[], bool]) -> None:
    await asyncio.to_thread(server_process.until, holds, "the condition never became true")


def test_all_that_is_written_is_everybodys(url: str) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        one, other = Writer(url, name), Writer(url, name)
        one.text += "before "  # The provider is not open yet.
        async with one.provider:
            one.text += "at once "
            async with other.provider:
                await one.provider.synced()
                await other.provider.synced()
                assert str(other.text) == "before at once "
                for number in range(20):
                    (one, other)[number % 2].text += f"{number} "
                    await (one, other)[number % 2].provider.synced()
                    await (other, one)[number % 2].provider.synced()
                    assert str(one.text) == str(other.text)
            one.text += "last"
        assert await stored(url, name) == str(one.text)
        assert str(one.text).endswith("19 last")

    play()


def test_a_look_and_a_change(url: str) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        async with YjsDocument(url, name) as document:
            with pytest.raises(StreamNotFoundError):
                await document.read()
            await document.create()
            await document.create()
            async with document.edit() as doc, document.edit() as same:
                text_of(doc).insert(0, "one ")
                text_of(same).insert(0, "two ")
            with contextlib.suppress(KeyError):
                async with document.edit() as doc:
                    text_of(doc).insert(0, "never")
                    raise KeyError
            assert sorted(str(text_of(await document.read())).split()) == ["one", "two"]

    play()


def test_nobody_undoes_what_others_wrote(url: str) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        one, other = Writer(url, name), Writer(url, name)
        undo = UndoManager(scopes=[one.text])
        async with one.provider, other.provider:
            one.text += "mine"
            await one.provider.synced()
            await other.provider.synced()
            other.text.insert(0, "theirs ")
            await other.provider.synced()
            await one.provider.synced()
            while undo.undo():
                pass
            assert str(one.text) == "theirs "

    play()


def test_much_goes_in_parts(url: str) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        writer = Writer(url, name)
        async with writer.provider:
            await writer.provider.synced()
            for _ in range(20):
                writer.text += "x" * 900_000
            await writer.provider.synced()
        assert len(await stored(url, name)) == 18_000_000

    play()


def test_one_that_ends_by_itself_says_why(url: str, caplog: pytest.LogCaptureFixture) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        writer = Writer(url, name)
        async with writer.provider as provider:
            await provider.synced()
            await asyncio.to_thread(httpx.delete, f"{url}/docs/{name}")
            with pytest.raises(StreamNotFoundError):
                await provider.ended()
            with pytest.raises(StreamNotFoundError):
                await provider.synced()
        with pytest.raises(ClientClosedError):
            provider.open()
        (record,) = (record for record in caplog.records if record.message == "Yjs provider failed")
        assert vars(record)["fields"] == {"document": name}
        assert StreamNotFoundError.__name__ in caplog.text
        bad = Writer(url, "no.name")
        with pytest.raises(Exception, match="must consist of"):
            async with bad.provider:
                bad.text += "lost"
        with pytest.raises(ValueError, match="invalid Yjs base URL"):
            YjsProvider(Doc(), "127.0.0.1:4437", "x")

    play()


def test_who_may_not_make_a_document_may_use_it(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        await asyncio.to_thread(httpx.put, f"{url}/docs/{name}")

        async def refused(*_: object) -> None:
            raise module.DurableStreamError("not allowed")

        monkeypatch.setattr(HttpTransport, "create", refused)
        writer = Writer(url, name)
        async with writer.provider as provider:
            writer.text += "x"
            await provider.synced()

    play()


def test_a_callback_that_fails_ends_nothing(url: str, caplog: pytest.LogCaptureFixture) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        one, other = (Writer(url, name, present=True, says=each) for each in ("one", "other"))
        assert one.awareness is not None

        def fails(*_: object) -> None:
            raise RuntimeError("observer bug")

        one.doc.observe(fails)
        one.awareness.observe(fails)
        async with one.provider, other.provider:
            other.text += "x"
            await other.provider.synced()
            await one.provider.synced()
            assert str(one.text) == "x"
            await until(lambda: one.others == [{"user": "other"}])

    with caplog.at_level(logging.ERROR):
        play()
    assert caplog.text.count("observer bug") > 1


def test_people_see_each_other_at_once_and_nobody_who_left(url: str) -> None:
    @looped
    async def play() -> None:
        name = next(_names)
        one, other = (Writer(url, name, present=True, says=each) for each in ("one", "other"))
        assert other.awareness is not None
        async with one.provider:
            await one.provider.synced()
            one.text += "the first change of all"
            await one.provider.synced()
            async with other.provider:
                await until(lambda: one.others == [{"user": "other"}] and other.others == [{"user": "one"}])
                other.awareness.set_local_state_field("cursor", 5)
                await until(lambda: one.others == [{"user": "other", "cursor": 5}])
                async with httpx.AsyncClient() as client:
                    await client.post(f"{url}/docs/{name}?awareness=default", content=b"\xff")
                other.awareness.set_local_state_field("cursor", 6)
                await until(lambda: one.others == [{"user": "other", "cursor": 6}])
            await until(lambda: one.others == [])
            assert other.others == []
            assert other.awareness.get_local_state() == {"user": "other", "cursor": 6}, "kept for reconnecting"

    play()


def test_what_is_written_while_the_server_is_away(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LEAVE_S", 0.5)

    @looped
    async def play(node: Server) -> None:
        url = f"{node.url}/v1/yjs/test"
        one, other = Writer(url, "doc"), Writer(url, "doc")
        async with one.provider, other.provider:
            await one.provider.synced()
            await other.provider.synced()
            await asyncio.to_thread(node.kill)
            one.text += "one "
            other.text += "other "
            leaving = Writer(url, "doc")
            with pytest.raises(UnavailableError, match="timed out while storing local changes"):
                async with leaving.provider:
                    leaving.text += "leaving "
            async with Writer(url, "doc").provider:
                pass  # Closing succeeds, because there are no changes to lose.
            await asyncio.to_thread(node.start)
            async with YjsProvider(leaving.doc, url, "doc") as back:
                for each in (one.provider, other.provider, back, one.provider, other.provider):
                    await each.synced()
        assert str(one.text) == str(other.text) == str(leaving.text) == await stored(url, "doc")
        assert sorted(str(one.text).split()) == ["leaving", "one", "other"]

    with running(Server(tmp_path)) as node:
        play(node)
