"""Several members of a tenant in one chat. The modules of the frontends test continuations."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.contract.harness import Backend, Page, assert_error, new_id, parse_events

pytestmark = pytest.mark.integration

BUSY_TEXT = "Another member's answer is in progress. Wait for it to end, or stop it."
ACCESS_ENDED_TEXT = "The connection to another member's answer has ended. Reload the page to see the rest."


def is_own_response(page: Page) -> object:
    return page.request("GET", "/c").json()["isOwnResponse"]


def test_both_languages_know_user_of_response(page: Page, backends: dict[str, Backend]) -> None:
    assert is_own_response(page.as_member("bob")) is True
    page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    for backend in backends.values():
        ann = replace(page, backend=backend)
        assert is_own_response(ann) is True
        assert is_own_response(ann.as_member("bob")) is False


def test_update_keeps_user_of_answer(page: Page) -> None:
    page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    question, answer = page.call("messages", "c")
    page.call("updateMessages", "c", [question, {**answer, "metadata": {"vote": "up"}}])
    assert is_own_response(page) is True
    assert is_own_response(page.as_member("bob")) is False


def test_message_is_refused_only_during_answer_of_other_member(page: Page) -> None:
    bob = page.as_member("bob")
    gate = new_id()
    question = page.question("Hi")
    page.start("c", [question], script=page.answer("Hello", gate=gate))
    for messages in ([question, page.question("More")], [page.question("Edited", question["id"])], [question]):
        assert_error(bob.send("c", messages), 423, BUSY_TEXT)
    assert len(page.calls("beforeSend")) == 1

    page.backend.open_gate(gate)
    assert page.wait_for("onFinish")[0]["status"] == "finished"
    messages = [*page.call("messages", "c"), page.question("More")]
    assert bob.complete("c", messages, script=page.answer("Yes"))["user"] == "bob"


def test_commit_refuses_message_if_answer_starts_during_hook(page: Page) -> None:
    hook_gate = new_id()
    answer_gate = new_id()
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(page.as_member("bob").send, "c", [page.question("Late")], hold=hook_gate)
        page.wait_for("beforeSend")
        page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=answer_gate))
        page.backend.open_gate(hook_gate)
        assert_error(sending.result(), 423, BUSY_TEXT)
    page.backend.open_gate(answer_gate)
    assert page.wait_for("onFinish")[0]["status"] == "finished"


@pytest.mark.parametrize("frontend", ["ai-sdk"])
def test_removal_ends_only_streams_of_answer_of_other_member(page: Page) -> None:
    answer_gate = new_id()
    script = [*page.answer("Earlier", gate=answer_gate), *page.answer("Later")]
    page.start("c", [page.question("Hi")], script=script)
    logout = new_id()
    move = new_id()

    def follow(user: str, gate: str):
        return page.as_member(user).request("GET", "/c/stream", stream=True, headers={"X-Logout": gate})

    kept = [follow("ann", logout), follow("cem", new_id())]
    ended = [follow("bob", logout), follow("dan", move)]
    page.backend.open_gate(logout)
    (page.backend.folder / move).write_text(json.dumps({"tenant": new_id(), "user": "dan"}))
    for response in ended:
        response.read()
        assert parse_events(response)[-1] == {"type": "error", "errorText": ACCESS_ENDED_TEXT}
    page.backend.open_gate(answer_gate)
    for response in kept:
        response.read()
        assert "Later" in response.text
        assert parse_events(response)[-1]["type"] == "finish"
    assert page.errors() == []


@pytest.mark.parametrize("cause", ["own message", "stop by member", "update"])
def test_answer_can_be_stopped(page: Page, cause: str) -> None:
    question = page.question("Hi")
    page.start("c", [question], script=page.answer("Hello", gate=new_id()))
    if cause == "own message":
        page.start("c", [question, page.question("More")], script=page.answer("Yes", gate=new_id()))
    elif cause == "stop by member":
        page.as_member("bob").stop("c")
    else:
        page.call("updateMessages", "c", [page.question("Moderated")])
    assert page.wait_for("onFinish")[0]["status"] == "stopped"
    assert page.as_member("bob").request("DELETE", "/c").status_code == 204
