"""The hooks and their contexts."""

import pytest

from tests.contract.harness import Backend, Page, new_id

pytestmark = pytest.mark.integration


def test_hooks_receive_their_contexts(backend: Backend, frontend: str) -> None:
    page = Page(backend, frontend, {"tenant": new_id(), "user": "ann"})
    question = page.question("Hi")
    body = {"id": "a/b", "messages": [question], "script": page.answer("Hello"), "model": "small"}
    assert page.request("POST", page.send_path("a/b"), json=body, headers={"X-Custom": "value"}).is_success
    [finish] = page.wait_for("onFinish")
    stored_question, answer = page.call("messages", "a/b")
    identity = {"tenant": page.tenant, "user": "ann", "chatId": "a/b"}
    origin = {**identity, "body": body, "header": "value"}
    assert stored_question["parts"] == question["parts"]
    assert page.calls("beforeSend") == [{**origin, "newMessages": [stored_question]}]
    [generate] = page.calls("generate")
    assert generate.items() >= {**origin, "messages": [stored_question]}.items()
    result = {"message": answer} if frontend == "ai-sdk" else {"messages": [answer]}
    response_id = page.request("GET", "/a%2Fb").json()["responseId"]
    assert finish == {**identity, **result, "responseId": response_id, "status": "finished"}
    assert page.errors() == []


@pytest.mark.parametrize(("refusal", "status"), [(402, 402), (False, 500)])
def test_refusal_stores_and_stops_nothing(page: Page, refusal: object, status: int) -> None:
    assert page.send("new", [page.question("Hi")], refuse=refusal).status_code == status
    assert page.call("listChats") == []
    gate = new_id()
    first = page.question("Hi")
    page.start("c", [first], script=page.answer("Hello", gate=gate))
    assert page.send("c", [first, page.question("More")], refuse=refusal).status_code == status
    page.backend.open_gate(gate)
    assert [call["status"] for call in page.wait_for("onFinish")] == ["finished"]
    assert len(page.call("messages", "c")) == 2


def test_before_send_receives_only_new_versions(page: Page) -> None:
    first, second = page.question("First"), page.question("Second")
    edited = page.question("Edited", second["id"])
    for messages in ([first, second], [first, edited], [first, edited]):
        history = page.request("GET", "/c").json()
        proof = {"lastResponseId": history["responseId"], "removedIds": [old["id"] for old in history["messages"][2:]]}
        page.complete("c", messages, script=page.answer("Hello"), **proof)
    received = [[message["parts"] for message in call["newMessages"]] for call in page.calls("beforeSend")]
    assert received == [[first["parts"], second["parts"]], [edited["parts"]], []]


def test_stop_ends_answer_once(page: Page) -> None:
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=new_id()))
    for _ in range(2):
        assert page.stop("c").status_code == 204
    assert [call["status"] for call in page.wait_for("onFinish")] == ["stopped"]
    assert page.errors() == []


def test_exception_of_model_reaches_only_backend(page: Page) -> None:
    finish = page.complete("c", [page.question("Hi")], script=[{"throw": "secret"}])
    assert finish["status"] == "failed"
    assert page.errors() == ["secret"]
    history = page.request("GET", "/c")
    assert "secret" not in history.text
    assert history.json()["errorText" if page.frontend == "ai-sdk" else "error"] == "The answer was interrupted."


@pytest.mark.parametrize(
    "item",
    [
        "Hello",
        {"candidates": [{"content": {"parts": [{"text": "Hello"}]}}]},
        {"type": "AIMessageChunk", "content": "Hello"},
    ],
    ids=["text", "gemini", "langchain"],
)
def test_source_in_unknown_format_fails_answer(page: Page, item: object) -> None:
    finish = page.complete("c", [page.question("Hi")], script=[{"item": item}])
    assert finish["status"] == "failed"
    [error] = page.wait_for_errors()
    assert error.startswith("generate must return ")


def test_exception_of_on_finish_is_reported(page: Page) -> None:
    page.complete("failing-hook", [page.question("Hi")], script=page.answer("Hello"))
    assert page.wait_for_errors() == ["the hook failed"]
    assert len(page.call("messages", "failing-hook")) == 2
