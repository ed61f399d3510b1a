"""The cluster view: members, charts, leadership transfer and failures."""

import re
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect
from tests.e2e.three_nodes import start_servers
from tests.support.server_process import wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.nightly(part="console")

STATUS = "/v1/admin/status"
TEXT = {"content-type": "text/plain"}


def member_row(page: Page, node: str) -> Locator:
    return page.get_by_role("row").filter(has=page.get_by_role("cell", name=node, exact=True))


def leader_row(page: Page) -> Locator:
    return page.get_by_role("row").filter(has=page.get_by_role("cell", name="Leader", exact=True))


def health(page: Page) -> Locator:
    return page.locator(".page-header").get_by_role("status")


def chart(page: Page, title: str) -> Locator:
    return page.get_by_role("slider", name=title)


def followers(deployment: Deployment) -> list[str]:
    return sorted(deployment.servers.keys() - {deployment.leader()})


def replace_status(page: Page, status: dict[str, Any]) -> None:
    page.route(f"**{STATUS}", lambda route: route.fulfill(json=status))


def test_shows_every_member_in_one_table(console: Console, deployment: Deployment) -> None:
    page = console.open(deployment, "#/cluster")
    expect(health(page)).to_have_text("Healthy")
    expect(leader_row(page)).to_contain_text(deployment.leader())
    for node in deployment.http.get(STATUS).json()["nodes"]:
        for text in ("Ready", node["address"], "0 entries", "free of", node["version"]):
            expect(member_row(page, node["node"])).to_contain_text(text)
    assert "shard" not in page.content().lower()
    console.check_accessibility()


def test_shows_bucket_and_its_problems(console: Console, empty_deployment: Deployment) -> None:
    page = console.open(empty_deployment, "#/cluster")
    expect(health(page)).to_have_text("Healthy")
    expect(page.get_by_role("heading", name="Bucket")).to_be_hidden()
    status = empty_deployment.http.get(STATUS).json()
    bucket = status["shards"][0]["bucket"] = {
        "url": "s3://history/streams",
        "prefix": "objects-5f0c2a9e41d7b863",
        "liveObjects": 1300,
        "liveBytes": 20 * 2**30,
        "inheritedObjects": 12,
        "uploadFailing": True,
        "lostObjects": 0,
    }
    replace_status(page, status)
    row = page.get_by_role("row").filter(has_text="s3://history/streams")
    for text in ("objects-5f0c2a9e41d7b863", "1,300", "20 GiB", "Uploads failing", "The old prefix is still needed"):
        expect(row).to_contain_text(text)
    expect(health(page)).to_have_text("Degraded")
    console.check_accessibility()
    console.screenshot("cluster-bucket")
    bucket["lostObjects"] = 1
    expect(row).to_contain_text("Objects lost")


def test_shows_leader_kill_and_recovery(console: Console, deployment: Deployment) -> None:
    old_leader = deployment.leader()
    page = console.open(deployment, "#/cluster", node=followers(deployment)[0])
    expect(leader_row(page)).to_contain_text(old_leader)

    with deployment.killed(old_leader):
        expect(member_row(page, old_leader)).to_contain_text("Unreachable")
        expect(health(page)).to_have_text("Degraded")
        expect(leader_row(page)).to_contain_text(deployment.leader())
        expect(page.get_by_text("2 of 3")).to_be_visible()
        expect(chart(page, "Append rate").locator(".chart-leader-change")).to_have_attribute("d", re.compile("M"))
        console.check_accessibility()
        console.screenshot("cluster-leader-killed")

    expect(member_row(page, old_leader)).to_contain_text("Follower")
    expect(health(page)).to_have_text("Healthy")


def test_shows_loss_of_quorum(console: Console, open_deployment: Deployment) -> None:
    page = console.open(open_deployment, "#/cluster")
    with open_deployment.killed("n2"):
        open_deployment.servers["n3"].kill()
        try:
            expect(health(page)).to_have_text("No leader")
            expect(page.get_by_text("1 of 3")).to_be_visible()
        finally:
            start_servers(open_deployment.servers["n3"])
    expect(health(page)).to_have_text("Healthy")


def test_transfers_leadership_only_after_confirmation(console: Console, deployment: Deployment) -> None:
    page = console.open(deployment, "#/cluster")
    leader = deployment.leader()
    transferee = followers(deployment)[-1]
    expect(leader_row(page)).to_contain_text(leader)
    transfer = page.get_by_role("button", name="Transfer leadership")

    transfer.press("Enter")
    expect(page.get_by_role("option")).to_have_text(followers(deployment))
    console.check_accessibility()
    console.screenshot("cluster-transfer")
    page.keyboard.press("Escape")
    expect(transfer).to_be_focused()
    assert deployment.leader() == leader

    transfer.press("Enter")
    page.get_by_label("New leader").select_option(transferee)
    page.get_by_role("button", name="Transfer", exact=True).press("Enter")
    expect(leader_row(page)).to_contain_text(transferee)
    expect(transfer).to_be_focused()
    assert deployment.leader() == transferee


def test_charts_show_appends_and_readers(console: Console, deployment: Deployment, prefix: str) -> None:
    url = f"/v1/stream/{prefix}traffic"
    deployment.http.put(url, headers=TEXT).raise_for_status()
    page = console.open(deployment, "#/cluster")

    def append_until_charted(title: str, reading: str) -> None:
        def is_charted() -> bool:
            deployment.http.post(url, headers=TEXT, content="x" * 100).raise_for_status()
            return re.search(reading, chart(page, title).get_attribute("aria-valuetext") or "") is not None

        wait_until(is_charted, f"the chart {title!r} does not show {reading!r}")

    with deployment.http.stream("GET", url, params={"offset": "now", "live": "sse"}):
        append_until_charted("Append rate", r"Appends [1-9]")
        append_until_charted("Append latency", r"p50 [\d.]+ m?s, p99 [\d.]+ m?s")
        append_until_charted("Throughput", r"Appended [1-9].*Read [1-9]")
        append_until_charted("Live readers", r"On nodes [1-9]")

    chart(page, "Append rate").press("Home")
    expect(chart(page, "Append rate")).to_have_attribute("aria-valuenow", "0")
    page.keyboard.press("ArrowRight")
    expect(chart(page, "Append rate")).to_have_attribute("aria-valuenow", "1")


def test_refresh_keeps_focus_and_selection(console: Console, open_deployment: Deployment, prefix: str) -> None:
    page = console.open(open_deployment, "#/cluster")
    transfer = page.get_by_role("button", name="Transfer leadership")
    transfer.focus()
    applied_index = member_row(page, "n1").get_by_role("cell").nth(4)
    before = applied_index.evaluate(
        """({ firstChild: text }) => {
            getSelection().setBaseAndExtent(text, 0, text, text.length);
            return text.data;
        }"""
    )

    open_deployment.http.put(f"/v1/stream/{prefix}new", headers=TEXT).raise_for_status()

    expect(applied_index).not_to_have_text(before)
    assert applied_index.evaluate("(cell) => getSelection().toString() === cell.textContent")
    expect(transfer).to_be_focused()


def test_shows_markup_from_members_as_text(console: Console, open_deployment: Deployment) -> None:
    status = open_deployment.http.get(STATUS).json()
    status["nodes"][0].update(version=HOSTILE, notReady=[HOSTILE])
    status["nodes"][1].update(reachable=False, error=HOSTILE, traffic=None)
    replace_status(console.page, status)
    page = console.open(open_deployment, "#/cluster")
    expect(page.get_by_role("cell").filter(has_text=HOSTILE)).to_have_count(3)


def test_shows_why_appends_are_rejected(console: Console, open_deployment: Deployment) -> None:
    status = open_deployment.http.get(STATUS).json()
    status["nodes"][0].update(appendRejection="the disk is full")
    replace_status(console.page, status)
    page = console.open(open_deployment, "#/cluster")
    expect(health(page)).to_have_text("Rejecting appends")
    expect(member_row(page, status["nodes"][0]["node"])).to_contain_text("the disk is full")


def test_single_node_offers_no_transfer(console: Console, empty_deployment: Deployment) -> None:
    page = console.open(empty_deployment, "#/cluster")
    expect(health(page)).to_have_text("Healthy")
    expect(page.get_by_role("button", name="Transfer leadership")).to_be_hidden()


def test_denies_token_without_admin_scope(console: Console, secured_deployment: Deployment) -> None:
    page = console.open(secured_deployment, "#/cluster", token=secured_deployment.token(all="*"))
    expect(page.get_by_role("alert")).to_contain_text("Permission denied")
    expect(page.get_by_role("table")).to_have_count(0)
