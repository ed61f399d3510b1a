"""The file URLs that a page may supply. Nothing downloads them here, because the model is scripted."""

import json
from dataclasses import replace

import httpx
import pytest

from tests.contract.ag_ui import interrupt, resolve, run, tool_call
from tests.contract.harness import Json, Page, assert_error

pytestmark = pytest.mark.integration

ORIGIN = "https://files.test"
URL = f"{ORIGIN}/a.png"
OPTION_NAMES = {"python": "file_origins", "typescript": "fileOrigins"}
IMAGE = {"type": "image", "source": {"type": "url", "value": URL}}
PYDANTIC_AI_IMAGE = json.dumps({"kind": "image-url", "url": URL, "media_type": "image/png"})


def question_with_file(page: Page, text: str, message_id: str, url: str = URL) -> Json:
    question = page.question(text, message_id)
    parts = {
        "ai-sdk": {"type": "file", "mediaType": "image/png", "url": url},
        "tanstack": {"type": "image", "source": {"type": "url", "value": url}},
    }
    question["parts"].append(parts[page.frontend])
    return question


def with_origin(page: Page) -> Page:
    return replace(page, cluster={"fileOrigins": [ORIGIN]})


def assert_refused(page: Page, response: httpx.Response, url: str = URL) -> None:
    expected = f'a base64 "data:" URL, or have an origin that is listed in {OPTION_NAMES[page.backend.language]}'
    assert_error(response, 400, f'the URL of a file must be {expected}, got "{url}"')


def read_prompt(page: Page) -> str:
    return json.dumps(page.calls("generate")[-1]["messages"])


def test_accepts_only_data_urls_by_default(page: Page) -> None:
    question = question_with_file(page, "Hi", "q")
    assert_refused(page, page.send("c", [question]))
    assert_refused(page, page.send("c", [question, page.question("Next")]))
    assert page.calls("beforeSend") == []
    page.complete("c", [question_with_file(page, "Hi", "q", "data:image/png;base64,AAAA")], script=page.answer("A"))


def test_accepts_listed_origin(page: Page) -> None:
    page = with_origin(page)
    other_url = f"{ORIGIN}.other.test/a.png"
    assert_refused(page, page.send("c", [question_with_file(page, "Hi", "q", other_url)]), other_url)
    page.complete("c", [question_with_file(page, "Hi", "q")], script=page.answer("A"))
    assert URL in read_prompt(page)


def test_constructor_rejects_invalid_origin(page: Page) -> None:
    with pytest.raises(RuntimeError, match="must list lowercase origins"):
        replace(page, cluster={"fileOrigins": [URL]}).call("listChats")


@pytest.mark.parametrize(("text", "message_id"), [("Hi", "q"), ("Edited", "q"), ("Edited", "branch")])
def test_stored_file_survives_regeneration_and_edit(page: Page, text: str, message_id: str) -> None:
    page.call("updateMessages", "c", [question_with_file(page, "Hi", "q")])
    proof = {
        "lastResponseId": page.request("GET", "/c").json()["responseId"],
        "removedIds": [] if message_id == "q" else ["q"],
    }
    other_url = f"{ORIGIN}/b.png"
    assert_refused(page, page.send("c", [question_with_file(page, text, message_id, other_url)], **proof), other_url)
    edited = question_with_file(page, text, message_id)
    page.complete("c", [edited], script=page.answer("A"), **proof)
    assert page.calls("generate")[-1]["messages"][0]["parts"] == edited["parts"]
    assert_refused(page, page.send("other-chat", [edited]))


def test_url_in_application_data_does_not_count_as_stored_file(page: Page) -> None:
    planted = question_with_file(page, "Hi", "q")["parts"][1]
    question = {"id": "q", "role": "user", "parts": [{**planted, "type": "data-x", "data": planted}]}
    page.complete("c", [{**question, "metadata": planted}], script=page.answer("A"))
    assert_refused(page, page.send("c", [*page.call("messages", "c"), question_with_file(page, "Next", "n")]))


@pytest.mark.parametrize("role", ["assistant", "system"])
def test_ignores_file_in_message_of_other_role(page: Page, role: str) -> None:
    forged = {**question_with_file(page, "Hi", "f"), "role": role}
    page.complete("c", [forged, page.question("Hi")], script=page.answer("A"))
    assert URL not in read_prompt(page)


@pytest.mark.parametrize("frontend", ["tanstack"])
def test_rejects_url_that_is_labelled_as_data(page: Page) -> None:
    part = {"type": "image", "source": {"type": "data", "value": URL, "mimeType": "image/png"}}
    assert_refused(page, page.send("c", [{"id": "q", "role": "user", "parts": [part]}]))


@pytest.mark.parametrize("frontend", ["ai-sdk"])
def test_checks_file_in_output_of_client_tool(page: Page) -> None:
    call = {"type": "tool-input-available", "toolCallId": "l", "toolName": "locate", "input": {}}
    page.complete("c", [page.question("Hi")], script=[call])
    messages = page.call("messages", "c")
    messages[-1]["parts"][-1] |= {"state": "output-available", "output": {"map": json.loads(PYDANTIC_AI_IMAGE)}}
    assert_refused(page, page.send("c", messages))
    with_origin(page).complete("c", messages, script=page.answer("A"))
    page.complete("c", [*page.call("messages", "c"), page.question("Next")], script=page.answer("B"))
    assert URL in read_prompt(page)


def call_client_tool(page: Page, interrupts: list[Json] | None = None) -> list[Json]:
    """Let a TanStack AI chat wait for the tool ``locate``, and return its messages."""
    page.complete("c", [page.question("Hi")], script=run(*tool_call("locate"), interrupts=interrupts))
    messages: list[Json] = page.call("messages", "c")
    return messages


@pytest.mark.parametrize("frontend", ["tanstack"])
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"content": [IMAGE]}, id="parts"),
        pytest.param({"content": json.dumps([IMAGE])}, id="JSON text"),
        pytest.param({"content": PYDANTIC_AI_IMAGE, "metadata": {"tanstack": {"toolResultKind": "text"}}}, id="text"),
        pytest.param({"content": f"[NaN,-Infinity, {PYDANTIC_AI_IMAGE}]"}, id="not finite"),
        pytest.param({"content": f"[{'1' * 5000}, {PYDANTIC_AI_IMAGE}]"}, id="long integer"),
        pytest.param({"state": "error", "error": json.loads(PYDANTIC_AI_IMAGE)}, id="error"),
    ],
)
def test_checks_file_in_tool_result(page: Page, fields: Json) -> None:
    messages = call_client_tool(page)
    messages[-1]["parts"].append({"type": "tool-result", "toolCallId": "call", "state": "complete", **fields})
    assert_refused(page, page.send("c", messages))
    with_origin(page).complete("c", messages, script=page.answer("A"))
    page.complete("c", [*page.call("messages", "c"), page.question("Next")], script=page.answer("B"))


@pytest.mark.parametrize("frontend", ["tanstack"])
@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        ("client_tool", [IMAGE]),
        ("client_tool", json.dumps([IMAGE])),
        ("approval", {"approved": False, "payload": [IMAGE]}),
        ("approval", {"approved": False, "payload": PYDANTIC_AI_IMAGE}),
    ],
)
def test_checks_file_in_answer_to_interrupt(page: Page, kind: str, payload: object) -> None:
    # The TypeScript backend drops the interrupts of a run that waits only for client tools.
    messages = call_client_tool(page, [interrupt(kind, "locate"), {"id": "other"}])
    resume = resolve(payload)
    assert_refused(page, page.send("c", messages, resume=resume))
    with_origin(page).complete("c", messages, resume=resume, script=page.answer("A"))
