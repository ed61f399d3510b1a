"""The message viewer of the stream page: live tail, history, formats and the state table."""

import json
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect
from tests.support.server_process import running_server, wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page, Request

pytestmark = pytest.mark.nightly(part="console")

MIB = 1024 * 1024
MAX_ROW_NODES = 80

READ_ALL_ROWS = """async (list) => {
  const rows = [];
  for (let top = 0; top < list.scrollHeight; top += list.clientHeight) {
    list.scrollTop = top;
    list.dispatchEvent(new Event("scroll"));
    for (const row of list.querySelectorAll("[role=option]")) {
      rows[(row.offsetTop - list.firstChild.offsetTop) / row.offsetHeight] = row.textContent;
    }
  }
  return rows;
}"""

SET_TAB_HIDDEN = """(isHidden) => {
  Object.defineProperty(document, "hidden", { value: isHidden, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""


class Stream:
    """A new stream, written over HTTP."""

    def __init__(self, http: httpx.Client, path: str, content_type: str = "application/json") -> None:
        self.http = http
        self.url = f"/v1/stream/{path}"
        self.route = f"#/streams/{path}"
        self.headers = {"Content-Type": content_type}
        http.put(self.url, headers=self.headers).raise_for_status()

    def append(self, content: bytes | str) -> None:
        self.http.post(self.url, headers=self.headers, content=content).raise_for_status()

    def append_json(self, messages: Iterable[Any]) -> None:
        self.append(json.dumps(list(messages), separators=(",", ":")))


class Viewer:
    """Locators for the viewer on a page."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.root = page.get_by_role("region", name="Stream content")
        self.list = self.root.get_by_role("listbox")
        self.rows = self.list.get_by_role("option")
        self.table_rows = self.root.get_by_role("rowgroup").get_by_role("row")
        self.status = self.root.get_by_role("status", name="Live tail")
        self.filter = self.root.get_by_role("searchbox")

    def button(self, name: str) -> Locator:
        return self.root.get_by_role("button", name=name)

    def select_view(self, name: str) -> None:
        self.root.get_by_role("tab", name=name).click()


def is_long_poll(request: Request) -> bool:
    return "live=long-poll" in request.url


def change(operation: str, key: str, value: Any = None, type_: str = "user") -> dict[str, Any]:
    return {"type": type_, "key": key, "value": value, "headers": {"operation": operation}}


def test_follows_pauses_filters_and_ends(console: Console, deployment: Deployment, prefix: str) -> None:
    stream = Stream(deployment.http, f"{prefix}chat")
    viewer = Viewer(console.open(deployment, stream.route))
    expect(viewer.root).to_contain_text("No messages")

    stream.append('[{"id":12345678901234567890,"text":"a, \\"b\\" ]"},"Second"]')
    expect(viewer.rows).to_have_text(['{"id":12345678901234567890,"text":"a, \\"b\\" ]"}', '"Second"'])
    expect(viewer.status).to_have_text("Live")

    viewer.page.keyboard.press("p")
    expect(viewer.status).to_have_text("Paused")
    stream.append_json(["third"])
    viewer.filter.fill("SECOND")
    expect(viewer.root).to_contain_text("1 matching of 2 messages")
    console.check_accessibility()
    viewer.button("Resume").click()
    expect(viewer.root).to_contain_text("1 matching of 3 messages")

    viewer.page.reload()
    expect(viewer.rows).to_have_text(['"Second"'])
    viewer.filter.clear()
    expect(viewer.rows).to_have_count(3)
    deployment.http.post(stream.url, headers={"Stream-Closed": "true"}).raise_for_status()
    expect(viewer.status).to_have_text("End of stream")

    viewer.list.press("Home")
    viewer.list.press("Enter")
    expect(viewer.page.get_by_role("dialog")).to_contain_text('"id": 12345678901234567890,')
    console.check_accessibility()


@pytest.mark.parametrize("served_by", ["follower", "leader"])
def test_tail_has_no_gap_or_duplicate_across_leader_kill(
    console: Console, deployment: Deployment, prefix: str, served_by: str
) -> None:
    stream = Stream(deployment.http, f"{prefix}numbers")
    leader = deployment.leader()
    follower = next(name for name in deployment.servers if name != leader)
    viewer = Viewer(console.open(deployment, stream.route, node=leader if served_by == "leader" else follower))
    expect(viewer.status).to_have_text("Live")
    acknowledged: list[str] = []
    stop = threading.Event()

    def write() -> None:
        """Append consecutive numbers exactly once, retrying as an idempotent producer."""
        with httpx.Client(
            base_url=deployment.servers[follower].url, headers=deployment.http.headers, timeout=60
        ) as http:
            while not stop.is_set():
                number = str(len(acknowledged))
                producer = {"Producer-Id": "writer", "Producer-Epoch": "0", "Producer-Seq": number}
                response = http.post(stream.url, headers=stream.headers | producer, content=number)
                if response.is_success:
                    acknowledged.append(number)

    def wait_for_appends() -> None:
        target = len(acknowledged) + 50
        wait_until(lambda: len(acknowledged) >= target, "the writer made no progress")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            wait_for_appends()
            with deployment.killed(leader):
                wait_for_appends()
                if served_by == "leader":
                    expect(viewer.status).to_have_text("Reconnecting")
                stop.set()
                writer.result()
                if served_by == "follower":
                    expect(viewer.rows.last).to_have_text(acknowledged[-1])
        finally:
            stop.set()

    expect(viewer.rows.last).to_have_text(acknowledged[-1])
    assert viewer.list.evaluate(READ_ALL_ROWS) == acknowledged


def test_tail_outlasts_404_of_proxy(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}numbers")
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.status).to_have_text("Live")
    viewer.page.route("**/v1/**", lambda route: route.fulfill(status=404, body="404 page not found"))
    stream.append_json([1])  # This ends the pending long poll.
    expect(viewer.status).to_have_text("Reconnecting")
    viewer.page.unroute("**/v1/**")
    stream.append_json([2])
    expect(viewer.rows).to_have_text(["1", "2"])
    open_deployment.http.delete(stream.url).raise_for_status()
    expect(viewer.status).to_have_text("Deleted")


def test_text_and_hex_join_appends(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}log", "text/plain")
    stream.append(b"one\r\ncaf\xc3")
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.rows).to_have_count(2)
    stream.append(b"\xa9 au lait\x00\n")
    expect(viewer.rows).to_have_text(["one", "café au lait␀"])
    viewer.filter.fill("CAFÉ")
    expect(viewer.rows).to_have_text(["café au lait␀"])

    viewer.select_view("Hex")
    expect(viewer.rows).to_have_text(
        ["00000000 6f 6e 65 0d 0a 63 61 66 c3 a9 20 61 75 20 6c 61 one..caf.. au la", "00000010 69 74 00 0a it.."]
    )
    assert viewer.page.url.endswith("view=hex")
    console.check_accessibility()


def test_scrolling_back_loads_history_in_order(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}history")
    for start in range(0, 900, 100):
        stream.append_json(range(start, start + 100))
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.rows.last).to_have_text("899")

    for loaded, top_row in ((600, "600"), (900, "300")):
        viewer.list.press("Home")
        expect(viewer.root).to_contain_text(f"{loaded} messages loaded")
        expect(viewer.list.get_by_role("option", selected=True)).to_have_text(top_row)
        expect(viewer.list.get_by_role("option", selected=True)).to_be_in_viewport()
    expect(viewer.status).to_have_text("Paused")
    expect(viewer.root.get_by_text("No older messages")).to_be_visible()
    assert viewer.list.evaluate(READ_ALL_ROWS) == [str(number) for number in range(900)]
    expect(viewer.status).to_have_text("Live")


def test_large_stream_keeps_transfer_memory_and_dom_bounded(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}large")
    per_append = 500

    def append_batches(first: int, count: int) -> None:
        for batch in range(first, first + count):
            stream.append_json([number, "x" * 1000] for number in range(batch * per_append, (batch + 1) * per_append))

    def count_fetched_bytes() -> int:
        reads = "performance.getEntriesByType('resource').filter((entry) => entry.name.includes('/v1/stream/'))"
        return int(viewer.page.evaluate(f"{reads}.reduce((sum, entry) => sum + entry.decodedBodySize, 0)"))

    append_batches(0, 20)
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.rows.last).to_contain_text("[9999,")
    assert 0 < count_fetched_bytes() <= MIB

    viewer.button("Pause").click()
    append_batches(20, 50)
    viewer.button("Resume").click()
    expect(viewer.rows.last).to_contain_text("[34999,")
    expect(viewer.root).to_contain_text("skipped to the newest messages")
    assert count_fetched_bytes() <= 11 * MIB

    for oldest in range(34_000, 29_000, -per_append):
        viewer.list.press("Home")
        expect(viewer.rows.first).to_contain_text(f"[{oldest + per_append - 8},")
    assert viewer.rows.count() <= MAX_ROW_NODES
    expect(viewer.button("Load newer")).to_be_visible()
    assert viewer.list.evaluate("(list) => list.scrollHeight / 24") * 1000 <= 3 * MIB
    viewer.button("Latest").click()
    expect(viewer.rows.last).to_contain_text("[34999,")


def test_append_with_a_million_messages_is_cut_off(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}batch")
    stream.append_json([0] * 1_000_000)
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.rows.last).to_contain_text("too long to show")
    assert viewer.rows.count() <= MAX_ROW_NODES


def test_table_shows_current_rows(console: Console, deployment: Deployment, prefix: str) -> None:
    stream = Stream(deployment.http, f"{prefix}room")
    stream.append_json([change("insert", name, {"name": name.title(), "score": 1}) for name in ("ada", "sam")])
    viewer = Viewer(console.open(deployment, stream.route))
    viewer.select_view("Table")
    expect(viewer.table_rows).to_have_text(["adaAda1", "samSam1"])

    stream.append_json([change("update", "ada", {"score": 2**63 + 1}), change("delete", "sam"), "not an event"])
    expect(viewer.table_rows).to_have_text([f"adaAda{2**63 + 1}"])
    stream.append_json([change("insert", "1", {"text": "Hello"}, "message")])
    viewer.root.get_by_label("Type").select_option("message")
    expect(viewer.root.get_by_role("columnheader")).to_have_text(["Key", "text"])
    viewer.page.reload()
    expect(viewer.table_rows).to_have_text(["1Hello"])
    console.check_accessibility()

    stream.append_json([{"headers": {"control": "reset"}}])
    expect(viewer.root).to_contain_text("No rows")


def test_hostile_content_is_shown_as_text(console: Console, open_deployment: Deployment, prefix: str) -> None:
    events = Stream(open_deployment.http, f"{prefix}events")
    events.append_json([change("insert", HOSTILE, {HOSTILE: HOSTILE, "__proto__": {"pwned": True}}, HOSTILE)])
    markup = Stream(open_deployment.http, f"{prefix}markup", "text/html")
    markup.append(HOSTILE)

    for stream, views in ((events, ("JSON", "Text", "Hex", "Table")), (markup, ("JSON", "Text"))):
        viewer = Viewer(console.open(open_deployment, stream.route))
        viewer.filter.fill(HOSTILE[:3])
        for view in views:
            viewer.select_view(view)
            (viewer.table_rows if view == "Table" else viewer.rows).first.click()
            expect(viewer.page.get_by_role("dialog")).to_contain_text("window.pwned")
            expect(viewer.page.locator(".viewer, dialog").locator("img, script, iframe, a")).to_have_count(0)
            viewer.page.keyboard.press("Escape")
        assert viewer.page.evaluate("window.pwned") is None


def test_releases_connection_when_hidden_or_left(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}idle")
    with console.page.expect_request(is_long_poll):
        viewer = Viewer(console.open(open_deployment, stream.route))
    with viewer.page.expect_event("requestfailed", is_long_poll):
        viewer.page.evaluate(SET_TAB_HIDDEN, True)

    stream.append_json(["while hidden"])
    with viewer.page.expect_request(is_long_poll):
        viewer.page.evaluate(SET_TAB_HIDDEN, False)
    expect(viewer.rows).to_have_text(['"while hidden"'])
    with viewer.page.expect_event("requestfailed", is_long_poll):
        viewer.page.evaluate("location.hash = '#/streams'")


def test_keeps_messages_of_deleted_stream(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}short-lived")
    stream.append_json(["last words"])
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.status).to_have_text("Live")

    open_deployment.http.delete(stream.url).raise_for_status()
    expect(viewer.status).to_have_text("Deleted")
    expect(viewer.rows).to_have_text(['"last words"'])


def test_reports_messages_that_retention_removed(console: Console) -> None:
    with running_server(prefixes="logs/ retain-bytes=1MiB") as server, httpx.Client(base_url=server.url) as http:
        stream = Stream(http, "logs/app", "text/plain")
        console.page.goto(f"{server.url}/console/{stream.route}")
        viewer = Viewer(console.page)
        expect(viewer.status).to_have_text("Live")
        viewer.button("Pause").click()
        for _ in range(30):
            stream.append(("x" * 99 + "\n") * 1000)
        wait_until(lambda: "Stream-First-Offset" in http.head(stream.url).headers, "the stream was not trimmed")
        viewer.button("Resume").click()
        expect(viewer.root).to_contain_text("trimmed or recreated")
        note = viewer.root.get_by_text("Retention removed older messages")

        def scroll_back() -> bool:
            viewer.list.press("Home")
            return note.is_visible()

        wait_until(scroll_back, "the viewer did not reach the start of the retained data")
