"""The details and actions of the console's stream page."""

import json
from typing import TYPE_CHECKING

import pytest

from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect
from tests.e2e.console.streams import create_stream, list_link, run_snippet, stream_link, stream_url

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page, Route

pytestmark = pytest.mark.nightly(part="console")

HOSTILE_NAME = f"{HOSTILE} '\"\\ $(exit 1) `exit 1` !x {{a,b}} [1-2] ?a=1#b %2F \u202e\u00f8\U0001f600"
"""A name with characters that are special in markup, URLs, shells, curl and Python."""


def open_dialog(page: Page, button: str) -> Locator:
    page.get_by_role("button", name=button, exact=True).click()
    return page.get_by_role("dialog")


def submit(dialog: Locator, button: str) -> None:
    dialog.get_by_role("button", name=button, exact=True).click()
    expect(dialog).to_be_hidden()


def test_creates_appends_forks_closes_and_deletes(console: Console, deployment: Deployment, prefix: str) -> None:
    path = prefix + HOSTILE_NAME
    url = stream_url(path)
    page = console.open(deployment, list_link(prefix))
    title = page.get_by_role("heading", level=1)
    details = page.get_by_label("Stream details")

    dialog = open_dialog(page, "New stream")
    dialog.get_by_label("Path").fill(path)
    dialog.get_by_label("TTL").fill("3600")
    dialog.get_by_label("Metadata").fill(f'{{\n"id": 12345678901234567890, "\u00f8": {json.dumps(HOSTILE)}}}')
    console.check_accessibility()
    console.screenshot("stream-create")
    submit(dialog, "Create")
    expect(title).to_have_text(path)
    expect(details).to_contain_text("12345678901234567890")
    expect(details).to_contain_text(f'"\u00f8": {json.dumps(HOSTILE)}')
    assert deployment.http.head(url).headers["stream-ttl"] == "3600"

    page.keyboard.press("a")
    dialog.get_by_label("JSON message").fill("{")
    page.keyboard.press("Control+Enter")
    expect(dialog.get_by_role("alert")).to_contain_text("JSON")
    dialog.get_by_label("JSON message").fill("[1, 2]")
    submit(dialog, "Append")
    expect(details).to_contain_text(deployment.http.head(url).headers["stream-next-offset"])

    submit(open_dialog(page, "Fork"), "Fork")
    expect(title).to_have_text(f"{path}-fork")
    assert deployment.http.get(stream_url(f"{path}-fork")).json() == [1, 2]
    details.get_by_role("link", name=path).click()
    expect(details).to_contain_text("1 direct fork")

    submit(open_dialog(page, "Close stream"), "Cancel")
    assert "stream-closed" not in deployment.http.head(url).headers
    submit(open_dialog(page, "Close stream"), "Close stream")
    expect(page.get_by_role("button", name="Append", exact=True)).to_have_count(0)
    assert "stream-closed" in deployment.http.head(url).headers

    open_dialog(page, "Delete").get_by_role("textbox").press("Enter")
    console.check_accessibility()
    console.screenshot("stream-delete")
    assert deployment.http.head(url).status_code == 200
    dialog.get_by_role("textbox").fill("delete")
    submit(dialog, "Delete stream")
    expect(title).to_have_text("Streams")
    assert deployment.http.head(url).status_code == 410
    page.get_by_role("link", name=f"{path}-fork").click()
    expect(details).to_contain_text(f"{path} (deleted)")


def test_shows_details_and_lineage(console: Console, deployment: Deployment, prefix: str) -> None:
    messages = json.dumps([{"role": "user", "text": f"Message {number}"} for number in range(30)])
    create_stream(deployment, f"{prefix}chat", messages)
    create_stream(deployment, f"{prefix}draft", Stream_Forked_From=stream_url(f"{prefix}chat"))
    create_stream(
        deployment,
        f"{prefix}retry",
        metadata={"title": "Trip to Oslo"},
        Stream_Forked_From=stream_url(f"{prefix}draft"),
        Stream_TTL="86400",
        Stream_Lease_Duration="600",
    )
    page = console.open(deployment, stream_link(f"{prefix}retry"))

    details = page.get_by_label("Stream details")
    expect(details.get_by_role("link")).to_have_text([f"{prefix}chat", f"{prefix}draft"])
    for text in ("KiB", "Trip to Oslo", "without a read or an append", "without renewal"):
        expect(details).to_contain_text(text)
    console.check_accessibility()
    console.screenshot("stream")


def test_follows_changes_by_other_clients(console: Console, open_deployment: Deployment, prefix: str) -> None:
    path = f"{prefix}job"
    page = console.open(open_deployment, stream_link(path))
    expect(page.get_by_text("Stream not found")).to_be_visible()
    console.check_accessibility()

    create_stream(open_deployment, path, Stream_Lease_Duration="1")
    page.reload()
    expect(page.get_by_text("Lease expired")).to_be_visible()
    open_deployment.http.delete(stream_url(path))
    expect(page.get_by_role("button", name="Delete", exact=True)).to_have_count(0)
    create_stream(open_deployment, path, "second run", Content_Type="text/plain")
    expect(page.get_by_text("second run")).to_be_visible()


def test_create_rejects_existing_path_and_dot_segments(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    create_stream(open_deployment, f"{prefix}taken")
    dialog = open_dialog(console.open(open_deployment, "#/streams"), "New stream")
    for name, message in [("taken", "already exists"), ("a/../b", "segment")]:
        dialog.get_by_label("Path").fill(prefix + name)
        dialog.get_by_label("Path").press("Enter")
        expect(dialog.get_by_role("alert")).to_contain_text(message)


def test_append_resubmitted_after_lost_response_is_stored_once(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    def lose_response(route: Route) -> None:
        route.fetch()
        route.abort()

    path = f"{prefix}bytes"
    create_stream(open_deployment, path, Content_Type="application/octet-stream")
    page = console.open(open_deployment, stream_link(path))
    dialog = open_dialog(page, "Append")
    dialog.get_by_label("Data").fill("00 ff")
    dialog.get_by_label("Format").select_option("Hex")
    page.route("**/*", lambda route: lose_response(route) if route.request.method == "POST" else route.fallback())
    dialog.get_by_role("button", name="Append").click()
    expect(dialog.get_by_role("alert")).to_be_visible()
    page.unroute("**/*")
    submit(dialog, "Append")
    assert open_deployment.http.get(stream_url(path)).content == b"\x00\xff"


@pytest.mark.parametrize("language", ["curl", "Python"])
@pytest.mark.parametrize(
    ("deployment", "content_type"),
    [("open", "application/json"), ("secured", 'text/plain; a="\'$(exit 1)"')],
    ids=["open", "secured"],
    indirect=["deployment"],
)
def test_copied_snippets_run_with_hostile_names(
    console: Console, deployment: Deployment, prefix: str, language: str, content_type: str
) -> None:
    path = prefix + HOSTILE_NAME
    create_stream(deployment, path, Content_Type=content_type)
    token = deployment.token(all=prefix) if deployment.has_auth else None
    page = console.open(deployment, stream_link(path), token=token)
    dialog = open_dialog(page, "Copy as code")

    def run(operation: str) -> str:
        dialog.get_by_role("tab", name=operation).click()
        return run_snippet(page, language, token)

    run("Append")
    assert "hello" in run("Read")
    run("Fork")
    assert "hello" in deployment.http.get(stream_url(f"{path}-fork")).text
    console.check_accessibility()
    console.screenshot(f"stream-snippet-{language}")
    run("Close")
    assert "hello" in run("Follow")
    deployment.http.delete(stream_url(f"{path}-fork"))
    run("Delete")
    assert deployment.http.head(stream_url(path)).status_code == 404
    run("Create")
    assert deployment.http.head(stream_url(f"{path}-new")).headers["content-type"] == content_type


@pytest.mark.parametrize("lifetime", [{"Stream_TTL": "3600"}, {"Stream_Expires_At": "3000-01-01T00:00:00.123Z"}])
def test_copied_create_snippet_of_a_closed_stream_has_its_lifetime(
    console: Console, open_deployment: Deployment, prefix: str, lifetime: dict[str, str]
) -> None:
    path = f"{prefix}a"
    create_stream(open_deployment, path, Stream_Closed="true", **lifetime)
    page = console.open(open_deployment, stream_link(path))
    open_dialog(page, "Copy as code").get_by_role("tab", name="Create").click()
    [(name, value)] = lifetime.items()
    for language in ("curl", "Python"):
        run_snippet(page, language, None)
        assert open_deployment.http.head(stream_url(f"{path}-new")).headers[name.replace("_", "-")] == value
        open_deployment.http.delete(stream_url(f"{path}-new"))


@pytest.mark.parametrize(
    ("operation", "shown", "hidden"), [("read", "secret", "Size"), ("list", "Messages are hidden", "secret")]
)
def test_read_only_token_gets_no_write_actions(
    console: Console, secured_deployment: Deployment, prefix: str, operation: str, shown: str, hidden: str
) -> None:
    create_stream(secured_deployment, f"{prefix}a", '"secret"', metadata={"title": "Notes"})
    token = secured_deployment.token(**{operation: prefix})
    page = console.open(secured_deployment, stream_link(f"{prefix}a"), token=token)
    expect(page.get_by_text(shown)).to_be_visible()
    expect(page.get_by_label("Stream details")).to_contain_text("Notes")
    expect(page.get_by_text(hidden)).to_have_count(0)
    for action in ("Append", "Fork", "Close stream", "Delete"):
        expect(page.get_by_role("button", name=action, exact=True)).to_have_count(0)


def test_prefix_token_sees_nothing_outside_its_prefix(
    console: Console, secured_deployment: Deployment, prefix: str
) -> None:
    create_stream(secured_deployment, f"{prefix}bob/plan")
    create_stream(secured_deployment, f"{prefix}ann/copy", Stream_Forked_From=stream_url(f"{prefix}bob/plan"))
    token = secured_deployment.token(all=f"{prefix}ann/")
    page = console.open(secured_deployment, stream_link(f"{prefix}ann/copy"), token=token)
    expect(page.get_by_text("A stream that your token cannot list")).to_be_visible()
    page.evaluate("(link) => (location.hash = link)", stream_link(f"{prefix}bob/plan"))
    expect(page.get_by_role("heading", name="Permission denied")).to_be_visible()
    expect(page.get_by_role("alert")).to_contain_text(f"required scope: read:{prefix}bob/plan")
