"""Interruptions of a ten-step run of pydantic-ai and of the AI SDK's agent, with the guide's own backends."""

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from tests.contract.harness import LANGUAGES
from tests.interop.long_runs.deployment import QUESTION, Deployment, running_deployment
from tests.interop.long_runs.provider import FAULTY_STEP, LAST_TEXT, OTHER_QUESTION, STEP_COUNT, Fault, running_provider
from tests.support.server_process import READY_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

ALL_STEPS = list(range(1, STEP_COUNT + 1))
EARLIER_STEPS = list(range(1, FAULTY_STEP))
ONE_REPETITION = sorted([*ALL_STEPS, FAULTY_STEP])
LONG_STEP_COUNT = 25
"""More steps than the AI SDK's agent runs by default."""
MAX_RESPONSES = 6
"""The page's response and five attempts."""
OUTAGE_S = 30


def list_contents(message: Any) -> list[str]:
    """Return the texts and the tool results of a message."""
    contents = (part.get("text") or part.get("output") for part in message["parts"])
    return [content for content in contents if content]


def summarize(messages: list[Any]) -> list[tuple[str, list[str]]]:
    return [(message["id"], list_contents(message)) for message in messages]


def wait_for_hang(deployment: Deployment) -> int:
    """Wait until a run hangs and the page shows its step, which is therefore stored. Return the backend's port."""
    port = deployment.provider.hanging.get(timeout=READY_TIMEOUT_S)

    def shows_step() -> bool:
        page = deployment.call_page("show")
        return page["status"] == "streaming" and f"Step {FAULTY_STEP}." in list_contents(page["messages"][-1])

    wait_until(shows_step, lambda: f"the page shows {deployment.call_page('show')}")
    return port


def ask(deployment: Deployment) -> None:
    deployment.call_page("send", QUESTION)
    wait_until(lambda: bool(deployment.provider.invoices), "the run did not start")


def terminate(deployment: Deployment) -> None:
    deployment.send_signal(wait_for_hang(deployment), signal.SIGTERM).wait(READY_TIMEOUT_S)


def interrupt(deployment: Deployment) -> None:
    assert deployment.send_signal(wait_for_hang(deployment), signal.SIGINT).wait(READY_TIMEOUT_S) == 0


def kill(deployment: Deployment) -> None:
    deployment.send_signal(wait_for_hang(deployment), signal.SIGKILL).wait()


def pause(deployment: Deployment) -> None:
    backend = deployment.send_signal(wait_for_hang(deployment), signal.SIGSTOP)
    wait_until(lambda: LAST_TEXT in str(deployment.call_page("show")), "the page did not leave the paused backend")
    os.kill(backend.pid, signal.SIGCONT)
    assert deployment.provider.disconnected.wait(READY_TIMEOUT_S), "the resumed backend did not cancel its run"


def kill_without_page(deployment: Deployment) -> None:
    port = wait_for_hang(deployment)
    deployment.close_page()
    deployment.send_signal(port, signal.SIGKILL)
    deployment.wait_for_end_of_jobs()
    deployment.open_page()


def kill_during_outage(deployment: Deployment) -> None:
    port = wait_for_hang(deployment)
    with deployment.pause_node():
        deployment.send_signal(port, signal.SIGKILL)
        time.sleep(OUTAGE_S)


def kill_every_run(deployment: Deployment) -> None:
    for _ in range(MAX_RESPONSES - 1):
        kill(deployment)
        deployment.start_backends(1)
    kill(deployment)


def ask_from_backend(deployment: Deployment) -> None:
    deployment.request("POST", "/ask/c1")


def finish_other_chat(deployment: Deployment) -> None:
    deployment.request("POST", "/ask/c2")
    wait_until(lambda: LAST_TEXT in deployment.request("GET", "/api/chat/c2").text, "the other chat's job is blocked")


def lengthen_run(deployment: Deployment) -> None:
    deployment.provider.step_count = LONG_STEP_COUNT


def delete(deployment: Deployment) -> None:
    deployment.request("DELETE", "/api/chat/c1")


def ask_again(deployment: Deployment) -> None:
    deployment.call_page("send", OTHER_QUESTION)
    wait_until(lambda: LAST_TEXT in str(deployment.call_page("show")), "the new question got no answer")


def stop(deployment: Deployment) -> None:
    deployment.call_page("stop")


@dataclass
class Row:
    """The provider's faults and the test's actions, with the expected statuses of the answers and calls of the tool."""

    faults: list[Fault]
    actions: list[Callable[[Deployment], object]]
    statuses: list[str]
    invoices: list[int]


ROWS = {
    "healthy": Row([], [ask], ["finished"], ALL_STEPS),
    "sigterm-in-text": Row(["text"], [ask, terminate], ["finished"], ALL_STEPS),
    "sigterm-in-tool": Row(["tool"], [ask, terminate], ["finished"], ONE_REPETITION),
    "sigint-in-text": Row(["text"], [ask, interrupt], ["finished"], ALL_STEPS),
    "sigkill-in-text": Row(["text"], [ask, kill], ["finished"], ALL_STEPS),
    "sigkill-in-tool": Row(["tool"], [ask, kill], ["finished"], ONE_REPETITION),
    "sigstop-in-text": Row(["text"], [ask, pause], ["finished"], ALL_STEPS),
    "sigstop-in-tool": Row(["tool"], [ask, pause], ["finished"], ONE_REPETITION),
    "no-page": Row(["text"], [ask, kill_without_page], ["finished"], ALL_STEPS),
    "outage": Row(["text"], [ask, kill_during_outage], ["finished"], ALL_STEPS),
    "outage-in-attempt": Row(["text"], [ask_from_backend, kill_during_outage], ["finished"], ALL_STEPS),
    "model-error": Row(["error"], [ask], ["finished"], ALL_STEPS),
    "truncated-stream": Row(["eof"], [ask], ["finished"], ALL_STEPS),
    "non-fatal-error": Row(["junk"], [ask], ["finished"], ALL_STEPS),
    "many-steps": Row([], [lengthen_run, ask], ["finished"], list(range(1, LONG_STEP_COUNT + 1))),
    "other-chat-after-worker-crash": Row(
        ["text", "text"],
        [ask_from_backend, kill, wait_for_hang, finish_other_chat, stop],
        ["stopped"],
        EARLIER_STEPS + ALL_STEPS,
    ),
    "worker-shutdown": Row(["text"], [ask_from_backend, terminate], ["finished"], ALL_STEPS),
    "deletion-after-crash": Row(["text"], [ask, kill, delete], [], EARLIER_STEPS),
    "deletion-in-attempt": Row(["error", "text"], [ask, wait_for_hang, delete], [], EARLIER_STEPS),
    "question-after-crash": Row(["text"], [ask, kill, ask_again], ["stopped", "finished"], EARLIER_STEPS),
    "question-in-attempt": Row(
        ["error", "text"], [ask, wait_for_hang, ask_again], ["stopped", "finished"], EARLIER_STEPS
    ),
    "stop-after-crash": Row(["text"], [ask, kill, stop], ["stopped"], EARLIER_STEPS),
    "stop-in-attempt": Row(["error", "text"], [ask, wait_for_hang, stop], ["stopped"], EARLIER_STEPS),
    # In these rows, one more attempt would finish the answer.
    "model-always-fails": Row(["error"] * MAX_RESPONSES, [ask], ["failed"], EARLIER_STEPS),
    "tool-always-kills": Row(
        ["tool"] * MAX_RESPONSES, [ask, kill_every_run], ["failed"], EARLIER_STEPS + [FAULTY_STEP] * MAX_RESPONSES
    ),
}
INTEGRATION_ROW = "sigkill-in-text"
NIGHTLY = pytest.mark.nightly(part="long-runs")


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize(
    "row", [pytest.param(row, id=name, marks=() if name == INTEGRATION_ROW else NIGHTLY) for name, row in ROWS.items()]
)
def test_run_ends_without_repeating_stored_steps(row: Row, language: str) -> None:
    with running_provider(row.faults) as provider, running_deployment(language, provider) as deployment:
        for action in row.actions:
            action(deployment)
        deployment.wait_for_end_of_jobs()

        assert provider.rejected_prompts == []
        assert provider.faults == []
        assert provider.invoices == row.invoices
        messages = deployment.request("GET", "/api/chat/c1").json()["messages"]
        assert [message["role"] for message in messages] == ["user", "assistant"] * len(row.statuses)
        assert [answer["metadata"]["responseStatus"] for answer in messages[1::2]] == row.statuses
        if row.statuses == ["finished"]:
            results = [content for content in list_contents(messages[1]) if not content.startswith("Step")]
            assert results == [*(f"sent {step}" for step in range(1, provider.step_count + 1)), LAST_TEXT]

        def read_page() -> object:
            page = deployment.call_page("show")
            return page["status"], summarize(page["messages"])

        expected = ("error" if row.statuses == ["failed"] else "ready", summarize(messages))
        wait_until(lambda: read_page() == expected, lambda: f"the page shows {read_page()}, not {expected}")
