"""``YjsProvider`` and ``YjsDocument`` against a real node. A change is either stored or reported as lost."""

import asyncio
import contextlib
import json
import logging
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import httpx
import pytest
from pycrdt import Awareness, Doc, Text, UndoManager

from durable_streams_client.errors import (
    ClientClosedError,
    DurableStreamError,
    OutcomeUnknownError,
    StreamNotFoundError,
    UnavailableError,
)
from durable_streams_client.transport.http.aiohttp_client import AiohttpClient
from durable_streams_client.transport.http.exchange import ExchangeError, Request, StreamedResponse
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.yjs import YjsDocument, YjsProvider
from durable_streams_client.yjs import provider as module
from tests.support.server_process import Server, running, running_server, wait_until_async

pytestmark = pytest.mark.integration

COPY_CASES = json.loads(Path(__file__).with_name("copies.json").read_text())
"""The JavaScript tests run the same cases."""

_names = map("doc-{}".format, count())


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with running_server("--in-memory") as node:
        yield f"{node.url}/v1/yjs/test"


def get_text(doc: Doc[Any]) -> Text:
    return doc.get("text", type=Text)


class Participant:
    """A document and its provider."""

    def __init__(self, url: str, name: str, *, with_awareness: bool = False, user: str = "") -> None:
        self.doc: Doc[Any] = Doc()
        self.text = get_text(self.doc)
        self.awareness = Awareness(self.doc) if with_awareness else None
        if self.awareness is not None:
            self.awareness.set_local_state({"user": user})
        self.provider = YjsProvider(self.doc, url, name, awareness=self.awareness)

    @property
    def remote_states(self) -> list[Any]:
        assert self.awareness is not None
        return [state for client, state in self.awareness.states.items() if client != self.awareness.client_id]


async def read_stored_text(url: str, name: str) -> str:
    async with YjsDocument(url, name) as document:
        return str(get_text(await document.read()))


async def test_providers_converge(url: str) -> None:
    name = next(_names)
    first = Participant(url, name)
    second = Participant(url, name)
    first.text += "before "  # The provider is not open yet.
    async with first.provider:
        first.text += "at once "
        async with second.provider:
            await first.provider.wait_synced()
            await second.provider.wait_synced()
            assert str(second.text) == "before at once "
            for number in range(20):
                (first, second)[number % 2].text += f"{number} "
                await (first, second)[number % 2].provider.wait_synced()
                await (second, first)[number % 2].provider.wait_synced()
                assert str(first.text) == str(second.text)
        first.text += "last"
    assert await read_stored_text(url, name) == str(first.text)
    assert str(first.text).endswith("19 last")


async def test_document_read_and_edit(url: str) -> None:
    name = next(_names)
    async with YjsDocument(url, name) as document:
        with pytest.raises(StreamNotFoundError):
            await document.read()
        await document.create()
        await document.create()
        async with document.edit() as doc, document.edit() as concurrent:
            get_text(doc).insert(0, "one ")
            get_text(concurrent).insert(0, "two ")
        with contextlib.suppress(KeyError):
            async with document.edit() as doc:
                get_text(doc).insert(0, "never")
                raise KeyError
        assert sorted(str(get_text(await document.read())).split()) == ["one", "two"]


@pytest.mark.parametrize("case", COPY_CASES, ids=lambda case: case["title"])
async def test_uploads_stored_copy_unless_its_document_was_deleted(url: str, case: dict[str, Any]) -> None:
    name = next(_names)
    original = Participant(url, name)
    original.text += "a"
    if case["isSaved"]:
        original.provider.open()
    await original.provider.aclose()
    original.text += "b"
    for method in case["requests"]:
        await asyncio.to_thread(httpx.request, method, f"{url}/docs/{name}")

    target = f"{name}-renamed" if case["isRenamed"] else name
    participant = Participant(url, target)
    if case["isLate"]:
        participant.provider.open()
        await participant.provider.wait_synced()
    participant.doc.apply_update(original.doc.get_update())
    with contextlib.nullcontext() if case["isAccepted"] else pytest.raises(StreamNotFoundError, match="local copy"):
        async with participant.provider:
            await participant.provider.wait_synced()
    assert str(participant.text) == "ab"
    with pytest.raises(StreamNotFoundError) if case["stored"] is None else contextlib.nullcontext():
        assert await read_stored_text(url, target) == case["stored"]


async def test_keeps_copy_apart_from_new_document_until_old_one_is_uploaded(url: str) -> None:
    name = next(_names)
    async with YjsDocument(url, name) as document:
        await document.create()
        async with document.edit() as copy:
            get_text(copy).insert(0, "old")
    await asyncio.to_thread(httpx.delete, f"{url}/docs/{name}")
    visitor = Participant(url, name)
    async with visitor.provider:
        visitor.text += "new"
        await visitor.provider.wait_synced()
        with pytest.raises(StreamNotFoundError, match="another document of this name"):
            async with YjsProvider(copy, url, name) as provider:
                await provider.wait_synced()
        assert str(get_text(copy)) == "old"

        async with YjsDocument(url, name) as document, document.edit() as current:
            current.apply_update(copy.get_update())
        await visitor.provider.wait_synced()
        visitor.text += "!"
    async with YjsProvider(copy, url, name) as provider:
        await provider.wait_synced()
    assert str(get_text(copy)) in ("oldnew!", "newold!")


async def test_fails_without_record_or_upload_if_proxy_hides_stream_id(url: str) -> None:
    send = AiohttpClient.send

    async def send_and_hide(client: AiohttpClient, request: Request) -> StreamedResponse:
        response = await send(client, request)
        headers = {name: value for name, value in response.headers.items() if name != "stream-id"}
        return replace(response, headers=headers)

    name = next(_names)
    participant = Participant(url, name)
    participant.text += "draft"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AiohttpClient, "send", send_and_hide)
        with pytest.raises(DurableStreamError, match="lacks the Stream-Id header"):
            async with participant.provider:
                await participant.provider.wait_synced()
        with pytest.raises(DurableStreamError, match="lacks the Stream-Id header"):
            await read_stored_text(url, name)
    assert await read_stored_text(url, name) == ""
    async with YjsProvider(participant.doc, url, name) as provider:
        await provider.wait_synced()
    assert await read_stored_text(url, name) == "draft"


async def test_opening_a_document_writes_nothing(url: str) -> None:
    name = next(_names)
    doc: Doc[Any] = Doc()
    for _ in range(2):
        async with YjsProvider(doc, url, name) as provider:
            await provider.wait_synced()
    response = await asyncio.to_thread(httpx.get, f"{url}/docs/{name}?offset=-1")
    assert response.content == b""


def lose_next_response(monkeypatch: pytest.MonkeyPatch, method: str, *concurrent_methods: str) -> None:
    """Drop the response to the next ``method`` request, after another client has sent requests to the same URL."""
    send = AiohttpClient.send

    async def send_and_drop(client: AiohttpClient, request: Request) -> StreamedResponse:
        response = await send(client, request)
        if request.method != method:
            return response
        await response.aclose()
        monkeypatch.setattr(AiohttpClient, "send", send)
        for concurrent_method in concurrent_methods:
            (await asyncio.to_thread(httpx.request, concurrent_method, request.url)).raise_for_status()
        raise ExchangeError("connection reset")

    monkeypatch.setattr(AiohttpClient, "send", send_and_drop)
    monkeypatch.setattr("durable_streams_client.yjs.document.RETRY_DELAY_S", 0)


@pytest.mark.parametrize("is_recreated", [False, True], ids=["unchanged", "recreated"])
async def test_edit_is_resent_only_to_its_document(
    url: str, monkeypatch: pytest.MonkeyPatch, is_recreated: bool
) -> None:
    async with YjsDocument(url, next(_names)) as document:
        await document.create()
        lose_next_response(monkeypatch, "POST", *(("DELETE", "PUT") if is_recreated else ()))
        with pytest.raises(OutcomeUnknownError) if is_recreated else contextlib.nullcontext():
            async with document.edit() as doc:
                get_text(doc).insert(0, "old")
        assert str(get_text(await document.read())) == ("" if is_recreated else "old")


async def test_provider_does_not_resend_to_recreated_document(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # The receive loop could notice the deletion first and stop the provider.
    monkeypatch.setattr(YjsProvider, "_receive_loop", lambda _: asyncio.Event().wait())
    name = next(_names)
    participant = Participant(url, name)
    lose_next_response(monkeypatch, "POST", "DELETE", "PUT")
    with pytest.raises(OutcomeUnknownError):
        async with participant.provider:
            participant.text += "old"
    assert await read_stored_text(url, name) == ""


async def test_create_is_not_resent_after_deletion(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with YjsDocument(url, next(_names)) as document:
        lose_next_response(monkeypatch, "PUT", "DELETE")
        with pytest.raises(OutcomeUnknownError):
            await document.create()
        with pytest.raises(StreamNotFoundError):
            await document.read()


async def test_undo_ignores_remote_changes(url: str) -> None:
    name = next(_names)
    first = Participant(url, name)
    second = Participant(url, name)
    undo = UndoManager(scopes=[first.text])
    async with first.provider, second.provider:
        first.text += "mine"
        await first.provider.wait_synced()
        await second.provider.wait_synced()
        second.text.insert(0, "theirs ")
        await second.provider.wait_synced()
        await first.provider.wait_synced()
        while undo.undo():
            pass
        assert str(first.text) == "theirs "


async def test_splits_large_changes_into_batches(url: str) -> None:
    name = next(_names)
    participant = Participant(url, name)
    async with participant.provider:
        await participant.provider.wait_synced()
        for _ in range(20):
            participant.text += "x" * 900_000
        await participant.provider.wait_synced()
    assert len(await read_stored_text(url, name)) == 18_000_000


async def test_reports_permanent_failure(url: str, caplog: pytest.LogCaptureFixture) -> None:
    name = next(_names)
    participant = Participant(url, name)
    async with participant.provider as provider:
        await provider.wait_synced()
        await asyncio.to_thread(httpx.delete, f"{url}/docs/{name}")
        with pytest.raises(StreamNotFoundError):
            await provider.wait_closed()
        with pytest.raises(StreamNotFoundError):
            await provider.wait_synced()
    with pytest.raises(ClientClosedError):
        provider.open()
    (record,) = (record for record in caplog.records if record.message == "Yjs provider failed")
    assert vars(record)["fields"] == {"document": name}
    assert StreamNotFoundError.__name__ in caplog.text
    bad = Participant(url, "no.name")
    with pytest.raises(Exception, match="must consist of"):
        async with bad.provider:
            bad.text += "lost"
    with pytest.raises(ValueError, match="invalid Yjs base URL"):
        YjsProvider(Doc(), "127.0.0.1:4437", "x")


async def test_uses_existing_document_without_create_permission(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name = next(_names)
    await asyncio.to_thread(httpx.put, f"{url}/docs/{name}")

    async def deny(*_: object) -> None:
        raise module.DurableStreamError("not allowed")

    monkeypatch.setattr(HttpTransport, "create", deny)
    participant = Participant(url, name)
    async with participant.provider as provider:
        participant.text += "x"
        await provider.wait_synced()


async def test_survives_observer_exception(url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    name = next(_names)
    first, second = (Participant(url, name, with_awareness=True, user=user) for user in ("one", "other"))
    assert first.awareness is not None

    def failing_observer(*_: object) -> None:
        raise RuntimeError("observer bug")

    first.doc.observe(failing_observer)
    first.awareness.observe(failing_observer)
    async with first.provider, second.provider:
        second.text += "x"
        await second.provider.wait_synced()
        await first.provider.wait_synced()
        assert str(first.text) == "x"
        await wait_until_async(lambda: first.remote_states == [{"user": "other"}])
    assert caplog.text.count("observer bug") > 1


async def test_awareness_tracks_joins_updates_and_departures(url: str) -> None:
    name = next(_names)
    first, second = (Participant(url, name, with_awareness=True, user=user) for user in ("one", "other"))
    assert second.awareness is not None
    async with first.provider:
        await first.provider.wait_synced()
        first.text += "the first change of all"
        await first.provider.wait_synced()
        async with second.provider:
            await wait_until_async(
                lambda: first.remote_states == [{"user": "other"}] and second.remote_states == [{"user": "one"}]
            )
            second.awareness.set_local_state_field("cursor", 5)
            await wait_until_async(lambda: first.remote_states == [{"user": "other", "cursor": 5}])
            async with httpx.AsyncClient() as client:
                await client.post(f"{url}/docs/{name}?awareness=default", content=b"\xff")
            second.awareness.set_local_state_field("cursor", 6)
            await wait_until_async(lambda: first.remote_states == [{"user": "other", "cursor": 6}])
        await wait_until_async(lambda: first.remote_states == [])
        assert second.remote_states == []
        assert second.awareness.get_local_state() == {"user": "other", "cursor": 6}, "kept for reconnecting"


async def test_sends_offline_changes_after_restart(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CLOSE_TIMEOUT_S", 0.5)

    with running(Server(tmp_path)) as node:
        url = f"{node.url}/v1/yjs/test"
        first = Participant(url, "doc")
        second = Participant(url, "doc")
        async with first.provider, second.provider:
            await first.provider.wait_synced()
            await second.provider.wait_synced()
            await asyncio.to_thread(node.kill)
            first.text += "one "
            second.text += "other "
            offline = Participant(url, "doc")
            with pytest.raises(UnavailableError, match="timed out while storing local changes"):
                async with offline.provider:
                    offline.text += "leaving "
            async with Participant(url, "doc").provider:
                pass  # Closing succeeds, because there are no changes to lose.
            await asyncio.to_thread(node.start)
            async with YjsProvider(offline.doc, url, "doc") as reconnected:
                for provider in (first.provider, second.provider, reconnected, first.provider, second.provider):
                    await provider.wait_synced()
        assert str(first.text) == str(second.text) == str(offline.text) == await read_stored_text(url, "doc")
        assert sorted(str(first.text).split()) == ["leaving", "one", "other"]
