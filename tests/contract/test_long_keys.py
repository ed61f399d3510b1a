"""The limit on the IDs and object keys that a page can add to a chat."""

import json
from typing import Any

import pytest

from tests.contract.ag_ui import resolve, run
from tests.contract.harness import Backend, Json, Page, assert_error

pytestmark = pytest.mark.integration

TOO_LONG = "a new ID or object key must not exceed 8192 bytes"
LONG = "k" * 8193
LONG_JSON = json.dumps([{'"': "\\", LONG: 1}], indent=1, separators=(",", " : "))


def question(**fields: Any) -> Json:
    return {"id": "q", "role": "user", "parts": [], **fields}


def with_answer_part(**part: Any) -> Json:
    return {"messages": [question(), {"id": "a", "role": "assistant", "parts": [part]}]}


NEW_KEYS: dict[str, Json] = {
    "message ID": {"messages": [question(id=LONG)]},
    "lone message": {"message": question(id=LONG)},
    "reference": {"messages": [LONG, question()]},
    "removedIds": {"removedIds": [LONG]},
    **{name: {name: LONG} for name in ("previousMessageId", "lastResponseId", "answerId", "runId", "threadId")},
    "part ID": {"messages": [question(parts=[{"type": "data-x", "id": LONG}])]},
    "call ID": with_answer_part(type="tool-locate", toolCallId=LONG),
    "approval ID": with_answer_part(type="tool-locate", approval={"id": LONG}),
    "interrupt ID": {"resume": [{"interruptId": LONG, "status": "resolved"}]},
    "key of the body": {LONG: 1},
    "key of metadata": {"messages": [question(metadata={"a": [{'"': "\\", LONG: 1}]})]},
    "key of an output": with_answer_part(type="tool-locate", output={LONG: 1}),
    "key in a result's text": with_answer_part(type="tool-result", content=LONG_JSON),
    "key in a result's invalid text": with_answer_part(type="tool-result", content=LONG_JSON[:-1]),
    "key in a payload's text": {"resume": resolve(LONG_JSON)},
    "key in a denial's text": {"resume": resolve({"approved": False, "payload": LONG_JSON})},
}


def test_new_long_key_gets_400(page: Page) -> None:
    for name, fields in NEW_KEYS.items():
        response = page.request("POST", page.send_path("c"), json={"id": "c", "messages": [question()], **fields})
        assert (response.status_code, response.text) == (400, TOO_LONG), name
    assert page.calls("beforeSend") == []
    assert page.call("listChats") == []


@pytest.mark.parametrize("is_escaped", [False, True])
def test_counts_decoded_bytes_of_utf8(page: Page, is_escaped: bool) -> None:
    def encode(chat_id: str, **fields: Any) -> Json:
        body = json.dumps({"id": chat_id, "messages": [question(**fields)]}, ensure_ascii=is_escaped)
        return {"path": page.send_path(chat_id), "content": body, "headers": {"Content-Type": "application/json"}}

    for chat_id, key in {"a": "k" * 8192, "b": "€" * 2730 + "é", "c": "😀" * 2048}.items():
        assert_error(page.request("POST", **encode(chat_id, id=key + "k")), 400, TOO_LONG)
        assert_error(page.request("POST", **encode(chat_id, metadata={key + "k": 1})), 400, TOO_LONG)
        assert page.request("POST", **encode(chat_id, id=key, metadata={key: 1})).is_success


def test_accepts_long_value_but_not_its_later_use_as_key(page: Page) -> None:
    first = {**page.question(LONG_JSON), "metadata": {"id": LONG, "next": ":"}}
    page.complete("c", [first], script=page.answer("Hello"))
    stored = page.call("messages", "c")
    assert stored[0] == first
    assert_error(page.send("c", [*stored, page.question("Hi", LONG)]), 400, TOO_LONG)


def test_accepts_long_keys_that_the_backend_has_stored(page: Page) -> None:
    stored = {**page.question("Hi", LONG), "metadata": {LONG + "1": 1, LONG + "2": 2}}
    page.call("updateMessages", "c", [stored])
    page.complete("c", [stored, page.question("Echo")], script=page.answer("Hello"))
    assert page.calls("generate")[0]["body"]["messages"][0] == stored
    messages = page.call("messages", "c")
    assert messages[0] == stored
    assert_error(page.send("c", [*messages, page.question("New", LONG + "3")]), 400, TOO_LONG)
    assert_error(page.send("other", [stored]), 400, TOO_LONG)

    version = page.request("GET", "/c").json()["responseId"]
    proof = {"lastResponseId": version, "after": version, "removedIds": [LONG]}
    page.complete("c", [*messages[1:], page.question("Remove")], script=page.answer("Hello"), **proof)
    assert page.call("removedMessages", "c") == [stored]


def test_accepts_result_of_call_with_long_keys(page: Page) -> None:
    # The script is part of a request, so it can have a long object key only in text.
    arguments = {LONG + "1": 1} if page.frontend == "tanstack" else {}
    script: list[Json] = [{"type": "tool-input-available", "toolCallId": LONG, "toolName": "locate", "input": {}}]
    if page.frontend == "tanstack":
        script = run(
            {"type": "TOOL_CALL_START", "toolCallId": LONG, "toolCallName": "locate", "parentMessageId": "a"},
            {"type": "TOOL_CALL_ARGS", "toolCallId": LONG, "delta": json.dumps(arguments)},
            {"type": "TOOL_CALL_END", "toolCallId": LONG},
        )
    page.complete("c", [page.question("Hi")], script=script)
    messages = page.call("messages", "c")
    parts = messages[-1]["parts"]
    if page.frontend == "tanstack":
        parts.append({"type": "tool-result", "toolCallId": LONG, "state": "complete", "content": json.dumps(arguments)})
    else:
        parts[0].update(state="output-available", output=arguments)
    page.complete("c", messages, script=page.answer("Hello"))
    assert page.call("messages", "c")[1]["parts"][0]["output"] == arguments


def test_accepts_answer_to_interrupt_with_long_id(backend: Backend) -> None:
    page = Page(backend, "tanstack")
    page.complete("c", [page.question("Hi")], script=run(*page.text_chunks("Sure?"), interrupts=[{"id": LONG}]))
    resume = [{"interruptId": LONG, "status": "resolved"}]
    page.complete("c", page.call("messages", "c"), resume=resume, script=page.answer("Hello"))


def test_distinguishes_removed_versions_with_long_texts(page: Page) -> None:
    padding = "x" * 20_000
    versions = [page.question(text, "q") for text in (f"a{padding}a", f"b{padding}a", f"a{padding}b")]
    for version in (*versions, versions[0]):
        page.call("updateMessages", "c", [version])
    assert page.call("removedMessages", "c") == versions[1:]
