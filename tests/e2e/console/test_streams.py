"""The stream list of the console, including its empty state and restricted tokens."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest

from durable_streams_client import Client
from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect
from tests.e2e.console.streams import create_stream, list_link, run_snippet

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page, Request, Response

pytestmark = pytest.mark.nightly(part="console")

PAGE_SIZE = 50
DISABLE_POLLING = """{
  const schedule = setTimeout;
  window.setTimeout = (run, delayMs) => schedule(run, delayMs === 3000 ? 1e9 : delayMs);
}"""
SET_HIDDEN = """(value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""


def is_multiplexed(exchange: Request | Response) -> bool:
    return exchange.url.endswith("/v1/stream/?live=sse")


def is_listing(request: Request) -> bool:
    return "/v1/stream/?" in request.url and request.method == "GET"


def listed_paths(page: Page) -> Locator:
    return page.locator("tbody .streams-name")


def test_measures_and_deletes_prefix(console: Console, deployment: Deployment, prefix: str) -> None:
    for name in ("alice/1", "al/tasks", *(f"al/chats/{number}" for number in range(101))):
        create_stream(deployment, prefix + name, "1")
    page = console.open(deployment, list_link(f"{prefix}al"))
    usage = page.get_by_role("button", name="Usage")
    dialog = page.get_by_role("dialog")
    expect(usage).to_be_disabled()
    page.get_by_label("Path prefix").fill(f"{prefix}al/")
    usage.click()
    expect(dialog.get_by_role("status")).to_contain_text("Total: 102 streams")
    expect(dialog.locator("tbody td:nth-child(2)")).to_have_text(["101", "1"])
    console.check_accessibility()
    console.screenshot("prefix-usage")
    expect(dialog.get_by_role("button", name="Delete")).to_have_count(0)
    page.keyboard.press("Escape")
    deletion = page.get_by_role("button", name="Delete prefix")
    for undeletable in ("", "tenants/", f"{prefix}al"):
        page.get_by_label("Path prefix").fill(undeletable)
        expect(deletion).to_be_hidden()
        page.get_by_label("Path prefix").fill(f"{prefix}al/")
        expect(deletion).to_be_visible()
    deletion.click()
    expect(dialog.get_by_role("status")).to_contain_text("Total: 102 streams")
    dialog.get_by_role("textbox").fill(f"{prefix}al/")
    console.screenshot("prefix-delete")
    dialog.get_by_role("button", name="Delete streams").click()
    expect(dialog).to_have_count(0)
    page.get_by_label("Path prefix").fill(prefix)
    expect(listed_paths(page)).to_have_text([f"{prefix}alice/1"])


def test_filters_by_prefix_and_pages_in_both_directions(console: Console, deployment: Deployment, prefix: str) -> None:
    paths = [f"{prefix}logs/{number:02}" for number in range(PAGE_SIZE + 5)]
    # "first" makes the unfiltered page differ, so that the test waits for the filter before it turns the page.
    for path in [f"{prefix}first", *paths, f"{prefix}other"]:
        create_stream(deployment, path)
    page = console.open(deployment, "#/streams")
    expect(listed_paths(page).first).to_be_visible()

    page.keyboard.press("/")
    page.keyboard.type(f"{prefix}logs/")
    expect(listed_paths(page)).to_have_text(paths[:PAGE_SIZE])
    page.get_by_role("button", name="Next").click()
    expect(listed_paths(page)).to_have_text(paths[PAGE_SIZE:])
    expect(page.get_by_role("button", name="Next")).to_be_disabled()
    page.keyboard.press("[")
    expect(listed_paths(page)).to_have_text(paths[:PAGE_SIZE])
    page.keyboard.press("]")
    page.reload()
    expect(listed_paths(page)).to_have_text(paths[PAGE_SIZE:])

    search = page.get_by_label("Path prefix")
    search.fill(f"{prefix}missing")
    expect(page.get_by_text("No matching streams")).to_be_visible()
    search.fill(f"{prefix}other")
    search.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text(f"{prefix}other")


def test_folder_view_shows_each_folder_once(console: Console, open_deployment: Deployment, prefix: str) -> None:
    for name in ["a", *(f"a/{number}" for number in range(PAGE_SIZE + 5)), "a/\U0010ffffz", "a0", "b/c/d"]:
        create_stream(open_deployment, prefix + name)
    page = console.open(open_deployment, list_link(prefix) + "&view=folders")
    expect(listed_paths(page)).to_have_text([prefix + name for name in ("a", "a/", "a0", "b/")])
    page.get_by_role("link", name=f"{prefix}b/").click()
    expect(listed_paths(page)).to_have_text([f"{prefix}b/c/"])


def test_shows_properties_and_hostile_values_as_text(console: Console, deployment: Deployment, prefix: str) -> None:
    create_stream(deployment, f"{prefix}chats/1", "[1,2]", metadata={"title": "Trip to Oslo"}, Stream_TTL="3600")
    create_stream(deployment, f"{prefix}chats/2", Stream_Forked_From=f"/v1/stream/{prefix}chats/1")
    create_stream(deployment, f"{prefix}logs/build", "x" * 2048, Content_Type="text/plain", Stream_Closed="true")
    create_stream(deployment, f"{prefix}z{HOSTILE}", metadata={"<b>": HOSTILE}, Content_Type='text/plain; a="<img>"')
    page = console.open(deployment, list_link(prefix))

    rows = page.locator("tbody tr")
    for index, texts in enumerate(
        [("Open", "TTL", "title: Trip to Oslo"), ("Fork", "Never"), ("Closed", "KiB"), (HOSTILE, "<b>", "<img>")]
    ):
        for text in texts:
            expect(rows.nth(index)).to_contain_text(text)
    console.check_accessibility()
    console.screenshot("streams")


def test_shows_created_and_deleted_streams_without_polling(
    console: Console, deployment: Deployment, prefix: str
) -> None:
    create_stream(deployment, f"{prefix}a")
    console.page.add_init_script(DISABLE_POLLING)
    with console.page.expect_response(is_multiplexed):
        page = console.open(deployment, list_link(prefix))
    for name in "bc":
        create_stream(deployment, prefix + name)
        expect(listed_paths(page).last).to_have_text(prefix + name)
    deployment.http.delete(f"/v1/stream/{prefix}a").raise_for_status()
    expect(listed_paths(page)).to_have_text([f"{prefix}b", f"{prefix}c"])

    with page.expect_event("requestfailed", is_multiplexed):
        page.evaluate(SET_HIDDEN, True)
    create_stream(deployment, f"{prefix}d")
    page.evaluate(SET_HIDDEN, False)
    expect(listed_paths(page).last).to_have_text(f"{prefix}d")


def test_keeps_rows_while_server_is_unreachable(console: Console, open_deployment: Deployment, prefix: str) -> None:
    create_stream(open_deployment, f"{prefix}a")
    page = console.open(open_deployment, list_link(prefix))
    expect(listed_paths(page)).to_have_count(1)

    page.context.set_offline(True)
    expect(page.get_by_text("Not updated since")).to_be_visible()
    expect(listed_paths(page)).to_have_count(1)
    page.get_by_label("Path prefix").fill(f"{prefix}a")
    expect(listed_paths(page)).to_have_count(0)
    page.context.set_offline(False)
    expect(listed_paths(page)).to_have_count(1)


@pytest.mark.parametrize("language", ["curl", "Python"])
def test_empty_server_shows_code_that_creates_first_stream(
    console: Console, empty_deployment: Deployment, language: str
) -> None:
    page = console.open(empty_deployment, "#/streams")
    expect(page.get_by_text("Create your first stream")).to_be_visible()
    console.check_accessibility()
    console.screenshot("streams-empty")

    assert "hello" in run_snippet(page, language)
    expect(listed_paths(page)).to_have_text(["hello"])


def test_prefix_token_starts_at_its_prefix(console: Console, secured_deployment: Deployment, prefix: str) -> None:
    create_stream(secured_deployment, f"{prefix}ann/notes")
    create_stream(secured_deployment, f"{prefix}bob/notes")
    page = console.open(
        secured_deployment, "#/streams", token=secured_deployment.token(read=f"{prefix}ann/", list=f"{prefix}ann/")
    )
    expect(listed_paths(page)).to_have_text([f"{prefix}ann/notes"])
    expect(page.get_by_role("button", name="New stream")).to_have_count(0)

    page.get_by_label("Path prefix").fill(f"{prefix}bob/")
    expect(page.get_by_text("Limited access")).to_be_visible()
    console.check_accessibility()
    console.screenshot("streams-restricted")
    page.get_by_role("link", name=f"{prefix}ann/").click()
    expect(listed_paths(page)).to_have_text([f"{prefix}ann/notes"])


def test_token_without_list_scope_opens_stream_by_path(
    console: Console, secured_deployment: Deployment, prefix: str
) -> None:
    create_stream(secured_deployment, f"{prefix}notes", '"first note"')
    page = console.open(secured_deployment, "#/streams", token=secured_deployment.token(read=prefix))
    expect(page.get_by_text("Limited access")).to_be_visible()
    page.get_by_label("Path prefix").fill(f"{prefix}notes")
    page.keyboard.press("Enter")
    expect(page.get_by_text("first note")).to_be_visible()


async def create_streams(target: str, paths: list[str]) -> None:
    remaining = iter(paths)

    async def work(client: Client) -> None:
        for path in remaining:
            await client.stream(path).create(content_type="application/json")

    async with Client(target) as client:
        await asyncio.gather(*(work(client) for _ in range(100)))


def test_work_per_page_is_bounded_with_100_000_streams(console: Console, empty_deployment: Deployment) -> None:
    paths = [f"tenant-{number // 10_000}/chat-{number:05}" for number in range(100_000)]
    target = f"127.0.0.1:{empty_deployment.servers['n1'].ports['grpc']}"
    # Playwright's event loop occupies this thread.
    with ThreadPoolExecutor() as executor:
        executor.submit(asyncio.run, create_streams(target, paths)).result()
    listings: list[str] = []
    page = console.open(empty_deployment, "#/streams")
    page.on("request", lambda request: listings.append(request.url) if is_listing(request) else None)
    page.evaluate(
        """() => {
            window.longestTaskMs = 0;
            new PerformanceObserver((tasks) => {
                longestTaskMs = Math.max(longestTaskMs, ...tasks.getEntries().map((task) => task.duration));
            }).observe({ type: "longtask", buffered: true });
        }"""
    )
    search = page.get_by_label("Path prefix")
    folders = [f"tenant-{number}/" for number in range(10)]
    steps = {
        "first page": (lambda: None, paths[:PAGE_SIZE]),
        "next page": (page.get_by_role("button", name="Next").click, paths[PAGE_SIZE : 2 * PAGE_SIZE]),
        "search": (lambda: search.fill("tenant-9/chat-9999"), paths[-10:]),
        "clear search": (search.clear, paths[:PAGE_SIZE]),
        "folders": (page.get_by_text("Folders", exact=True).click, folders),
    }
    for name, (act, expected) in steps.items():
        listings.clear()
        started_s = time.monotonic()
        act()
        expect(listed_paths(page)).to_have_text(expected)
        print(f"{name}: {time.monotonic() - started_s:.2f} s, {len(listings)} listings")
        assert len(listings) < 50
        assert all(f"limit={PAGE_SIZE + 1}" in url for url in listings)
        assert page.locator("*").count() < 2000
    print(f"longest task above 50 ms: {page.evaluate('longestTaskMs')} ms")
