"""Statuses whose source is gone, and dialogs whose request gets no response."""

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.streams import create_stream, list_link, stream_link
from tests.e2e.console.test_subscriptions import subscribe
from tests.e2e.console.test_viewer import Stream, Viewer

if TYPE_CHECKING:
    from playwright.sync_api import Route

pytestmark = pytest.mark.nightly(part="console")


@contextlib.contextmanager
def frozen(deployment: Deployment) -> Iterator[None]:
    """Suspend the node that serves the console. Its connections stay open."""
    process = deployment.servers["n1"].process
    assert process is not None
    os.kill(process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(process.pid, signal.SIGCONT)


def test_cluster_is_unknown_while_the_serving_node_is_down(console: Console, open_deployment: Deployment) -> None:
    page = console.open(open_deployment, "#/cluster")
    health = page.locator(".page-header .badge")
    expect(health).to_have_text("Healthy")
    with open_deployment.killed("n1"):
        expect(page.get_by_text("Not updated since")).to_be_visible()
        expect(page.locator(".badge")).to_have_text(["Unknown"] * 7)
        expect(page.get_by_text("3 of 3")).to_have_count(0)
        page.get_by_role("slider", name="Live readers").hover()  # This draws the chart again.
        page.mouse.move(0, 0)
        expect(page.locator(".chart-time-axis").filter(has_text=re.compile("now|ago"))).to_have_count(0)
        expect(page.locator(".chart-legend dd").filter(has_text=re.compile(r"\d"))).to_have_count(0)
        console.check_accessibility()
    expect(health).to_have_text("Healthy")
    expect(page.get_by_text("now", exact=True)).to_have_count(4)
    expect(page.get_by_text("Unknown")).to_have_count(0)
    expect(page.get_by_text("Serves this page")).to_be_visible()
    expect(page.get_by_text("Not updated since")).to_be_hidden()


@pytest.mark.parametrize(
    ("address", "text"),
    [("#/cluster", "Healthy"), ("#/subscriptions", "No subscriptions yet"), (stream_link("job"), "Tail offset")],
    ids=["cluster", "subscriptions", "stream"],
)
def test_page_opened_during_an_outage_recovers(
    console: Console, empty_deployment: Deployment, address: str, text: str
) -> None:
    create_stream(empty_deployment, "job")
    page = console.open(empty_deployment)
    with empty_deployment.killed("n1"):
        page.evaluate("address => location.hash = address", address)
        expect(page.get_by_text("No connection")).to_be_visible()
    expect(page.get_by_text(text)).to_be_visible()
    expect(page.get_by_text("No connection")).to_have_count(0)
    expect(page.get_by_role("heading", level=1)).to_have_count(1)


def test_console_loaded_during_an_outage_recovers(console: Console, open_deployment: Deployment) -> None:
    page = console.open(open_deployment, "#/cluster")
    page.route("**/v1/whoami", lambda route: route.fulfill(status=502))
    page.reload()
    expect(page.get_by_text("Temporarily unavailable")).to_be_visible()
    page.unroute("**/v1/whoami")
    expect(page.get_by_role("heading", level=1)).to_have_text("Cluster")


@pytest.mark.parametrize("address", [list_link("job"), stream_link("job")], ids=["list", "stream"])
def test_stream_state_is_unknown_while_the_node_hangs(
    console: Console, empty_deployment: Deployment, address: str
) -> None:
    create_stream(empty_deployment, "job")
    page = console.open(empty_deployment, address)
    state = page.locator(".page-header .badge, .streams-badges .badge")
    expect(state).to_have_text("Open")
    with frozen(empty_deployment):
        expect(page.get_by_text("Not updated since")).to_contain_text("The server does not respond.")
        expect(state).to_have_text("Unknown")
    expect(state).to_have_text("Open")


def test_viewer_is_not_live_while_the_node_hangs(console, empty_deployment):
    stream = Stream(empty_deployment.http, "job")
    viewer = Viewer(console.open(empty_deployment, stream.route))
    expect(viewer.status).to_have_text("Live")
    with frozen(empty_deployment):
        expect(viewer.page.get_by_text("Not updated since")).to_be_visible()
        assert viewer.status.text_content() == "Reconnecting"
    expect(viewer.status).to_have_text("Live")
    stream.append_json([1])
    expect(viewer.rows).to_have_text(["1"])


def test_node_without_majority_is_not_reported_as_silent(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}job")
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.status).to_have_text("Live")
    notice = viewer.page.get_by_text("Not updated since")
    with open_deployment.killed("n2"), open_deployment.killed("n3"):
        expect(notice).to_be_visible()
        assert "lack a majority" in notice.text_content()
        assert viewer.status.text_content() == "Reconnecting"
    expect(notice).to_be_hidden()
    expect(viewer.status).to_have_text("Live")


def test_subscription_status_does_not_outlive_its_source(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    name = f"{prefix}workers"
    route = subscribe(open_deployment, name, prefix)
    page = console.open(open_deployment, f"#/subscriptions?filter={prefix}")
    status = page.locator(".badge")
    page.context.set_offline(True)
    expect(status).to_have_text("Unknown")
    page.get_by_label("Filter subscriptions").fill(name)
    assert status.text_content() == "Unknown"
    page.context.set_offline(False)
    expect(status).to_have_text("Caught up")

    page.get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    open_deployment.http.delete(route).raise_for_status()
    expect(status).to_have_text("Deleted")
    subscribe(open_deployment, name, prefix)
    expect(status).to_have_text("Caught up")


@pytest.mark.parametrize("control", ["Cancel", "Escape"])
def test_dialog_closes_during_its_request_and_reports_the_outcome(
    console: Console, open_deployment: Deployment, prefix: str, control: str
) -> None:
    page = console.open(open_deployment, list_link(prefix))
    held: list[Route] = []
    page.route(f"**/{prefix}new", lambda route: held.append(route))  # noqa: PLW0108 - Playwright rejects a builtin.
    page.get_by_role("button", name="New stream").click()
    page.get_by_role("dialog").get_by_label("Path").fill(f"{prefix}new")
    with page.expect_request(f"**/{prefix}new"):
        page.keyboard.press("Enter")

    if control == "Cancel":
        page.get_by_role("button", name="Cancel").click()
    else:
        page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(page.get_by_text("may still take effect")).to_be_visible()

    held[0].continue_()
    expect(page.get_by_text('"Create" succeeded.')).to_be_visible()
    expect(page.get_by_role("heading", level=1)).to_have_text("Streams")


def test_cancel_stops_the_deletion_of_a_prefix(console: Console, open_deployment: Deployment, prefix: str) -> None:
    page = console.open(open_deployment, list_link(prefix))
    page.route("**/__ds/prefix?*", lambda _route: None)
    page.get_by_role("button", name="Delete prefix").click()
    page.get_by_role("dialog").get_by_role("textbox").fill(prefix)
    with page.expect_request(lambda request: request.method == "DELETE"):
        page.keyboard.press("Enter")
    with page.expect_event("requestfailed", lambda request: request.method == "DELETE"):
        page.get_by_role("button", name="Cancel").click()
    expect(page.get_by_text("may still take effect")).to_be_visible()
