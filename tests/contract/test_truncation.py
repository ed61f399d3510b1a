"""Sources that end early without an error, as a relayed stream does when its agent dies."""

from dataclasses import replace

import pytest

from tests.contract.harness import Page

pytestmark = pytest.mark.integration

STEP = {"type": "start-step"}
STEP_END = {"type": "finish-step"}
TEXT = [{"type": "text-start", "id": "t"}, {"type": "text-delta", "id": "t", "delta": "Half"}]
TEXT_END = {"type": "text-end", "id": "t"}
OTHER = {"type": "finish", "finishReason": "other"}
RUN = {"type": "RUN_STARTED", "threadId": "t", "runId": "r"}
RUN_END = {**RUN, "type": "RUN_FINISHED"}
MESSAGE = [
    {"type": "TEXT_MESSAGE_START", "messageId": "m", "role": "assistant"},
    {"type": "TEXT_MESSAGE_CONTENT", "messageId": "m", "delta": "Half"},
]
TRUNCATED = {
    "open step": ("ai-sdk", [STEP, *TEXT]),
    "open second step": ("ai-sdk", [STEP, *TEXT, TEXT_END, STEP_END, STEP]),
    "reason interrupted": ("ai-sdk", [STEP, *TEXT, STEP_END, {"type": "finish", "finishReason": "interrupted"}]),
    "reason other in text": ("ai-sdk", [STEP, *TEXT, STEP_END, OTHER]),
    "open run": ("tanstack", [RUN, *MESSAGE]),
    "open second run": ("tanstack", [RUN, *MESSAGE, RUN_END, {**RUN, "runId": "second"}]),
}
COMPLETE = {
    "no step": ("ai-sdk", [*TEXT, OTHER], "finished"),
    "only finish-step": ("ai-sdk", [STEP, *TEXT, STEP_END], "finished"),
    "only finish": ("ai-sdk", [STEP, *TEXT, {"type": "finish"}], "finished"),
    "unknown reason": ("ai-sdk", [STEP, *TEXT, TEXT_END, STEP_END, OTHER], "finished"),
    "abort in step": ("ai-sdk", [STEP, *TEXT, {"type": "abort"}], "stopped"),
    "ended run": ("tanstack", [RUN, *MESSAGE, RUN_END], "finished"),
}


@pytest.mark.parametrize(("frontend", "script"), TRUNCATED.values(), ids=TRUNCATED)
def test_truncated_source_fails_unless_finish_reason_is_optional(page: Page, script) -> None:
    assert page.complete("c", [page.question("Hi")], script=script)["status"] == "failed"
    assert "Half" in str(page.call("messages", "c"))
    assert "ended before the response was complete" in page.wait_for_errors()[0]

    lenient = replace(page, cluster={"requireFinishReason": False})
    assert lenient.complete("d", [page.question("Hi")], script=script)["status"] != "failed"
    assert lenient.errors() == []


@pytest.mark.parametrize(("frontend", "script", "status"), COMPLETE.values(), ids=COMPLETE)
def test_source_without_open_step_or_run_does_not_fail(page: Page, script, status: str) -> None:
    assert page.complete("c", [page.question("Hi")], script=script)["status"] == status
    assert page.errors() == []


@pytest.mark.parametrize("frontend", ["tanstack"])
def test_source_without_run_does_not_fail(page: Page) -> None:
    assert page.complete("c", [page.question("Hi")], script=MESSAGE)["status"] != "failed"
    assert page.errors() == []
