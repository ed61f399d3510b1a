"""The page of a stream that another client deletes and creates again."""

import json

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.streams import create_stream, stream_link, stream_url
from tests.e2e.console.test_stream_page import open_dialog, submit
from tests.e2e.console.test_viewer import Viewer, change

pytestmark = pytest.mark.nightly(part="console")

JSON = "application/json"


def messages(text: str, type_: str) -> str:
    """Return messages whose text appears in every view."""
    return json.dumps([change("insert", "k", text, type_), {"type": "text-delta", "id": "0", "delta": text}])


@pytest.mark.parametrize(
    ("view", "content_type", "body"),
    [
        ("json", JSON, '"fresh"'),
        ("table", JSON, messages("fresh" + "!" * 20, "other")),
        ("response", JSON, messages("fresh", "user")),
        ("response", "text/plain", "fresh"),
    ],
    ids=["shorter", "longer", "same-length", "other-content-type"],
)
def test_shows_new_stream_to_token_without_list(
    console: Console, secured_deployment: Deployment, prefix: str, view: str, content_type: str, body: str
) -> None:
    path = f"{prefix}job"
    create_stream(secured_deployment, path, messages("stale", "user"))
    token = secured_deployment.token(read=prefix)
    viewer = Viewer(console.open(secured_deployment, f"{stream_link(path)}?view={view}", token=token))
    expect(viewer.root).to_contain_text("stale")

    # The page must not see that the path was ever empty.
    viewer.page.route("**/v1/**", lambda route: route.abort() if route.request.method == "HEAD" else route.fallback())
    expect(viewer.page.get_by_text("Not updated since")).to_be_visible()
    secured_deployment.http.delete(stream_url(path)).raise_for_status()
    expect(viewer.status).to_have_text("Deleted")
    create_stream(secured_deployment, path, body, Content_Type=content_type)
    viewer.page.unroute("**/v1/**")

    expect(viewer.root).to_contain_text("fresh")
    expect(viewer.root).not_to_contain_text("stale")
    expect(viewer.status).to_have_text("Live")
    expect(viewer.page.get_by_text("Open", exact=True)).to_be_visible()


def test_keeps_draft_but_closes_confirmation(console: Console, open_deployment: Deployment, prefix: str) -> None:
    path = f"{prefix}job"
    create_stream(open_deployment, path, '"first"')
    viewer = Viewer(console.open(open_deployment, stream_link(path)))

    def recreate(body: str) -> None:
        open_deployment.http.delete(stream_url(path)).raise_for_status()
        create_stream(open_deployment, path, body)

    dialog = open_dialog(viewer.page, "Append")
    dialog.get_by_label("JSON message").fill('"draft"')
    recreate('"second"')
    expect(viewer.page.get_by_text("The open dialog applies to the new one")).to_be_visible()
    submit(dialog, "Append")
    expect(viewer.rows).to_have_text(['"second"', '"draft"'])

    dialog = open_dialog(viewer.page, "Delete")
    recreate('"third"')
    expect(viewer.rows).to_have_text(['"third"'])
    expect(dialog).to_have_count(0)


def test_page_of_missing_stream_shows_it_once_created(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    page = console.open(open_deployment, stream_link(f"{prefix}job"))
    expect(page.get_by_text("Stream not found")).to_be_visible()
    create_stream(open_deployment, f"{prefix}job", '"fresh"')
    expect(Viewer(page).rows).to_have_text(['"fresh"'])
