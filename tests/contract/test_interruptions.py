"""The status of an answer that ends early. It is ``stopped`` only if someone has asked for that."""

import json
from dataclasses import replace

import pytest

from tests.contract.harness import Page, new_id
from tests.support.server_process import wait_until

pytestmark = pytest.mark.integration

CLOSE = {"close": True}
HANG = {"wait": "never"}
ABORTS = {
    "ai-sdk": {"type": "abort"},
    "tanstack": {"type": "RUN_FINISHED", "threadId": "t", "runId": "r", "outcome": {"type": "cancelled"}},
}
ERRORS = {
    "ai-sdk": {"type": "error", "errorText": "Overloaded"},
    "tanstack": {"type": "RUN_ERROR", "message": "Overloaded"},
}
SHUTDOWN_ERROR = "a shutdown interrupted the response"


def with_own_handler(page: Page, drain_timeout_s: float = 20) -> Page:
    return replace(page, cluster={"name": new_id(), "drainSeconds": drain_timeout_s})


def test_shutdown_fails_answer_and_keeps_received_tool_result(page: Page) -> None:
    closing = with_own_handler(page, drain_timeout_s=0)
    gate = new_id()
    closing.start("c", [page.question("Hi")], script=[{"wait": gate}, *page.tool_chunks("Found"), CLOSE, HANG])
    page.backend.open_gate(gate)
    [finish] = page.wait_for("onFinish")
    assert finish["status"] == "failed"
    history = page.request("GET", "/c").text
    assert "Found" in history
    assert "The answer was interrupted." in history
    assert page.errors() == [SHUTDOWN_ERROR]


def test_abort_during_shutdown_fails_answer(page: Page) -> None:
    script = [*page.text_chunks("Hel"), CLOSE, ABORTS[page.frontend]]
    assert with_own_handler(page).complete("c", [page.question("Hi")], script=script)["status"] == "failed"
    assert page.errors() == [SHUTDOWN_ERROR]


def test_abort_outside_shutdown_stops_answer(page: Page) -> None:
    script = [*page.text_chunks("Hel"), ABORTS[page.frontend]]
    assert page.complete("c", [page.question("Hi")], script=script)["status"] == "stopped"
    assert page.errors() == []


def test_stop_during_shutdown_stops_answer(page: Page) -> None:
    closing = with_own_handler(page)
    closing.start("c", [page.question("Hi")], script=[CLOSE, *page.text_chunks("Hel"), HANG])
    wait_until(lambda: closing.send("d", []).status_code == 503, "the shutdown did not begin")
    assert closing.stop("c").is_success
    assert [call["status"] for call in page.wait_for("onFinish")] == ["stopped"]
    assert page.errors() == []


def test_cancellation_without_stop_fails_answer(page: Page) -> None:
    script = [*page.text_chunks("Hel"), {"cancel": True}]
    assert page.complete("c", [page.question("Hi")], script=script)["status"] == "failed"
    assert len(page.errors()) == 1


def test_cancels_source_that_calls_tool_after_error(page: Page) -> None:
    script = [*page.text_chunks("Hel"), ERRORS[page.frontend], page.tool_chunks("Found")[0], HANG]
    page.start("c", [page.question("Hi")], script=script)
    assert [call["status"] for call in page.wait_for("onFinish")] == ["failed"]


def test_question_after_failure_keeps_finished_steps(page: Page) -> None:
    question = page.question("Hi")
    script = [*page.tool_chunks("Found"), *page.text_chunks("Hel")[:-1], {"throw": "overloaded"}]
    assert page.complete("c", [question], script=script)["status"] == "failed"
    page.complete("c", [*page.call("messages", "c"), page.question("Continue")], script=page.answer("Done"))
    prompt = page.calls("generate")[-1]["messages"]
    assert "Found" in json.dumps(prompt)
    assert prompt[-1]["role"] == "user"
    assert "Found" in page.request("GET", "/c").text
