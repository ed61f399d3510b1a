"""The AI SDK: continuing a failed answer from a page, and completing an answer from the backend."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from tests.contract.harness import Backend, Json, Page, new_id

pytestmark = pytest.mark.integration

START = {"type": "start-step"}
CALL = {"type": "tool-input-available", "toolCallId": "1", "toolName": "pay", "input": {}}
RESULT = {"type": "tool-output-available", "toolCallId": "1", "output": "paid"}
STEP: list[Json] = [START, CALL, RESULT, {"type": "finish-step"}]
HALF_TEXT = [{"type": "text-start", "id": "t"}, {"type": "text-delta", "id": "t", "delta": "Half"}]
THROW = {"throw": "overloaded"}
FAILURE = r"^the response failed: The answer was interrupted\.$"


@pytest.fixture
def frontend() -> str:
    return "ai-sdk"


def add_question(page: Page, text: str = "Pay", message_id: str = "q", user: str = "ann") -> Any:
    return page.call("addQuestion", "c", text, user=user, messageId=message_id)


def complete_answer(page: Page, user: str = "ann") -> Any:
    return page.call("completeAnswer", "c", "q", user=user)


def store_failure(page: Page, script: list[Json] = STEP) -> None:
    page.complete("c", [page.question("Pay", "q")], script=[*script, THROW], answerId="a")


def test_truncated_answer_fails_and_can_be_completed(page: Page) -> None:
    script = [START, *page.text_chunks("Half"), {"type": "finish", "finishReason": "interrupted"}]
    assert page.complete("c", [page.question("Pay", "q")], script=script)["status"] == "failed"
    assert "ended before the response was complete" in page.wait_for_errors()[0]
    page.set_script([START, *page.text_chunks(" done"), {"type": "finish", "finishReason": "stop"}])
    complete_answer(page)
    message = page.call("messages", "c")[-1]
    assert message["metadata"]["responseStatus"] == "finished"
    assert [part["text"] for part in message["parts"] if part["type"] == "text"] == ["Half", " done"]


@pytest.mark.parametrize("caller", ["page", "backend"])
@pytest.mark.parametrize(
    ("last_step", "last_role"),
    [
        ([], "assistant"),
        ([START, *HALF_TEXT, {**CALL, "toolCallId": "2"}], "assistant"),
        ([START, {"type": "reasoning-start", "id": "r"}], "assistant"),
        ([START, *HALF_TEXT, {"type": "data-progress", "data": 1}], "user"),
        ([START, *HALF_TEXT, {"type": "tool-input-start", "toolCallId": "2", "toolName": "pay"}], "user"),
    ],
    ids=["between steps", "in tool", "in reasoning", "in text", "in tool input"],
)
def test_continuation_keeps_steps_and_never_ends_prompt_with_assistant_text(
    page: Page, caller: str, last_step: list[Json], last_role: str
) -> None:
    store_failure(page, [*STEP, *last_step])
    question, failed = page.call("messages", "c")
    if caller == "page":
        page.complete("c", [question, failed], script=page.answer("Done"))
    else:
        page.set_script(page.answer("Done"))
        complete_answer(page)

    context = page.calls("generate")[-1]
    assert context["questionId"] == "q"
    assert context["messages"][1]["parts"][1]["output"] == "paid"
    assert context["messages"][-1]["role"] == last_role
    history = page.request("GET", "/c").json()
    _, answer = history["messages"]
    assert answer["id"] == "a"
    assert answer["parts"] == [*failed["parts"], {"type": "text", "text": "Done", "state": "done"}]
    assert "errorText" not in history


@pytest.mark.parametrize(
    ("script", "status"),
    [
        (STEP, "finished"),
        ([CALL, {"type": "tool-approval-request", "toolCallId": "1", "approvalId": "p"}], "finished"),
        ([{"type": "abort"}], "stopped"),
    ],
    ids=["finished", "approval", "stopped"],
)
def test_repeated_calls_answer_question_once(page: Page, script: list[Json], status: str) -> None:
    page.set_script(script)
    for _ in range(2):
        assert add_question(page) == "q"
        completion = complete_answer(page)
        _, answer = page.call("messages", "c")
        assert completion == {"status": status, "message": answer}
        assert len(page.calls("onFinish")) == 1
    [context] = page.calls("generate")
    assert (context["user"], context["body"]) == ("ann", {})
    assert page.calls("beforeSend") == []


def test_concurrent_calls_in_both_languages_start_one_response(page: Page, backends: dict[str, Backend]) -> None:
    store_failure(page)
    workers = [replace(page, backend=backend) for backend in backends.values()]
    for worker in workers:
        worker.set_script(page.answer("Done"))
    with ThreadPoolExecutor(6) as pool:
        completions = list(pool.map(complete_answer, workers * 3))
    assert completions == [{"status": "finished", "message": page.call("messages", "c")[1]}] * 6
    for hook in ("generate", "onFinish"):
        assert sum(len(worker.calls(hook)) for worker in workers) == 2


def test_nothing_but_new_answer_resets_attempts(page: Page, backends: dict[str, Backend]) -> None:
    store_failure(page)
    for worker in (page, *(replace(page, backend=backend) for backend in backends.values())):
        worker.set_script([*STEP, {"type": "data-progress", "id": "p", "data": 1}, THROW])
        with pytest.raises(RuntimeError, match=FAILURE):
            complete_answer(worker)
    assert complete_answer(page) == {"status": "exhausted"}
    assert page.request("GET", "/c").json()["errorText"] == "The answer was interrupted."

    page.complete("c", page.call("messages", "c"), script=[THROW])
    assert complete_answer(page) == {"status": "exhausted"}
    page.complete("c", [page.question("Pay", "q")], script=[THROW], trigger="regenerate-message")
    page.set_script(STEP)
    assert complete_answer(page)["status"] == "finished"


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ("deletion", "missing"),
        ("removal of question", "removed"),
        ("removal of answer", "removed"),
        ("new question", "superseded"),
        ("continuation by member", "foreign"),
    ],
)
def test_change_ends_recovery(page: Page, change: str, status: str) -> None:
    store_failure(page)
    messages = page.call("messages", "c")
    match change:
        case "deletion":
            page.call("deleteChat", "c")
        case "removal of question":
            page.call("updateMessages", "c", [])
        case "removal of answer":
            page.call("updateMessages", "c", messages[:1])
        case "new question":
            add_question(page, "Other", "q2")
        case _:
            page.as_member("bob").complete("c", messages, script=[THROW])
    history = page.request("GET", "/c").json()
    assert complete_answer(page) == {"status": status}
    assert page.request("GET", "/c").json() == history


@pytest.mark.parametrize(
    ("change", "status"), [("deletion", "missing"), ("stop", "stopped"), ("new question", "stopped")]
)
def test_change_ends_running_attempt(page: Page, change: str, status: str) -> None:
    add_question(page)
    page.set_script([{"wait": new_id()}])
    with ThreadPoolExecutor() as pool:
        call = pool.submit(complete_answer, page)
        page.wait_for("generate")
        if change == "deletion":
            page.call("deleteChat", "c")
        elif change == "stop":
            page.stop("c")
        else:
            add_question(page, "Other", "q2")
        assert call.result()["status"] == status


def test_question_belongs_to_its_user(page: Page) -> None:
    add_question(page)
    assert complete_answer(page, "bob") == {"status": "foreign"}
    with pytest.raises(RuntimeError, match="the user must be a non-empty string"):
        complete_answer(page, "")


def test_question_does_not_stop_answer_of_other_member(page: Page) -> None:
    gate = new_id()
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=gate))
    with pytest.raises(RuntimeError, match="Another member's answer is in progress"):
        add_question(page, user="bob")
    page.backend.open_gate(gate)
    assert page.wait_for("onFinish")[0]["status"] == "finished"


def test_question_cannot_reuse_id(page: Page) -> None:
    add_question(page)
    with pytest.raises(RuntimeError, match="the chat has another message with this ID"):
        add_question(page, "Other")


def test_stop_of_failed_answer_prevents_attempts(page: Page) -> None:
    store_failure(page)
    question, failed = page.call("messages", "c")
    response_id = failed["metadata"]["responseId"]
    for _ in range(2):
        assert page.stop("c", response_id).status_code == 204
    stopped = {**failed, "metadata": {"responseId": response_id, "responseStatus": "stopped"}}
    assert complete_answer(page) == {"status": "stopped", "message": stopped}
    assert len(page.calls("generate")) == 1
    assert page.call("removedMessages", "c") == []

    # A page without createChat still has the failed version.
    assert page.complete("c", [question, failed, page.question("Next")], script=[])["status"] == "finished"


def test_stop_of_earlier_response_spares_failed_answer(page: Page) -> None:
    store_failure(page)
    earlier_id = page.request("GET", "/c").json()["responseId"]
    page.complete("c", page.call("messages", "c"), script=[THROW])
    assert page.stop("c", earlier_id).status_code == 204
    assert page.call("messages", "c")[-1]["metadata"]["responseStatus"] == "failed"


def test_stop_of_failed_answer_wakes_idle_pages(page: Page) -> None:
    store_failure(page)
    failed_id = page.request("GET", "/c").json()["responseId"]
    with ThreadPoolExecutor() as pool:
        polling = pool.submit(page.request, "GET", f"/c/changes?after={failed_id}")
        page.stop("c")
        assert polling.result().json()["responseId"] != failed_id
