"""The Response view of the streams that the chat backends write. It must agree with their own history."""

import json

import pytest

from durable_streams_client import tokens
from tests.contract import ag_ui
from tests.contract.harness import KEY, LANGUAGES, Page, new_id, running_backend
from tests.contract.streams import request_stream
from tests.e2e.console.harness import Deployment, expect
from tests.e2e.console.streams import stream_link
from tests.e2e.console.test_response import expect_parts, select_response
from tests.e2e.console.test_viewer import Viewer
from tests.support.server_process import running_server, wait_until

pytestmark = pytest.mark.nightly(part="console")

LABELS = {"reasoning": "Reasoning", "thinking": "Reasoning"}
SPEAKERS = {"user": "User", "assistant": "Assistant"}
STEP = {"type": "start-step"}
STEP_END = {"type": "finish-step"}
RESET = {"type": "reset-step"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    auth_file = tmp_path_factory.mktemp("chats") / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as server:
        yield server


@pytest.fixture(scope="module", params=LANGUAGES)
def backend(request, node):
    with running_backend(request.param, node) as running:
        yield running


def open_response(console, page, path):
    deployment = Deployment({"n1": page.backend.node}, has_auth=True)
    with deployment.http:
        link = stream_link(f"tenants/{page.tenant}/{path}")
        return select_response(Viewer(console.open(deployment, link, token=tokens.mint(KEY, read="tenants/"))))


def list_parts(messages, speakers=SPEAKERS):
    """Return the label and the text of each part that the view must show."""
    parts = []
    for role, part in ((message["role"], part) for message in messages for part in message["parts"]):
        if label := (LABELS | {"text": speakers[role]}).get(part["type"]):
            parts.append((label, part.get("text", part.get("content"))))
        elif part["type"] == "tool-call":
            parts.append(("Tool input", part["arguments"]))
        elif "input" in part:
            parts.append(("Tool input", json.dumps(part["input"], separators=(",", ":"))))
    return parts


def expect_history(response, page, texts):
    parts = list_parts(page.call("messages", "c"))
    assert [text for _, text in parts] == texts
    expect_parts(response, parts)


def text_events(message_id, text):
    return [
        {"type": "TEXT_MESSAGE_START", "messageId": message_id, "role": "assistant"},
        {"type": "TEXT_MESSAGE_CONTENT", "messageId": message_id, "delta": text},
        {"type": "TEXT_MESSAGE_END", "messageId": message_id},
    ]


def test_ai_sdk_answer_has_discarded_steps_and_reused_ids(console, backend):
    page = Page(backend, "ai-sdk")
    call = {"toolCallId": "call", "toolName": "search"}
    tool = [
        {"type": "tool-input-available", "input": {"q": 1}, **call},
        {"type": "tool-output-available", "output": "Found", "toolCallId": "call"},
    ]
    script = [STEP, *page.text_chunks("Let me look."), *tool, *page.text_chunks("I have looked."), STEP_END]
    script += [STEP, *page.text_chunks("The capital is Syd")[:2], {"type": "tool-input-start", **call}, RESET]
    script += [*page.text_chunks("The capital is Canberra."), *tool, STEP_END]
    page.complete("c", [page.question("Q")], script=script)
    answer = page.call("messages", "c")[-1]
    parts = list_parts([answer], {"assistant": "Text"})
    texts = ["Let me look.", '{"q":1}', "I have looked.", "The capital is Canberra.", '{"q":1}']
    assert [text for _, text in parts] == texts
    expect_parts(open_response(console, page, f"chats/c/-/{answer['metadata']['responseId']}"), parts)


def test_ai_sdk_chat_has_its_conversation_through_compactions_and_edits(console, backend):
    page = Page(backend, "ai-sdk")

    def compacted_answer(text):
        return [{"type": "data-progress", "id": "p", "data": 1}] * 2 + page.text_chunks(text)

    page.complete("c", [page.question("Q1")], script=compacted_answer("A1"))
    first_turn = page.call("messages", "c")
    response = open_response(console, page, "chats/c")
    expect_history(response, page, ["Q1", "A1"])
    page.complete("c", [*first_turn, page.question("Q2")], script=page.answer("A2"))
    response_id = page.call("messages", "c")[-1]["metadata"]["responseId"]
    expect(response.locator("small")).to_have_text(["User", "Assistant", "User", "Note"])
    expect(response.locator("p").last).to_contain_text(f"-/{response_id}")
    page.complete("c", [*page.call("messages", "c"), page.question("Q3")], script=compacted_answer("A3"))
    expect_history(response, page, ["Q1", "A1", "Q2", "A2", "Q3", "A3"])
    page.call("updateMessages", "c", page.call("messages", "c")[2:])
    expect_history(response, page, ["Q2", "A2", "Q3", "A3"])


def test_tanstack_text_continues_after_tool_call(console, backend):
    page = Page(backend, "tanstack")
    start, *call = ag_ui.tool_call("search")
    events = [*text_events("a", "Before"), start | {"parentMessageId": "a"}, *call, ag_ui.tool_result("Found")]
    page.complete("c", [page.question("Q")], script=ag_ui.run(*events, *text_events("a", "After")))
    expect_history(open_response(console, page, "sessions/c"), page, ["Q", "Before", "{}", "After"])


def test_tanstack_call_has_its_final_input(console, backend):
    page = Page(backend, "tanstack")
    *call, end = ag_ui.tool_call("search")
    script = ag_ui.run(*call, end | {"input": {"city": "Oslo"}}, ag_ui.tool_result("Found"))
    page.complete("c", [page.question("Q")], script=script)
    expect_history(open_response(console, page, "sessions/c"), page, ["Q", '{"city":"Oslo"}'])


def test_tanstack_chat_has_its_text_once_before_and_after_trim(console, backend):
    page = Page(backend, "tanstack")
    page.complete("c", [page.question("Q1")], script=page.answer("A1"), runId=new_id())
    response = open_response(console, page, "sessions/c")
    progress = {"type": "CUSTOM", "name": "progress", "value": "x" * 100_000}
    script = ag_ui.run(progress, *page.text_chunks("A2"))
    page.complete("c", [*page.call("messages", "c"), page.question("Q2")], script=script, runId=new_id())

    def read_last():
        return request_stream(page, "GET", "sessions/c", params={"tail": 1})

    wait_until(lambda: "durable-streams.compacted" in read_last().text, "the chat was not compacted")
    offset = read_last().headers["Stream-Start-Offset"]
    page.complete("c", [*page.call("messages", "c"), page.question("Q3")], script=page.answer("A3"))
    texts = ["Q1", "A1", "Q2", "A2", "Q3", "A3"]
    expect_history(response, page, texts)

    request_stream(page, "PATCH", "sessions/c", headers={"Stream-Trim-Before": offset})
    response = open_response(console, page, "sessions/c")
    expect_history(response, page, texts)
    expect(response.get_by_role("status")).to_have_count(0)


def test_tanstack_chat_follows_edits_and_regenerations(console, backend):
    page = Page(backend, "tanstack")

    def send(messages, script):
        history = page.request("GET", "/c").json()
        removed_ids = {old["id"] for old in history["messages"]} - {message["id"] for message in messages}
        proof = {"lastResponseId": history["responseId"], "removedIds": list(removed_ids)}
        page.complete("c", messages, script=script, runId=new_id(), **proof)

    reasoning = {"type": "REASONING_MESSAGE_CONTENT", "messageId": "r", "delta": "Hmm"}
    send([page.question("Q1")], ag_ui.run(reasoning, *page.tool_chunks("Found"), *page.text_chunks("A1")))
    response = open_response(console, page, "sessions/c")
    first_turn = page.call("messages", "c")
    send([*first_turn, page.question("Q2", "q2")], page.answer("A2"))
    expect_history(response, page, ["Q1", "Hmm", "{}", "A1", "Q2", "A2"])
    send(page.call("messages", "c")[:-1], page.answer("Regenerated"))
    expect_history(response, page, ["Q1", "Hmm", "{}", "A1", "Q2", "Regenerated"])
    send([*first_turn, page.question("Edited", "q2")], page.answer("A3"))
    expect_history(response, page, ["Q1", "Hmm", "{}", "A1", "Edited", "A3"])
    page.call("updateMessages", "c", page.call("messages", "c")[len(first_turn) :])
    expect_history(response, page, ["Edited", "A3"])
