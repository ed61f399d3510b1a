"""A regeneration that fails before any output. ``test_recovery.py`` has the cases with a worker."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.contract.harness import new_id
from tests.contract.streams import request_stream

pytestmark = pytest.mark.integration

THROW = {"throw": "overloaded"}
FAILURE_TEXT = "The answer was interrupted."
only_ai_sdk = pytest.mark.parametrize("frontend", ["ai-sdk"])
only_tanstack = pytest.mark.parametrize("frontend", ["tanstack"])


def read_messages(page):
    return page.call("messages", "c")


def read_texts(page):
    parts = [message["parts"] for message in read_messages(page)]
    return ["".join(part.get("text", part.get("content", "")) for part in message) for message in parts]


def store_turns(page):
    for number in (1, 2):
        question = page.question(f"Q{number}", f"q{number}")
        page.complete("c", [*read_messages(page), question], script=page.answer(f"A{number}"))
    return read_messages(page)


def describe_request(page, messages):
    """Return the fields with which a current page replaces the conversation."""
    history = page.request("GET", "/c").json()
    sent_ids = {message["id"] for message in messages}
    return {
        "trigger": "regenerate-message",
        "lastResponseId": history["responseId"],
        "removedIds": [message["id"] for message in read_messages(page) if message["id"] not in sent_ids],
        "runId": new_id(),
    }


def regenerate(page, messages, *script):
    return page.complete("c", messages, script=script, **describe_request(page, messages))


def start_regeneration(page, messages, *script):
    page.start("c", messages, script=script, **describe_request(page, messages))


@pytest.mark.parametrize("count", [3, 1], ids=["last answer", "earlier answer"])
def test_failure_restores_removed_messages(page, backends, count):
    stored = store_turns(page)
    assert regenerate(page, stored[:count], THROW)["status"] == "failed"
    assert read_messages(page) == stored
    for backend in backends.values():
        assert read_texts(replace(page, backend=backend)) == ["Q1", "A1", "Q2", "A2"]

    regenerate(page, stored[:count], *page.answer("New"))
    assert read_texts(page)[count:] == ["New"]


def test_progress_and_empty_text_are_no_output(page):
    stored = store_turns(page)
    if page.frontend == "ai-sdk":
        progress = {"type": "data-status", "id": "s", "data": "searching"}
    else:
        progress = {"type": "CUSTOM", "name": "status", "value": "searching"}
    regenerate(page, stored[:3], progress, page.text_chunks("")[0], THROW)
    assert read_messages(page) == stored


@pytest.mark.parametrize("output", ["text", "tool"])
def test_failure_after_output_restores_nothing(page, output):
    stored = store_turns(page)
    regenerate(page, stored[:1], *(page.text_chunks("Half") if output == "text" else page.tool_chunks("paid")), THROW)
    page.request("GET", "/c")
    assert "Q2" not in read_texts(page)


def test_stop_restores_nothing(page):
    stored = store_turns(page)
    start_regeneration(page, stored[:1], {"wait": new_id()})
    page.stop("c")
    page.wait_for("onFinish", 3)
    page.request("GET", "/c")
    assert read_texts(page) == ["Q1", ""]


def test_edit_stays(page):
    store_turns(page)
    edited = [page.question("Edited", "q1")]
    for _ in range(2):
        regenerate(page, edited, THROW)
        assert read_texts(page) == ["Edited", ""]


def test_removal_of_earlier_turn_stays(page):
    stored = store_turns(page)
    regenerate(page, stored[2:3], THROW)
    assert read_messages(page) == stored[2:]


def test_repeated_regeneration_restores_what_first_has_removed(page):
    stored = store_turns(page)
    start_regeneration(page, stored[:3], {"wait": new_id()})
    start_regeneration(page, stored[:1], THROW)
    page.wait_for("onFinish", 4)
    assert read_messages(page) == stored


def test_messages_that_backend_has_removed_stay_removed(page):
    stored = store_turns(page)
    start_regeneration(page, stored[:3], {"wait": new_id()})
    page.call("updateMessages", "c", stored[2:3])
    page.wait_for("onFinish", 3)
    regenerate(page, stored[2:3], THROW)
    assert read_texts(page) == ["Q2", ""]


def test_failure_of_next_question_restores_nothing(page):
    stored = store_turns(page)
    start_regeneration(page, stored[:1], {"wait": new_id()})
    page.start("c", [stored[0], page.question("Q3")], script=[THROW])
    page.wait_for("onFinish", 4)
    assert read_texts(page) == ["Q1", "", "Q3", ""]


def test_retry_of_failed_question_keeps_its_new_answer(page):
    question = [page.question("Q")]
    page.complete("c", question, script=[THROW])
    first = read_messages(page)
    regenerate(page, question, THROW)
    assert read_messages(page)[1]["id"] != first[1]["id"]


def test_page_that_still_shows_failed_answer_can_ask(page):
    stored = store_turns(page)
    context = regenerate(page, stored[:3], THROW)
    failed = context["message"] if page.frontend == "ai-sdk" else context["messages"][0]
    page.complete("c", [*stored[:3], failed, page.question("Q3")], script=page.answer("A3"))
    assert read_texts(page) == ["Q1", "A1", "Q2", "A2", "Q3", "A3"]


def store_end_of_lease(page):
    """Fail the newest response as the cluster does after a crash, without its writer."""
    response_id = page.request("GET", "/c").json()["responseId"]
    if page.frontend == "ai-sdk":
        status = {"type": "message-metadata", "messageMetadata": {"responseStatus": "failed"}}
        chunks = [status, {"type": "error", "errorText": FAILURE_TEXT}]
        request_stream(page, "POST", f"chats/c/-/{response_id}", json=chunks, headers={"Stream-Closed": "true"})
    else:
        end = {"type": "CUSTOM", "name": "durable-streams.response-ended", "value": response_id, "error": FAILURE_TEXT}
        request_stream(page, "POST", "sessions/c", json=[end])


def test_load_of_history_restores_after_crash(page):
    stored = store_turns(page)
    start_regeneration(page, stored[:1], {"wait": new_id()})
    store_end_of_lease(page)
    history = page.request("GET", "/c").json()
    assert [message["id"] for message in history["messages"]] == [message["id"] for message in stored]
    assert read_messages(page) == stored
    page.call("deleteChat", "c")  # This ends the writer.


@only_ai_sdk
def test_complete_answer_restores_after_last_attempt(page):
    stored = store_turns(page)
    regenerate(page, stored[:1], THROW)
    page.set_script([THROW])
    for _ in range(3):
        with pytest.raises(RuntimeError, match="the response failed"):
            page.call("completeAnswer", "c", "q1", user="ann")
        assert len(page.request("GET", "/c").json()["messages"]) == 2
    for _ in range(2):
        assert page.call("completeAnswer", "c", "q1", user="ann") == {"status": "exhausted"}
        assert read_messages(page) == stored


@only_ai_sdk
def test_page_cannot_continue_replaced_answer(page):
    stored = store_turns(page)
    failed = regenerate(page, stored[:3], THROW)["message"]
    assert page.send("c", [*stored[:3], failed], script=[]).status_code == 409
    assert read_messages(page) == stored


@only_ai_sdk
def test_complete_answer_repeats_undone_regeneration(page):
    stored = store_turns(page)
    regenerate(page, stored[:1], THROW)
    page.set_script(page.answer("New"))
    assert page.call("completeAnswer", "c", "q2", user="ann") == {"status": "finished", "message": stored[3]}
    assert page.call("completeAnswer", "c", "q1", user="bob") == {"status": "foreign"}
    assert page.call("completeAnswer", "c", "q1", user="ann")["status"] == "finished"
    assert read_texts(page) == ["Q1", "New"]


@only_ai_sdk
def test_restoration_wakes_idle_pages(page):
    stored = store_turns(page)
    gate = new_id()
    start_regeneration(page, stored[:3], {"wait": gate}, THROW)
    response_id = page.request("GET", "/c").json()["responseId"]
    with ThreadPoolExecutor() as pool:
        polling = pool.submit(page.request, "GET", f"/c/changes?after={response_id}")
        page.backend.open_gate(gate)
        assert polling.result().json()["responseId"] != response_id


@only_tanstack
def test_history_keeps_error(page, backends):
    stored = store_turns(page)
    regenerate(page, stored[:3], THROW)
    for backend in backends.values():
        history = replace(page, backend=backend).request("GET", "/c").json()
        assert (history["messages"][-1]["id"], history["error"]) == (stored[-1]["id"], FAILURE_TEXT)


@only_tanstack
def test_regeneration_by_official_transport_is_restored(page):
    stored = store_turns(page)
    page.complete("c", stored[:1], script=[THROW], data={})
    assert read_texts(page) == ["Q1", "A1", "Q2", "A2"]
