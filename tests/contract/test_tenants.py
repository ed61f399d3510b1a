"""The login: a tenant owns chats, and a user is limited."""

from dataclasses import replace
from typing import Any

import pytest

from tests.contract.harness import Backend, Page, assert_error, new_id

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("login", [None, "", {"tenant": "acme"}, {"tenant": "acme", "user": ""}], ids=str)
def test_every_route_requires_user(page: Page, login: Any) -> None:
    page = replace(page, login=login)
    routes = [("GET", ""), ("GET", "/c"), ("DELETE", "/c"), ("POST", page.send_path("c"))]
    if page.frontend == "ai-sdk":
        routes += [("GET", "/c/stream"), ("GET", "/c/changes"), ("POST", "/c/stop")]
    else:
        routes += [("GET", "/c/events"), ("POST", "/c/stop/r")]
    for method, path in routes:
        assert_error(page.request(method, path), 401, "You are not signed in.")


@pytest.mark.parametrize("fields", [{}, {"tenant": ""}, {"tenant": None}, {"tenant": 7}], ids=str)
def test_invalid_tenant_never_falls_back_to_user(page: Page, fields: dict[str, Any]) -> None:
    invalid = replace(page, login={"user": page.tenant, **fields})
    response = invalid.send("c", [page.question("Hi")])
    assert response.status_code == 500
    assert response.text.startswith("the user and the tenant must be non-empty strings, got ")
    assert page.call("listChats") == []


@pytest.mark.parametrize("tenant", ["", None])
def test_methods_require_tenant(page: Page, tenant: str | None) -> None:
    calls: list[list[Any]] = [["listChats"], ["messages", "c"], ["deleteChat", "c"], ["updateMessages", "c", []]]
    for call in calls:
        with pytest.raises(RuntimeError, match="tenant"):
            replace(page, login=tenant).call(*call)


def test_tenants_cannot_reach_each_others_chats(page: Page) -> None:
    page.complete("c", [page.question("secret")], script=page.answer("Hello"))
    other = replace(page, login={"tenant": new_id(), "user": page.tenant})
    assert other.request("GET").json()["chats"] == []
    for path in ("/c", f"/..%2F..%2F{page.tenant}%2Fchats%2Fc", f"/..%2F..%2F{page.tenant}%2Fsessions%2Fc"):
        assert other.request("GET", path).json()["messages"] == []
        assert other.request("DELETE", path).status_code == 204
    assert len(page.call("messages", "c")) == 2


def test_user_without_tenant_is_own_tenant(page: Page) -> None:
    finish = replace(page, login=page.tenant).complete("c", [page.question("Hi")], script=page.answer("Hello"))
    assert finish["user"] == page.tenant
    assert len(page.call("messages", "c")) == 2


def test_users_of_tenant_share_chats(page: Page) -> None:
    page.complete("c", [page.question("Hi")], script=page.answer("Hello"))
    colleague = page.as_member("bob")
    assert [chat["id"] for chat in colleague.request("GET").json()["chats"]] == ["c"]
    history = colleague.request("GET", "/c").json()
    messages = [*history["messages"], page.question("More")]
    finish = colleague.complete("c", messages, script=page.answer("Yes"), lastResponseId=history["responseId"])
    assert finish["user"] == "bob"
    assert len(page.call("messages", "c")) == 4
    assert colleague.request("DELETE", "/c").status_code == 204
    assert page.call("messages", "c") == []


def test_limits_apply_to_each_pair_of_tenant_and_user(backend: Backend, frontend: str) -> None:
    ann = Page(backend, frontend, {"tenant": new_id(), "user": "ann"})
    gate = new_id()
    for number in range(32):
        ann.send(str(number), [ann.question("Hi")], script=ann.answer("Hello", gate=gate), stream=True).close()
    text = "You have 32 answers in progress. Stop one, or wait for it to end."
    assert_error(ann.send("c", [ann.question("Hi")]), 429, text, retry_after="1")
    for login in ({"tenant": ann.tenant, "user": "bob"}, {"tenant": new_id(), "user": "ann"}):
        other = replace(ann, login=login)
        assert other.complete("c", [other.question("Hi")], script=other.answer("Hello"))["status"] == "finished"
    backend.open_gate(gate)
    ann.wait_for("onFinish", 33)
