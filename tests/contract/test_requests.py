"""The statuses, texts and headers with which the backends reject requests."""

import json
from typing import Any

import pytest

from tests.contract.harness import Page, assert_error

pytestmark = pytest.mark.integration

ROUTES = {
    "ai-sdk": "POST /, GET /:id, GET /:id/stream, POST /:id/stop, GET /:id/changes",
    "tanstack": "GET /:id, POST /:id, GET /:id/events, POST /:id/stop/:responseId",
}
INVALID_MESSAGES = '"messages" must be a non-empty array of UI messages, each with "id", "role" and "parts"'
INVALID_CHAT_ID = "the chat ID must be a string of 1 to 256 bytes"
TOO_DEEP = "the request must not be nested more than 100 levels deep"
JSON_HEADERS = {"Content-Type": "application/json"}


def empty_question(message_id: str) -> dict[str, Any]:
    return {"id": message_id, "role": "user", "parts": []}


@pytest.mark.parametrize(("method", "path"), [("GET", "/c/unknown"), ("DELETE", "/")])
def test_unknown_route_gets_404(page: Page, method: str, path: str) -> None:
    text = f"the chat handler has no route {method} {path}; it serves GET /, DELETE /:id, {ROUTES[page.frontend]}"
    response = page.request(method, path)
    sharing_routes = "".join(response.text.partition(", POST /:id/share")[1:])  # Only TypeScript has them.
    assert_error(response, 404, text + sharing_routes)


@pytest.mark.parametrize(
    ("path", "text"),
    [("/%ff", 'the path segment "%ff" is not percent-encoded UTF-8'), ("/" + "é" * 129, INVALID_CHAT_ID)],
    ids=["not UTF-8", "too long"],
)
def test_invalid_chat_id_gets_400(page: Page, path: str, text: str) -> None:
    assert_error(page.request("GET", path), 400, text)


@pytest.mark.parametrize("content_type", ["", "text/plain", "text/plain; application/json", "application/jsonp"])
def test_other_content_type_gets_415(page: Page, content_type: str) -> None:
    body = json.dumps({"id": "c", "messages": [page.question("Hi")]})
    response = page.request("POST", page.send_path("c"), content=body, headers={"Content-Type": content_type})
    assert_error(response, 415, "the request must have the header Content-Type: application/json")


def test_accepts_charset_and_byte_order_mark(page: Page) -> None:
    body = json.dumps({"id": "c", "messages": [page.question("Hi")]}).encode("utf-8-sig")
    headers = {"Content-Type": "Application/JSON; charset=utf-8"}
    assert page.request("POST", page.send_path("c"), content=body, headers=headers).is_success


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        pytest.param("", 400, "the request is not valid JSON: ", id="empty"),
        pytest.param("{", 400, "the request is not valid JSON: ", id="truncated"),
        pytest.param("[]", 400, "the request must be a JSON object", id="array"),
        pytest.param('{"a":' + "[" * 100 + "]" * 100 + "}", 400, TOO_DEEP, id="deep"),
        pytest.param('{"a":' + "[" * 5000 + "]" * 5000 + "}", 400, TOO_DEEP, id="very deep"),
        pytest.param("[" + "0," * 1_000_000 + "0]", 413, "The request exceeds 1000000 JSON values.", id="values"),
    ],
)
def test_rejects_invalid_body(page: Page, body: str, status: int, text: str) -> None:
    response = page.request("POST", page.send_path("c"), content=body, headers=JSON_HEADERS)
    # The parser's own message follows the colon.
    assert_error(response, status, response.text if text.endswith(": ") else text)
    assert response.text.startswith(text)


@pytest.mark.parametrize(
    ("fields", "status", "text"),
    [
        ({"messages": []}, 400, INVALID_MESSAGES),
        ({"messages": None}, 400, INVALID_MESSAGES),
        ({"messages": [{"id": 1, "role": "user", "parts": []}]}, 400, INVALID_MESSAGES),
        ({"messages": [{"id": "q", "role": "user", "parts": [{"type": "tool-call"}]}]}, 400, INVALID_MESSAGES),
        ({"messages": [empty_question("q")] * 2}, 400, "each message must have a different ID"),
        ({"previousMessageId": 1}, 400, '"previousMessageId" must be a string'),
        ({"removedIds": "q"}, 400, '"removedIds" must be an array of message IDs'),
        ({"messages": list(map(str, range(10_001)))}, 413, "The chat would exceed 10000 messages. Start a new chat."),
    ],
)
def test_rejects_invalid_fields(page: Page, fields: dict[str, Any], status: int, text: str) -> None:
    body = {"id": "c", "messages": [page.question("Hi")], **fields}
    assert_error(page.request("POST", page.send_path("c"), json=body), status, text)
    assert page.calls("beforeSend") == []
    assert page.call("listChats") == []


def test_oversized_message_gets_413(page: Page) -> None:
    assert_error(page.send("c", [page.question("x" * 2**20)]), 413, "The message or the chat is too large.")
    assert page.calls("generate") == []
    assert page.complete("c", [page.question("Hi")], script=page.answer("Hello"))["status"] == "finished"


def test_outdated_request_gets_409(page: Page) -> None:
    page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    stored = page.call("messages", "c")
    response = page.send("c", [page.question("Other")], lastResponseId="", removedIds=[stored[0]["id"]])
    assert response.status_code == 409
    assert page.call("messages", "c") == stored
    assert len(page.calls("beforeSend")) == 1
