"""The subscriptions view: backlog, workers and last error."""

import re
from typing import TYPE_CHECKING, Any
from urllib.parse import quote
from uuid import uuid4

import pytest

from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.nightly(part="console")

SUBSCRIPTIONS = "/v1/stream/__ds/subscriptions"


def subscribe(deployment: Deployment, name: str, prefix: str, **fields: Any) -> str:
    """Create a pull-wake subscription to ``PREFIXjobs/**``, and return its route."""
    deployment.http.put(f"/v1/stream/{prefix}wakes", headers={"content-type": "application/json"}).raise_for_status()
    route = f"{SUBSCRIPTIONS}/{quote(name, safe='')}"
    spec = {
        "type": "pull-wake",
        "pattern": f"{prefix}jobs/**",
        "wake_stream": f"{prefix}wakes",
        "lease_ttl_ms": 600_000,
    }
    deployment.http.put(route, json={**spec, **fields}).raise_for_status()
    return route


def add_work(deployment: Deployment, path: str, size: int) -> None:
    headers = {"content-type": "text/plain"}
    deployment.http.put(f"/v1/stream/{quote(path)}", headers=headers, content="x" * size).raise_for_status()


def take_streams(deployment: Deployment, route: str, worker: str, count: int) -> list[str]:
    """Start a claim, and return the sorted paths of its streams."""
    body = {"worker": worker, "claim_id": uuid4().hex, "sequence": 1, "take": count}
    response = deployment.http.post(f"{route}/exchange", json=body).raise_for_status()
    return sorted(grant["path"] for grant in response.json()["grants"])


def row(parent: Page | Locator, text: str) -> Locator:
    return parent.get_by_role("row").filter(has_text=text)


def table(page: Page, name: str) -> Locator:
    return page.get_by_role("table", name=name)


def test_follows_backlog_and_lease_without_moving_focus(console: Console, deployment: Deployment, prefix: str) -> None:
    name = f"{prefix}workers"
    route = subscribe(deployment, name, prefix)
    page = console.open(deployment, "#/subscriptions")
    expect(row(page, name)).to_contain_text("Caught up")
    link = page.get_by_role("link", name=name)
    link.focus()

    add_work(deployment, f"{prefix}jobs/a", 100)
    add_work(deployment, f"{prefix}jobs/b", 200)
    expect(row(page, name)).to_contain_text("300 B in 2 streams")
    deployment.http.post(f"{route}/claim", json={"worker": "worker-7"}).raise_for_status()
    expect(row(page, name)).to_contain_text("worker-7")
    expect(row(page, name)).to_contain_text("Leased")
    expect(link).to_be_focused()
    console.check_accessibility()

    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    page.reload()
    expect(row(table(page, "Streams"), f"{prefix}jobs/b")).to_contain_text("200 B")
    expect(page.get_by_text("worker-7")).to_be_visible()
    console.check_accessibility()


def test_follows_sharing_workers_and_longest_wait(console: Console, deployment: Deployment, prefix: str) -> None:
    name = f"{prefix}workers"
    route = subscribe(deployment, name, prefix)
    for number in range(8):
        add_work(deployment, f"{prefix}jobs/{number}", 1)

    page = console.open(deployment, f"#/subscriptions/{quote(name, safe='')}")
    longest_wait = page.locator(".stat").filter(has_text="Longest wait").locator(".stat-value")
    expect(page.get_by_text("No, one worker at a time")).to_be_visible()
    expect(page.get_by_text("No worker holds a stream.")).to_be_visible()
    expect(longest_wait).to_contain_text(re.compile(r"\d s"))

    deployment.http.post(f"{route}/share").raise_for_status()
    many = take_streams(deployment, route, "worker-a", 7)
    one = take_streams(deployment, route, "worker-b", 1)
    expect(page.get_by_text("Yes, workers hold different streams")).to_be_visible()
    expect(row(page, "worker-a").get_by_role("link")).to_have_text(many[:5])
    expect(row(page, "worker-a")).to_contain_text("and 2 more")
    expect(row(page, "worker-b").get_by_role("link")).to_have_text(one)
    expect(longest_wait).to_have_text("0 ms")
    console.check_accessibility()
    console.screenshot("subscription-shared")


def test_shows_last_error(console: Console, deployment: Deployment, prefix: str) -> None:
    name = f"{prefix}workers"
    subscribe(deployment, name, prefix, description="Resizes uploaded images")
    deployment.http.delete(f"/v1/stream/{prefix}wakes").raise_for_status()
    add_work(deployment, f"{prefix}jobs/a", 4000)

    page = console.open(deployment, "#/subscriptions")
    expect(row(page, name)).to_contain_text("Failing")
    expect(row(page, name)).to_contain_text("wake stream does not exist")
    console.screenshot("subscriptions")

    page.get_by_role("link", name=name).click()
    expect(page.get_by_role("alert")).to_contain_text("wake stream does not exist")
    console.check_accessibility()
    console.screenshot("subscription")


def test_shows_failing_message_and_dead_letters(console: Console, deployment: Deployment, prefix: str) -> None:
    name = f"{prefix}workers"
    path = f"{prefix}jobs/a"
    route = subscribe(deployment, name, prefix)
    add_work(deployment, path, 100)
    add_work(deployment, f"{path}.dead-letters/{name}", 1)
    grant = deployment.http.post(f"{route}/claim", json={"worker": "worker-7"}).json()
    checkpoint = {"checksum": 1, "failures": 3, "error": "KeyError: 'total'", "dead_letters": 2}
    body = {**grant, "acks": [{"stream": path, "offset": "-1", "checkpoint": checkpoint}]}
    headers = {"authorization": f"Bearer {grant['token']}"}
    deployment.http.post(f"{route}/ack", json=body, headers=headers).raise_for_status()

    page = console.open(deployment, "#/subscriptions")
    expect(row(page, name)).to_contain_text("Failing")
    page.get_by_role("link", name=name).click()
    expect(page.get_by_role("alert")).to_contain_text("KeyError: 'total'")
    expect(row(table(page, "Streams"), path)).to_contain_text("Failed attempts: 3")
    console.check_accessibility()
    console.screenshot("subscription-failures")
    page.get_by_role("link", name="2", exact=True).click()
    expect(page.get_by_text("a.dead-letters").first).to_be_visible()


def test_filter_is_part_of_the_address(console: Console, open_deployment: Deployment, prefix: str) -> None:
    for name in ("billing", "search"):
        subscribe(open_deployment, prefix + name, prefix)
    page = console.open(open_deployment, "#/subscriptions")
    page.keyboard.press("/")
    page.keyboard.type(f"{prefix}bill")
    expect(page.locator("tbody tr")).to_contain_text([f"{prefix}billing"])
    page.reload()
    expect(page.locator("tbody tr")).to_have_count(1)
    page.get_by_label("Filter subscriptions").fill("nothing has this name")
    expect(page.get_by_text("No matching subscriptions")).to_be_visible()


def test_shows_markup_as_text(console: Console, deployment: Deployment, prefix: str) -> None:
    name = prefix + HOSTILE
    path = f"{prefix}jobs/{HOSTILE}"
    route = subscribe(deployment, name, prefix, description=HOSTILE)
    add_work(deployment, path, 1)
    take_streams(deployment, route, HOSTILE, 1)

    page = console.open(deployment, "#/subscriptions")
    expect(row(page, name).get_by_role("cell", name=HOSTILE, exact=True)).to_be_visible()
    page.get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    for label in ("Workers", "Streams"):
        expect(table(page, label).get_by_role("link", name=path)).to_be_visible()
    expect(page.get_by_text(HOSTILE, exact=True)).to_have_count(2)


def test_shows_only_what_the_token_allows(console: Console, secured_deployment: Deployment, prefix: str) -> None:
    for team in ("ours", "theirs"):
        subscribe(secured_deployment, prefix + team, f"{prefix}{team}/")

    page = console.open(secured_deployment, "#/subscriptions", token=secured_deployment.token(all=f"{prefix}ours/"))
    expect(page.locator("tbody .row-link")).to_have_text([f"{prefix}ours"])

    page = console.open(secured_deployment, "#/subscriptions", token=secured_deployment.token(read="*"))
    expect(page.get_by_role("alert")).to_contain_text("Permission denied")


def test_explains_empty_list_and_unknown_subscription(console: Console, empty_deployment: Deployment) -> None:
    page = console.open(empty_deployment, "#/subscriptions")
    expect(page.get_by_text("No subscriptions yet")).to_be_visible()
    console.check_accessibility()
    console.screenshot("subscriptions-empty")

    page = console.open(empty_deployment, "#/subscriptions/unknown")
    expect(page.get_by_role("alert")).to_contain_text("Not found")


def test_names_a_lagging_stream_beyond_the_cut(console: Console, deployment: Deployment, prefix: str) -> None:
    name = f"{prefix}workers"
    route = subscribe(deployment, name, prefix)
    for batch in range(10):
        paths = [f"{prefix}jobs/{batch}-{number}" for number in range(1000)]
        deployment.http.post(f"{route}/streams", json={"streams": paths}).raise_for_status()
    add_work(deployment, f"{prefix}jobs/last", 777)

    page = console.open(deployment, f"#/subscriptions/{quote(name, safe='')}")
    expect(row(page, f"{prefix}jobs/last")).to_contain_text("777 B")
    expect(page.get_by_text("Showing 200 of at least 10,000.")).to_be_visible()
    page.close()
    deployment.http.delete(route).raise_for_status()
