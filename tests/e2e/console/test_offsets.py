"""The fields that take an offset accept each form in which the stream page shows one."""

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.streams import stream_url
from tests.e2e.console.test_debugging import go_to
from tests.e2e.console.test_stream_page import open_dialog, submit
from tests.e2e.console.test_viewer import Stream, Viewer

pytestmark = pytest.mark.nightly(part="console")


@pytest.mark.parametrize("row", [0, 1])
def test_forks_at_short_offset_of_row(console: Console, open_deployment: Deployment, prefix: str, row: int) -> None:
    stream = Stream(open_deployment.http, f"{prefix}chat")
    stream.append_json([0])
    stream.append_json([1])
    viewer = Viewer(console.open(open_deployment, stream.route))
    offset = str(viewer.rows.nth(row).and_(viewer.page.locator("[data-offset]")).get_attribute("data-offset"))
    dialog = open_dialog(viewer.page, "Fork")
    dialog.get_by_label("Fork offset").fill(f" {offset} ")
    submit(dialog, "Fork")
    assert open_deployment.http.get(stream_url(f"{prefix}chat-fork")).json() == list(range(row))


def test_goes_to_tail_offset(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}numbers")
    stream.append_json(range(100))
    viewer = Viewer(console.open(open_deployment, stream.route))
    go_to(viewer, "-1")
    expect(viewer.status).to_have_text("Paused")
    go_to(viewer, viewer.page.locator(".stream-offset").inner_text())
    expect(viewer.page.get_by_role("dialog")).to_be_hidden()
    expect(viewer.rows.last).to_have_text("99")
