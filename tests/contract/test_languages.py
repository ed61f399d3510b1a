"""Chats that both languages serve. ``page`` uses one language, and ``other`` is the same user with the other one."""

import contextlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client.ai.chats.format_version import FORMAT_VERSION
from tests.contract import ag_ui
from tests.contract.harness import FRONTENDS, LANGUAGES, Backend, Json, Page, new_id, parse_events, running_backend
from tests.contract.streams import request_stream
from tests.support.server_process import Server, wait_until

pytestmark = pytest.mark.integration

FIXTURES = sorted((Path(__file__).parents[1] / "client/ai/stored_chats").glob("*.v*.json"))
only_tanstack = pytest.mark.parametrize("frontend", ["tanstack"])
python_first = pytest.mark.parametrize("backend", ["python"], indirect=True)


def switch_language(page: Page, backends: dict[str, Backend]) -> Page:
    [backend] = [backend for language, backend in backends.items() if language != page.backend.language]
    return replace(page, backend=backend)


@pytest.fixture
def other(page: Page, backends: dict[str, Backend]) -> Page:
    return switch_language(page, backends)


def read_messages(page: Page, other: Page, method: str = "messages") -> list[Json]:
    """Return the messages on which both languages agree."""
    messages: list[Json] = page.call(method, "c")
    assert other.call(method, "c") == messages
    return messages


def list_texts(messages: list[Json]) -> list[str]:
    parts = [part for message in messages for part in message["parts"] if part["type"] == "text"]
    return [part.get("text", part.get("content")) for part in parts]


def describe_page(page: Page) -> Json:
    """Return the fields with which a current page proves its state."""
    history = page.request("GET", "/c").json()
    return {"lastResponseId": history["responseId"], "removedIds": [], "runId": new_id()}


def ask(page: Page, text: str, answer: str) -> None:
    messages = [*page.call("messages", "c"), page.question(text)]
    assert page.complete("c", messages, script=page.answer(answer), **describe_page(page))["status"] == "finished"


def start_answer(page: Page) -> str:
    """Start an answer, and return its gate once its text is stored."""
    gate = new_id()
    page.start("c", [page.question("Q1")], script=page.answer("A1", gate=gate), runId=new_id())
    wait_until(lambda: list_texts(page.call("messages", "c")) == ["Q1", "A1"], "the text was not stored")
    return gate


def is_generating(page: Page) -> Any:
    return page.request("GET").json()["chats"][0]["isGenerating"]


def share(page: Page) -> str:
    return f"/shared/{page.request('POST', '/c/share', json={}).json()['shareId']}"


def call_tool(page: Page, name: str, *, needs_approval: bool = False) -> list[Json]:
    if page.frontend == "tanstack":
        interrupts = [ag_ui.interrupt("approval", name)] if needs_approval else None
        return ag_ui.run(*ag_ui.tool_call(name), interrupts=interrupts)
    call = {"type": "tool-input-available", "toolCallId": "call", "toolName": name, "input": {}}
    approval = {"type": "tool-approval-request", "toolCallId": "call", "approvalId": "ask"}
    return [call, approval] if needs_approval else [call]


@pytest.mark.parametrize("path", FIXTURES, ids=lambda path: path.stem)
def test_loads_and_continues_fixture(backend: Backend, path: Path) -> None:
    fixture = json.loads(path.read_text())
    page = Page(backend, "ai-sdk" if "ai_sdk" in path.name else "tanstack")
    for stream in fixture["streams"]:
        headers = {"Stream-Metadata": json.dumps(stream["metadata"]), "Stream-Closed": json.dumps(stream["closed"])}
        request_stream(page, "PUT", stream["path"], json=stream["records"], headers=headers)
    assert page.request("GET", "/chat").json()["messages"] == fixture["messages"]
    assert page.call("removedMessages", "chat") == fixture["removedMessages"]
    page.complete("chat", [*fixture["messages"], page.question("By train?")], script=page.answer("Yes."))
    messages = page.call("messages", "chat")
    assert messages[:-2] == fixture["messages"]
    assert list_texts(messages[-2:]) == ["By train?", "Yes."]
    assert page.request("GET").json()["chats"][0]["title"] == fixture["title"]
    chat_stream = fixture["streams"][0]
    records = request_stream(page, "GET", chat_stream["path"]).json()[len(chat_stream["records"]) :]
    assert FORMAT_VERSION in [record.get("formatVersion") for record in records]


def test_continues_edits_regenerates_and_updates(page: Page, other: Page) -> None:
    ask(page, "Q1", "A1")
    ask(other, "Q2", "A2")
    q1, a1, q2, a2 = read_messages(page, other)

    fields = describe_page(other) | {"removedIds": [a2["id"]], "trigger": "regenerate-message"}
    page.complete("c", [q1, a1, q2], script=page.answer("A3"), **fields)
    regenerated = read_messages(page, other)
    assert list_texts(regenerated) == ["Q1", "A1", "Q2", "A3"]

    fields = describe_page(page) | {"removedIds": [regenerated[-1]["id"]], "messageId": q2["id"]}
    other.complete("c", [q1, a1, other.question("Q3", q2["id"])], script=other.answer("A4"), **fields)
    edited = read_messages(page, other)
    assert list_texts(edited) == ["Q1", "A1", "Q3", "A4"]

    page.call("updateMessages", "c", edited[2:])
    assert read_messages(page, other) == edited[2:]
    removed = read_messages(page, other, "removedMessages")
    assert sorted(list_texts(removed)) == ["A1", "A2", "A3", "Q1", "Q2"]

    # A page cannot bring back what the backend has removed. The AI SDK's handler refuses the request.
    response = other.send("c", [*edited, other.question("Q5")], script=other.answer("A5"), **describe_page(other))
    assert response.status_code == (409 if page.frontend == "ai-sdk" else 202)
    assert other.call("messages", "c")[:2] == edited[2:]


def test_accepts_result_of_client_tool(page: Page, other: Page) -> None:
    page.complete("c", [page.question("Q1")], script=call_tool(page, "locate"))
    question, answer = read_messages(page, other)
    if page.frontend == "tanstack":
        answer["parts"].append({"type": "tool-result", "toolCallId": "call", "content": '"Paris"'})
    else:
        answer["parts"][0] |= {"state": "output-available", "output": "Paris"}
    other.complete("c", [question, answer], script=other.answer("A1"))
    messages = read_messages(page, other)
    assert messages[1]["parts"][0]["output"] == "Paris"
    assert list_texts(messages) == ["Q1", "A1"]


def test_accepts_approval_once(page: Page, other: Page) -> None:
    page.complete("c", [page.question("Q1")], script=call_tool(page, "pay", needs_approval=True))
    messages = read_messages(page, other)
    fields: Json = {}
    if page.frontend == "tanstack":
        history = ag_ui.load(other)
        assert "interrupts" in json.dumps(ag_ui.read_events(other, history["offset"]))
        fields = {"resume": ag_ui.resolve(True), "script": ag_ui.run(ag_ui.tool_result("7"))}
    else:
        messages[1]["parts"][0] |= {"state": "approval-responded", "approval": {"id": "ask", "approved": True}}
        fields = {"script": [{"type": "tool-output-available", "toolCallId": "call", "output": 7}]}
    other.complete("c", messages, **fields)
    call = read_messages(page, other)[1]["parts"][0]
    assert (call["approval"]["approved"], call["output"]) == (True, 7)
    assert page.send("c", messages, **fields).status_code == 409


def test_follows_and_lists_response_in_flight(page: Page, other: Page) -> None:
    gate = start_answer(page)
    wait_until(lambda: is_generating(other), "the chat is not listed as generating")
    if page.frontend == "tanstack":
        history = ag_ui.load(other)
        assert history == ag_ui.load(page)
        page.backend.open_gate(gate)
        page.wait_for("onFinish")
        events = ag_ui.read_events(other, history["offset"])
        assert events[0]["type"] == "RUN_STARTED"
    else:
        with contextlib.closing(other.request("GET", "/c/stream", stream=True)) as response:
            page.backend.open_gate(gate)
            response.read()
        events = parse_events(response)
    assert [event["delta"] for event in events if "delta" in event] == ["A1"]
    wait_until(lambda: not is_generating(other), "the chat is still listed as generating")


def test_stops_response_in_flight(page: Page, other: Page) -> None:
    start_answer(page)
    response_id = describe_page(other)["lastResponseId"]
    path = "/c/stop" if page.frontend == "ai-sdk" else f"/c/stop/{response_id}"
    other.request("POST", path, params={"response_id": response_id}, json={}).raise_for_status()
    [finish] = page.wait_for("onFinish")
    assert finish["status"] == "stopped"
    stopped = read_messages(page, other)
    assert len(stopped) == 2
    if page.frontend == "tanstack":
        assert stopped[1:] == finish["messages"]
        assert stopped[1]["metadata"]["tanstack"]["stopReason"] == "aborted"
        events = ag_ui.read_events(other)
        started_ids = {event["runId"] for event in events if event["type"] == "RUN_STARTED"}
        assert {event["runId"] for event in events if event["type"] == "RUN_FINISHED"} == started_ids
    # A failure must not change the stopped message.
    page.complete("c", [*stopped, page.question("Q2")], script=[{"throw": "failed"}])
    assert read_messages(page, other)[:2] == stopped


def test_shows_failure_after_crash(node: Server, backends: dict[str, Backend]) -> None:
    pages = []
    for language in LANGUAGES:
        with running_backend(language, node) as backend:
            for frontend in FRONTENDS:
                page = Page(backend, frontend)
                start_answer(page)
                pages.append((replace(page, backend=backends[language]), switch_language(page, backends)))
    for page, other in pages:
        wait_for_failure(other)
        assert len(read_messages(page, other)) == 2
        ask(other, "Q2", "A2")
        assert list_texts(read_messages(page, other)) == ["Q1", "A1", "Q2", "A2"]


def wait_for_failure(page: Page) -> None:
    def has_failed() -> bool:
        metadata = page.call("messages", "c")[-1].get("metadata", {})
        return "error" in metadata or metadata.get("responseStatus") == "failed"

    wait_until(has_failed, "the response has not failed")
    wait_until(lambda: not is_generating(page), "the chat is still listed as generating")


def test_continues_compacted_chat(page: Page, other: Page) -> None:
    script = call_tool(page, "locate")
    if page.frontend == "tanstack":
        script.insert(1, {"type": "CUSTOM", "name": "progress", "value": "x" * 100_000})
        path, compaction = "sessions/c", "durable-streams.compacted"
    else:
        script.insert(0, {"type": "data-progress", "data": "x" * 100_000, "transient": True})
        path, compaction = "chats/c", '"terminal"'
    page.complete("c", [page.question("Q1")], script=script, runId=new_id())
    wait_until(lambda: compaction in request_stream(page, "GET", path).text, "the chat was not compacted")
    if page.frontend == "tanstack":
        offset = request_stream(page, "GET", path, params={"tail": 1}).headers["Stream-Start-Offset"]
        request_stream(page, "PATCH", path, headers={"Stream-Trim-Before": offset})
        history = ag_ui.load(other)
        assert history == ag_ui.load(page)
        assert "TOOL_CALL_START" in [event["type"] for event in history["events"]]
    ask(other, "Q2", "A2")
    assert list_texts(read_messages(page, other)) == ["Q1", "Q2", "A2"]


@python_first
def test_python_keeps_share_and_custom_title(page: Page, other: Page) -> None:
    ask(other, "Q1", "A1")
    other.call("setTitle", "c", "Custom")
    shared_path = share(other)
    ask(page, "Q2", "A2")
    page.call("updateMessages", "c", page.call("messages", "c")[2:])
    visitor = replace(other, login=None)
    assert list_texts(visitor.request("GET", shared_path).json()["messages"]) == ["Q2", "A2"]
    assert [each.request("GET").json()["chats"][0]["title"] for each in (page, other)] == ["Custom", "Custom"]
    page.call("deleteChat", "c")
    assert visitor.request("GET", shared_path).status_code == 404


@only_tanstack
@python_first
def test_hides_edit_through_official_transport_from_visitor(page: Page, other: Page) -> None:
    page.complete("c", [page.question("Secret", "q")], script=page.answer("A1"), data={})
    page.complete("c", [page.question("Q1", "q")], script=page.answer("A2"), data={})
    assert list_texts(read_messages(page, other)) == ["Q1", "A2"]
    assert list_texts(read_messages(page, other, "removedMessages")) == ["Secret", "A1"]
    assert ag_ui.poll(other, "-1", share(other)).json() == [ag_ui.REPLACED]


@only_tanstack
@python_first
def test_hides_what_snapshot_of_agent_has_replaced_from_visitor(page: Page, other: Page) -> None:
    ask(page, "Q1", "A1")
    gate = new_id()
    snapshot = {"type": "MESSAGES_SNAPSHOT", "messages": [{"id": "final", "role": "assistant", "content": "A2"}]}
    script = ag_ui.run(*page.text_chunks("Secret"), snapshot, {"wait": gate})
    page.start("c", [*page.call("messages", "c"), page.question("Q2")], script=script)
    wait_until(lambda: "A2" in list_texts(page.call("messages", "c")), "the snapshot was not stored")
    shared_path = share(other)
    assert ag_ui.poll(other, "-1", shared_path).json() == [ag_ui.REPLACED]
    history = ag_ui.load(other, shared_path)
    assert list_texts(history["messages"]) == ["Q1", "A1", "Q2", "A2"]
    other.request("POST", f"/c/stop/{history['responseId']}", json={}).raise_for_status()
    assert ag_ui.poll(other, history["offset"], shared_path).json()[-1]["value"] == history["responseId"]
    messages = read_messages(page, other)
    assert messages[-1]["id"] == "final"
    assert list_texts(read_messages(page, other, "removedMessages")) == ["Secret"]


@only_tanstack
def test_removes_same_messages_around_activities(page: Page, other: Page) -> None:
    for number in (1, 2, 3):
        activity = {"type": "ACTIVITY_SNAPSHOT", "messageId": new_id(), "activityType": "plan", "content": {}}
        messages = [message for message in page.call("messages", "c") if message["role"] != "activity"]
        script = ag_ui.run(*page.text_chunks(f"A{number}"), activity)
        page.complete("c", [*messages, page.question(f"Q{number}")], script=script, runId=new_id())
    messages = page.call("messages", "c")
    page.call("updateMessages", "c", [message for message in messages if list_texts([message]) != ["A2"]])
    for reader in (page, other):
        assert list_texts(reader.call("messages", "c")) == ["Q1", "A1", "Q2", "Q3", "A3"]


@only_tanstack
@python_first
def test_does_not_answer_hosted_call_of_pydantic_ai(page: Page, other: Page) -> None:
    call = [{**event, "toolCallId": "pyd_ai_builtin|openai|1"} for event in ag_ui.tool_call("search")]
    page.complete("c", [page.question("Q1")], script=ag_ui.run(*call))
    before = read_messages(page, other)
    ask(other, "Q2", "A2")
    assert other.calls("generate")[-1]["messages"][:2] == before


@only_tanstack
@python_first
def test_keeps_encrypted_values_through_request_to_typescript(page: Page, other: Page) -> None:
    text = page.text_chunks("A1")
    value = {"type": "REASONING_ENCRYPTED_VALUE", "subtype": "message", "encryptedValue": "sealed"}
    page.complete("c", [page.question("Q1")], script=ag_ui.run(*text, {**value, "entityId": text[0]["messageId"]}))
    before = read_messages(page, other)
    other.call("updateMessages", "c", [other.question("Q0"), *before])
    ask(page, "Q2", "A2")
    assert "sealed" in json.dumps(page.calls("generate")[-1]["messages"][-2])
