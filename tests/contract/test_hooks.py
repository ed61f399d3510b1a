"""The hooks and their contexts."""

import pytest

from tests.contract.harness import Page

pytestmark = pytest.mark.integration


def test_stores_turn(page: Page) -> None:
    finish = page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    assert finish["status"] == "finished"
    assert [message["role"] for message in page.call("messages", "c")] == ["user", "assistant"]
    assert page.errors() == []
