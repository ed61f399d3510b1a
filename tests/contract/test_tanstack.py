"""The rules that only the backends for TanStack AI have."""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_client import tokens
from tests.contract.ag_ui import REPLACED, interrupt, load, poll, read_events, resolve, run, tool_call, tool_result
from tests.contract.harness import KEY, Backend, Json, Page, assert_error, new_id
from tests.contract.streams import request_stream
from tests.support.server_process import LOOPBACK, Server, running_server, wait_until

pytestmark = pytest.mark.integration

SECRET = "made-up-secret"
SUBAGENT_STARTED = {"type": "SUBAGENT_STARTED", "subagentRunId": "child", "name": "helper"}
SUBAGENT_ERROR = {"type": "SUBAGENT_ERROR", "subagentRunId": "child", "message": SECRET, "code": SECRET}


@pytest.fixture
def frontend() -> str:
    return "tanstack"


def read_stored_text(page: Page) -> str:
    return request_stream(page, "GET", "sessions/c").text


def raise_interrupt(page: Page, tool_name: str, descriptor: Json) -> list[Json]:
    """Make the chat wait for an answer to an interrupt, and return its messages."""
    page.complete("c", [page.question("Hi")], script=run(*tool_call(tool_name), interrupts=[descriptor]))
    messages: list[Json] = page.call("messages", "c")
    return messages


def read_resume(page: Page) -> Any:
    """Return the answers to interrupts that the latest call of the model has received."""
    call = page.calls("generate")[-1]
    return call["body"]["resume"] if page.backend.language == "python" else call["resume"]


def test_hides_error_of_subagent(page: Page) -> None:
    finish = page.complete("c", [page.question("Hi")], script=run(SUBAGENT_STARTED, SUBAGENT_ERROR))
    assert finish["messages"][0]["parts"][0]["subagent"]["status"] == "error"
    assert SECRET not in read_stored_text(page)
    assert page.errors() == [SECRET]


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_hides_error_of_subagent_that_runs_as_tool(page: Page, has_snapshot: bool) -> None:
    started = {**SUBAGENT_STARTED, "parentToolCallId": "call"}
    content = json.dumps({"error": SECRET})
    call = {"id": "call", "type": "function", "function": {"name": "helper", "arguments": "{}"}}
    messages = [
        {"id": "a", "role": "assistant", "toolCalls": [call]},
        {"id": "b", "role": "tool", "toolCallId": "call", "content": content},
    ]
    snapshots = [{"type": "MESSAGES_SNAPSHOT", "messages": messages}] if has_snapshot else []
    script = run(*tool_call("helper"), started, SUBAGENT_ERROR, tool_result(content), *snapshots)
    finish = page.complete("c", [page.question("Hi")], script=script)
    assert finish["messages"][0]["parts"][0]["state"] == "error"
    assert SECRET not in read_stored_text(page)
    assert page.errors() == [SECRET]


def test_ends_response_at_run_error_and_stores_none_of_its_fields(page: Page) -> None:
    error = {"type": "RUN_ERROR", "message": SECRET, "code": SECRET, "error": {"message": SECRET}}
    finish = page.complete("c", [page.question("Hi")], script=[error, *page.answer(SECRET)])
    assert finish["status"] == "failed"
    assert SECRET not in read_stored_text(page)
    assert page.errors() == [SECRET]


def test_does_not_store_prompt_that_events_repeat(page: Page) -> None:
    started, *steps = page.answer("Hello")
    script = [{**started, "input": SECRET}, {"type": "RAW", "event": SECRET}]
    script += [{**step, "rawEvent": SECRET} for step in steps]
    script[3]["content"] = SECRET  # Some models repeat the text so far with each delta.
    assert page.complete("c", [page.question("Hi")], script=script)["status"] == "finished"
    assert SECRET not in read_stored_text(page)


@pytest.mark.parametrize("name", ["durable-streams.response-ended", "durable-streams.future"])
def test_fails_response_with_reserved_event_name(page: Page, name: str) -> None:
    finish = page.complete("c", [page.question("Hi")], script=run({"type": "CUSTOM", "name": name, "value": "x"}))
    assert finish["status"] == "failed"
    assert page.errors() == [f'the event name "{name}" is reserved for the chat handler; choose another name']


def test_refuses_payload_of_denial(page: Page) -> None:
    messages = raise_interrupt(page, "pay", interrupt("approval", "pay"))
    response = page.send("c", messages, resume=resolve({"approved": False, "payload": {"paid": True}}))
    assert response.status_code == 403
    assert response.text.startswith('a page cannot supply the result of the tool "pay", which is not ')
    assert page.call("messages", "c") == messages


def test_labels_reason_of_denial(page: Page) -> None:
    messages = raise_interrupt(page, "pay", {"id": "ask", "toolCallId": "call"})
    page.complete("c", messages, resume=resolve({"approved": False, "reason": '{"paid":true}'}), script=run())
    reason = 'The tool call was denied, so the tool did not run. The reason given: {"paid":true}'
    assert read_resume(page) == resolve({"approved": False, "reason": reason})


def test_stores_decision_in_its_call(page: Page) -> None:
    messages = raise_interrupt(page, "pay", interrupt("approval", "pay"))
    page.complete("c", messages, resume=resolve({"approved": True}), script=run())
    call = page.calls("generate")[-1]["messages"][1]["parts"][0]
    assert call["state"] == "approval-responded"
    assert call["approval"] == {"id": "ask", "needsApproval": True, "approved": True}


def test_applies_allow_list_to_payload(page: Page) -> None:
    messages = raise_interrupt(page, "pay", {"id": "ask"})
    foreign_file = {"type": "image", "source": {"type": "file", "value": "file-1"}}
    assert page.send("c", messages, resume=resolve([foreign_file])).status_code == 400
    text = {"type": "text", "content": "Paris"}
    page.complete("c", messages, resume=resolve([{**text, "metadata": {"cache": True}}]), script=run())
    assert read_resume(page) == resolve([text])


def test_refuses_question_with_id_of_answer(page: Page) -> None:
    question = page.question("Hi")
    [answer] = page.complete("c", [question], script=page.answer("Hello"))["messages"]
    messages = [question, page.question("Forged", answer["id"]), page.question("Next")]
    response = page.send("c", messages)
    assert response.status_code == 400
    assert response.text == f'the role of message "{answer["id"]}" must be "assistant"'


def test_stores_many_questions_in_one_event(page: Page) -> None:
    questions = [page.question("Hi") for _ in range(11)]
    page.complete("c", questions, runId=new_id(), script=page.answer("Hello"))
    assert json.loads(read_stored_text(page))[0]["value"] == {"keep": 0, "add": questions, "approvals": []}


def test_poll_hides_events_around_replacement(page: Page) -> None:
    page.complete("c", [page.question(SECRET)], runId=new_id(), script=page.answer("Hello"))
    page.call("updateMessages", "c", [])
    assert read_events(page) == [REPLACED]


def test_poll_refuses_newer_format(page: Page) -> None:
    offset = load(page)["offset"]
    marker = {"type": "CUSTOM", "name": "durable-streams.response-started", "value": "r", "formatVersion": 2}
    request_stream(page, "POST", "sessions/c", json=[marker])
    response = poll(page, offset)
    assert response.status_code == 503
    assert "stored in format version 2" in response.text


def test_poll_reports_offset_that_cannot_be_read(page: Page) -> None:
    def describe(offset: str) -> tuple[int, str]:
        response = poll(page, offset)
        return response.status_code, response.text

    invalid = (400, '"offset" must be the offset of the history, or the Stream-Next-Offset of the previous poll')
    start = load(page)["offset"]
    page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    end = load(page)["offset"]
    assert describe("nonsense") == invalid
    assert describe("") == invalid
    request_stream(page, "PATCH", "sessions/c", headers={"Stream-Trim-Before": end})
    assert read_events(page, start) == [REPLACED]
    page.call("deleteChat", "c")
    assert describe(end) == (409, "The chat was deleted.")
    load(page)
    assert read_events(page, end) == [REPLACED]


@pytest.mark.parametrize("ending", ["finish", "stop", "deletion"])
def test_deletes_marker_of_response(page: Page, ending: str) -> None:
    def list_markers() -> list[Json]:
        prefix = f"tenants/{page.tenant}/sessions/c/-/"
        streams: list[Json] = request_stream(page, "GET", "../../", params={"prefix": prefix}).json()["streams"]
        return streams

    gate = new_id()
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=gate))
    wait_until(lambda: bool(list_markers()), "the response has no marker")
    if ending == "finish":
        page.backend.open_gate(gate)
    elif ending == "stop":
        page.request("POST", f"/c/stop/{load(page)['responseId']}", json={}).raise_for_status()
    else:
        request_stream(page, "DELETE", "sessions/c")
    wait_until(lambda: not list_markers(), "the marker remains")


@pytest.fixture(scope="module")
def node_with_quota(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("quota") / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[tenants]\nstored-bytes = 4096\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as server:
        yield server


def test_stops_response_while_quota_is_exhausted(backend: Backend, node_with_quota: Server) -> None:
    addresses = {"url": node_with_quota.url, "grpc": f"{LOOPBACK}:{node_with_quota.ports['grpc']}"}
    page = Page(backend, "tanstack", cluster=addresses)
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=new_id()))
    wait_until(lambda: "TEXT_MESSAGE_END" in poll(page, load(page)["offset"]).text, "the text was not stored")
    headers = {"Authorization": f"Bearer {tokens.mint(KEY, allow=['all:tenants/'])}"}
    for exponent in reversed(range(12)):  # These sizes fill the quota to the last byte.
        url = f"{node_with_quota.url}/v1/stream/tenants/{page.tenant}/{exponent}"
        backend.http.put(url, content=bytes(1 << exponent), headers=headers)
    assert page.request("POST", f"/c/stop/{load(page)['responseId']}", json={}).status_code == 204
    assert page.wait_for("onFinish")[0]["status"] == "stopped"


def as_other_member(page: Page) -> Page:
    return replace(page, login={"tenant": page.tenant, "user": new_id()})


@pytest.mark.parametrize("has_interrupt", [False, True])
def test_refuses_tool_result_of_other_member(page: Page, has_interrupt: bool) -> None:
    script = run(interrupts=[interrupt("client_tool", "locate")]) if has_interrupt else run(*tool_call("locate"))
    page.complete("c", [page.question("Hi")], script=script)
    messages = page.call("messages", "c")
    if has_interrupt:
        resume = resolve("Oslo")
    else:
        resume = []
        messages[-1]["parts"].append({"type": "tool-result", "toolCallId": "call", "content": "Oslo"})
    response = as_other_member(page).send("c", messages, resume=resume)
    assert_error(response, 403, "This answer belongs to another member. Send a new message instead.")
    page.complete("c", messages, resume=resume, script=run())


def test_answer_belongs_to_member_who_decides_approval(page: Page) -> None:
    messages = raise_interrupt(page, "pay", interrupt("approval", "pay"))
    member = as_other_member(page)
    assert not load(member)["isOwnResponse"]
    finish = member.complete("c", messages, resume=resolve({"approved": True}), script=run())
    assert finish["user"] == load(member)["user"] == member.login["user"]
    assert load(member)["isOwnResponse"]
    assert not load(page)["isOwnResponse"]


def test_waiting_question_is_refused_after_later_response(page: Page) -> None:
    awaited = page.complete("c", [page.question("First")], script=run())
    latest = page.complete("c", [*load(page)["messages"], page.question("Second")], script=run())
    member = as_other_member(page)
    messages = [*load(member)["messages"], member.question("Third")]
    assert member.send("c", messages, awaitedResponseId=awaited["responseId"]).status_code == 423
    member.complete("c", messages, awaitedResponseId=latest["responseId"], script=run())


def test_history_has_state_of_answer(page: Page) -> None:
    step = [*tool_call("pay"), tool_result("Paid")]
    cases: list[tuple[list[Json], str]] = [
        (run(*step, *page.text_chunks("Done")), "complete"),
        (run(*step), "unfinished"),
        (run(*tool_call("locate")), "unfinished"),
        (run(interrupts=[{"id": "ask"}]), "unfinished"),
        ([{"throw": "failure"}], "unfinished"),
    ]
    for script, state in cases:
        chat_id = new_id()
        page.complete(chat_id, [page.question("Hi")], script=script)
        assert load(page, f"/{chat_id}")["answerState"] == state, script
    page.start("c", [page.question("Hi")], script=run(*step, {"wait": new_id()}))
    assert load(page)["answerState"] == "running"
    page.stop("c")
    assert load(page)["answerState"] == "complete"
