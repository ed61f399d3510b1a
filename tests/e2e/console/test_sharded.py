"""The console on a deployment with two shards and authentication."""

from typing import TYPE_CHECKING

import pytest

from tests.e2e.console.harness import Console, Deployment, expect, write_auth_file
from tests.e2e.console.test_cluster import TEXT, health
from tests.support.cluster_process import kill, running_cluster

if TYPE_CHECKING:
    from pathlib import Path

    from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.nightly(part="sharding")


def shard_cells(page: Page, shard: int) -> Locator:
    """Return the number, status, leader, term, reachable members and streams of a shard."""
    return page.get_by_role("table", name="Shards").get_by_role("row").nth(1 + shard).get_by_role("cell")


def test_shows_shards_transfers_leadership_and_survives_an_outage(console: Console, tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path, shards=2, auth_file=str(write_auth_file(tmp_path))) as cluster:
        deployment = Deployment({"n1": cluster}, has_auth=True)
        with deployment.http as http:
            for path in (cluster.path_on(0), cluster.path_on(1), cluster.path_on(1, "other")):
                http.put(f"/v1/stream/{path}", headers=TEXT, content="first message").raise_for_status()

        page = console.open(deployment, "#/cluster")
        expect(health(page)).to_have_text("Healthy")
        for shard in (0, 1):
            expect(shard_cells(page, shard).nth(4)).to_have_text("3 of 3")
            expect(shard_cells(page, shard).nth(5)).to_have_text(str(1 + shard))
            members = page.get_by_role("table", name=f"Members of shard {shard}")
            expect(members).to_contain_text(cluster.address("n3", "peer", shard))

        page.get_by_role("button", name="Transfer leadership").nth(1).click()
        expect(page.get_by_role("dialog")).to_contain_text("Transfer leadership of shard 1")
        transferee = page.get_by_label("New leader").input_value()
        page.get_by_role("button", name="Transfer", exact=True).click()
        expect(shard_cells(page, 1).nth(2)).to_have_text(transferee)

        # n1 keeps only its member of shard 0, so that process serves the page from now on.
        for name in ("n1", "n2"):
            kill(cluster.shard_pids(1)[name])
        expect(health(page)).to_have_text("1 shard unavailable")
        expect(shard_cells(page, 0).nth(1)).to_have_text("Healthy")
        expect(shard_cells(page, 1).nth(1)).to_contain_text("Unavailable")
        expect(shard_cells(page, 1).nth(4)).to_have_text("1 of 3")
        console.check_accessibility()
        page.set_viewport_size({"width": 1360, "height": 1500})
        console.screenshot("cluster-shard-down")

        page.get_by_role("link", name="Streams", exact=True).click()
        expect(page.get_by_role("alert")).to_contain_text("shard 1 is unavailable")
        console.screenshot("streams-shard-down")
        page.get_by_label("Path prefix").fill(cluster.path_on(0))
        page.keyboard.press("Enter")
        expect(page.get_by_text("first message")).to_be_visible()
