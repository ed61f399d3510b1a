"""The columns and the row type of the Table view."""

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.test_viewer import Stream, Viewer, change

pytestmark = pytest.mark.nightly(part="console")


def test_shows_every_field_or_counts_hidden_ones(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}rows")
    stream.append_json(change("insert", str(number), {"f0": number}) for number in range(300))
    viewer = Viewer(console.open(open_deployment, f"{stream.route}?view=table"))
    headers = viewer.root.get_by_role("columnheader")
    stream.append_json([change("update", "299", {"late": True})])
    expect(headers).to_have_text(["Key", "f0", "late"])

    names = [f"f{number}" for number in range(60)]
    stream.append_json([change("update", "0", dict.fromkeys(names[:30], 1))])
    expect(headers).to_have_text(["Key", *names[:30], "late"])

    stream.append_json([change("update", "0", dict.fromkeys(names, 1))])
    expect(viewer.root).to_contain_text("50 of 61 fields")
    expect(viewer.table_rows.first.get_by_role("gridcell").last).to_have_text("10 more")
    viewer.table_rows.first.get_by_role("rowheader").click()
    expect(viewer.page.get_by_role("dialog")).to_contain_text('"f59": 1')


def test_marks_cut_text_and_unlisted_types(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}types")
    text = 'say "hi" ' + "x" * 200
    stream.append_json(change("insert", "k", {"text": text}, f"type{number:03}") for number in range(203))
    viewer = Viewer(console.open(open_deployment, f"{stream.route}?view=table&type=type202"))
    expect(viewer.table_rows.get_by_role("gridcell")).to_have_text(f"{text[:120]}…")
    expect(viewer.root.locator("option:checked")).to_have_text("type202")
    expect(viewer.root.locator("option").last).to_have_text("2 more")
    viewer.filter.fill('"hi"')
    expect(viewer.root).to_contain_text("1 matching of 1 row")


def test_keeps_type_until_user_selects_another(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}room")
    stream.append_json([change("insert", "ada", {"age": 36})])
    viewer = Viewer(console.open(open_deployment, f"{stream.route}?view=table"))
    expect(viewer.table_rows).to_have_text(["ada36"])
    stream.append_json([change("insert", "1", {"text": "Hello"}, "message")])
    expect(viewer.root.locator("option")).to_have_text(["message", "user"])
    expect(viewer.table_rows).to_have_text(["ada36"])
    viewer.page.reload()
    expect(viewer.table_rows).to_have_text(["ada36"])

    stream.append_json([change("delete", "ada")])
    expect(viewer.root).to_contain_text("No rows of this type")
    expect(viewer.root.locator("option:checked")).to_have_text("user")
    viewer.root.get_by_label("Type").select_option("message")
    expect(viewer.table_rows).to_have_text(["1Hello"])


@pytest.mark.parametrize(("before", "after"), [(0, 400), (20, 0)])
def test_has_tab_among_control_messages(console, open_deployment, prefix, before, after):
    stream = Stream(open_deployment.http, f"{prefix}controls")
    control = {"headers": {"control": "up-to-date"}}
    stream.append_json([*[control] * before, change("insert", "ada", {"age": 36})])
    for _ in range(after):
        stream.append_json([control])
    viewer = Viewer(console.open(open_deployment, stream.route))
    viewer.select_view("Table")
    expect(viewer.table_rows).to_have_text(["ada36"])
