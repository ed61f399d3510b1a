"""Nothing private reaches the visitor of a shared chat. Either language writes the chat, and TypeScript shares it."""

import json
from dataclasses import replace

import pytest

from tests.contract.ag_ui import interrupt, load, run, tool_call, tool_result
from tests.contract.harness import Backend, Json, Page, new_id
from tests.contract.streams import request_stream

pytestmark = pytest.mark.integration

MARKER = "private-marker"
PUBLIC_TEXT = "public text"


@pytest.fixture
def page(backend: Backend, frontend: str) -> Page:
    return Page(backend, frontend, {"tenant": f"{MARKER}-{new_id()}", "user": f"{MARKER}-{new_id()}"})


class Visitor:
    """A reader of all shared routes of a chat from which a message has been removed."""

    def __init__(self, page: Page, backend: Backend) -> None:
        page.call("updateMessages", "c", [page.question(MARKER, MARKER)])
        page.call("updateMessages", "c", [page.question(PUBLIC_TEXT)])
        share = replace(page, backend=backend).request("POST", "/c/share", json={}).json()
        self._page = replace(page, backend=backend, login=None)
        self._path = f"/shared/{share['shareId']}"
        history = load(self._page, self._path)
        self._routes = ["", f"?after={history['responseId']}"]
        if page.frontend == "ai-sdk":
            self._routes += ["/stream", "/changes"]
        else:
            events = f"/events?offset={history['offset']}"
            self._routes += ["/events?offset=-1", events, f"{events}&idle=true"]

    def assert_no_marker(self) -> None:
        assert PUBLIC_TEXT in self._page.request("GET", self._path).text
        for route in self._routes:
            response = self._page.request("GET", self._path + route)
            assert response.status_code == 200, route
            assert MARKER not in f"{response.headers} {response.text}", route

    def follow(self, writer: Backend, gate: str) -> str:
        """Return the stream of an AI SDK answer that waits for a gate."""
        response = self._page.request("GET", f"{self._path}/stream", stream=True)
        writer.open_gate(gate)
        return response.read().decode()


@pytest.fixture
def visitor(page: Page, backends: dict[str, Backend]) -> Visitor:
    return Visitor(page, backends["typescript"])


def ask(page: Page, script: list[Json]) -> None:
    page.start("c", [*page.call("messages", "c"), page.question("Hi")], script=script, runId=MARKER)


@pytest.mark.parametrize("frontend", ["ai-sdk"])
def test_hides_private_fields_of_ai_sdk_chat(page: Page, visitor: Visitor) -> None:
    gate = new_id()
    script: list[Json] = [
        *page.answer(PUBLIC_TEXT, gate=gate),
        {"type": "tool-input-available", "toolCallId": "a", "toolName": "pay", "input": {}},
        {"type": "tool-output-error", "toolCallId": "a", "errorText": MARKER},
        {"type": "tool-input-error", "toolCallId": "b", "toolName": "pay", "input": {}, "errorText": MARKER},
        {"type": "error", "errorText": MARKER},
    ]
    ask(page, script)
    stream = visitor.follow(page.backend, gate)
    assert PUBLIC_TEXT in stream
    assert MARKER not in stream
    page.wait_for("onFinish")
    visitor.assert_no_marker()

    script = [
        {"type": "tool-input-available", "toolCallId": "c", "toolName": "pay", "input": MARKER},
        {"type": "tool-approval-request", "toolCallId": "c", "approvalId": MARKER},
    ]
    ask(page, script)
    page.wait_for("onFinish", 2)
    visitor.assert_no_marker()


@pytest.mark.parametrize("frontend", ["tanstack"])
def test_hides_private_fields_of_tanstack_chat(page: Page, visitor: Visitor) -> None:
    result = tool_result(json.dumps({"error": MARKER}))
    failed_call = [*tool_call("pay"), {**result, "state": "output-error"}]
    subagent = {"type": "SUBAGENT_STARTED", "subagentRunId": "child", "name": "helper"}
    scripts = [
        run(*failed_call),
        run(*tool_call("pay"), {**result, "metadata": {"tanstack": {"state": "output-error"}}}),
        run(*tool_call("pay"), {**result, "metadata": {"tanstack": {"toolResultOutcome": "denied"}}}),
        run(subagent, *({**event, "subagentRunId": "child", "toolCallId": "nested"} for event in failed_call)),
        run(*tool_call("pay"), interrupts=[{**interrupt("approval", "pay"), "message": MARKER}]),
    ]
    for count, script in enumerate(scripts, 1):
        ask(page, script)
        page.wait_for("onFinish", count)
        visitor.assert_no_marker()

    # Python stores the result of the application's `format_error` in these fields.
    events = [
        {"type": "CUSTOM", "name": "durable-streams.response-started", "value": "r"},
        {"type": "RUN_STARTED", "runId": "r"},
        *page.text_chunks(PUBLIC_TEXT),
        {**subagent, "subagentRunId": "failing"},
        {"type": "SUBAGENT_ERROR", "subagentRunId": "failing", "message": MARKER},
        {"type": "CUSTOM", "name": "durable-streams.response-ended", "value": "r", "error": MARKER},
        {"type": "RUN_ERROR", "runId": "r", "message": MARKER, "metadata": {"error": MARKER}},
    ]
    request_stream(page, "POST", "sessions/c", json=events)
    visitor.assert_no_marker()
