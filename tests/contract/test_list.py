"""The list of a tenant's chats, and its long poll."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from tests.contract.harness import Backend, Page, new_id
from tests.support.server_process import wait_until

pytestmark = pytest.mark.integration


def follow_list(page: Page, expected: list[tuple[str, str, bool]]) -> dict[str, Any]:
    """Poll until the list has these IDs, titles and values of ``isGenerating``. No poll may time out."""
    version = ""
    while True:
        response = page.request("GET", params={"after": version})
        assert response.status_code == 200
        assert response.headers["Cache-Control"] == "no-store"
        body: dict[str, Any] = response.json()
        assert body["version"] != version
        version = body["version"]
        if [(chat["id"], chat["title"], chat["isGenerating"]) for chat in body["chats"]] == expected:
            return body


@contextmanager
def assert_wakes_poll(page: Page) -> Iterator[None]:
    """Check that the block ends a poll that is already waiting. A later poll would find the change without a watch."""
    version = page.request("GET").json()["version"]
    sent = threading.Event()

    def trace(event: str, _info: object) -> None:
        if event == "http11.send_request_body.complete":
            sent.set()

    with ThreadPoolExecutor() as pool:
        poll = pool.submit(page.request, "GET", params={"after": version}, extensions={"trace": trace})
        wait_until(sent.is_set, "the poll was not sent")
        # A tenant's listings run one at a time, so the poll's first one does not outlast this one.
        page.request("GET").raise_for_status()
        yield
        assert poll.result().status_code == 200


def test_poll_reports_start_end_and_deletion(page: Page) -> None:
    gate = new_id()
    with assert_wakes_poll(page):
        page.start("a/b", [page.question("Hi")], script=page.answer("Hello", gate=gate))
    follow_list(page, [("a/b", "Hi", True)])
    with assert_wakes_poll(page):
        page.backend.open_gate(gate)
    follow_list(page, [("a/b", "Hi", False)])
    with assert_wakes_poll(page):
        assert page.request("DELETE", "/a%2Fb").status_code == 204
    follow_list(page, [])


def test_token_does_not_change_version(page: Page) -> None:
    token_gate = new_id()
    end_gate = new_id()
    script = page.answer("first", gate=end_gate)
    end_index = script.index({"wait": end_gate})
    script[end_index:end_index] = [{"wait": token_gate}, *page.text_chunks("second")]
    page.start("c", [page.question("Hi")], script=script)
    before = follow_list(page, [("c", "Hi", True)])
    page.backend.open_gate(token_gate)
    wait_until(lambda: "second" in str(page.call("messages", "c")), "the token was not stored")
    assert page.request("GET").json() == before
    page.backend.open_gate(end_gate)
    page.wait_for("onFinish")


def test_lists_chats_with_messages_by_last_change(page: Page) -> None:
    assert page.request("GET", "/empty").status_code == 200
    for chat_id, text in [("a", "First"), ("b", "😀" * 101), ("a", "Edited")]:
        page.call("updateMessages", chat_id, [page.question(text)])
    body = follow_list(page, [("a", "Edited", False), ("b", "😀" * 100, False)])
    assert list(body["chats"][0]) == ["id", "title", "isGenerating", "updatedAtMs"]


def test_lists_chats_with_unusual_ids(page: Page) -> None:
    chat_ids = ["a", ":ä %41?#", "a/b", "..", "-", "\t", "hex~61"]
    for chat_id in chat_ids:
        page.call("updateMessages", chat_id, [page.question(f"About {chat_id}")])
    replace(page, login=f"{page.tenant}/chats").call("updateMessages", "c", [page.question("secret")])
    titles = {chat["id"]: chat["title"] for chat in page.call("listChats")}
    assert titles == {chat_id: f"About {chat_id}" for chat_id in chat_ids}


def test_languages_agree_on_version(backends: dict[str, Backend], frontend: str) -> None:
    """Otherwise, a page whose polls alternate between the languages would never wait."""
    page = Page(backends["python"], frontend)
    page.call("updateMessages", "é/1", [page.question('"é"\n\u2028\x7f😀')])
    assert replace(page, backend=backends["typescript"]).request("GET").json() == page.request("GET").json()
