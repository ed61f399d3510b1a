"""The numbers and object keys that a page can add to a chat."""

import json
import sys

import pytest

from tests.contract.harness import Backend, Page, assert_error

pytestmark = pytest.mark.integration

HUGE_NUMBER_TEXT = "a new number must be within the range of a 64-bit float; send a larger one as a string"
KEY_COUNT_TEXT = "The chat would exceed 100000 different object keys. Send large data as arrays."


def test_new_huge_number_gets_400(page: Page) -> None:
    body = json.dumps({"id": "c", "messages": [{**page.question("Hi"), "metadata": {"numbers": [None]}}]})
    headers = {"Content-Type": "application/json"}
    for number in ("1e999", "-1e999", str(2**1024 - 2**970), "7" * 4300, "-" + "7" * 4301):
        response = page.request("POST", page.send_path("c"), content=body.replace("null", number), headers=headers)
        assert_error(response, 400, HUGE_NUMBER_TEXT)
    assert page.calls("beforeSend") == []


def test_accepts_every_number_of_a_browser(page: Page) -> None:
    numbers = [sys.float_info.max, -sys.float_info.max, 5e-324, 0.1, 10**20]
    question = {**page.question("7" * 5000), "metadata": {"numbers": numbers}}
    page.complete("c", [question], script=page.answer("Hello"))
    assert page.call("messages", "c")[0] == question


def test_accepts_huge_number_that_python_has_stored(page: Page, backends: dict[str, Backend]) -> None:
    stored = {**page.question("Hi"), "metadata": {"number": 7**1000}}
    Page(backends["python"], page.frontend, page.login).call("updateMessages", "c", [stored])
    assert_error(page.send("c", [stored, {**stored, "id": "copy"}]), 400, HUGE_NUMBER_TEXT)
    page.complete("c", [stored, page.question("Echo")], script=page.answer("Hello"))


def test_too_many_keys_in_text_of_tool_result_get_413(page: Page) -> None:
    content = json.dumps({f"k{index}": 0 for index in range(100_001)})
    answer = {"id": "a", "role": "assistant", "parts": [{"type": "tool-result", "content": content}]}
    assert_error(page.send("c", [page.question("Hi"), answer]), 413, KEY_COUNT_TEXT)
