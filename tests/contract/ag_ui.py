"""Scripts of AG-UI events, and the requests that only TanStack AI has."""

from typing import Any

import httpx

from tests.contract.harness import Json, Page, new_id

REPLACED = {"type": "CUSTOM", "name": "durable-streams.messages-replaced", "value": {}}


def run(*steps: Json, interrupts: list[Json] | None = None) -> list[Json]:
    """Return the script of one run."""
    ids = {"threadId": "t", "runId": new_id()}
    outcome = {"outcome": {"type": "interrupt", "interrupts": interrupts}} if interrupts else {}
    return [{"type": "RUN_STARTED", **ids}, *steps, {"type": "RUN_FINISHED", **ids, **outcome}]


def tool_call(name: str) -> list[Json]:
    """Return the events of a tool call whose ID is ``call``."""
    return [
        {"type": "TOOL_CALL_START", "toolCallId": "call", "toolCallName": name, "parentMessageId": new_id()},
        {"type": "TOOL_CALL_ARGS", "toolCallId": "call", "delta": "{}"},
        {"type": "TOOL_CALL_END", "toolCallId": "call"},
    ]


def tool_result(content: str) -> Json:
    return {"type": "TOOL_CALL_RESULT", "toolCallId": "call", "messageId": new_id(), "content": content}


def interrupt(kind: str, tool_name: str) -> Json:
    """Return an interrupt for the call ``call``, as ``chat()`` raises it."""
    return {"id": "ask", "toolCallId": "call", "metadata": {"kind": kind, "toolName": tool_name}}


def resolve(payload: Any) -> list[Json]:
    """Return the field ``resume`` that answers the interrupt."""
    return [{"interruptId": "ask", "status": "resolved", "payload": payload}]


def load(page: Page, path: str = "/c") -> Json:
    response = page.request("GET", path)
    assert response.status_code == 200, response.text
    history: Json = response.json()
    return history


def poll(page: Page, offset: str, path: str = "/c") -> httpx.Response:
    return page.request("GET", f"{path}/events", params={"offset": offset})


def read_events(page: Page, offset: str = "-1") -> list[Json]:
    response = poll(page, offset)
    assert response.status_code == 200, response.text
    events: list[Json] = response.json()
    return events
