"""The viewer's filter, which must find a text however the stream spells it."""

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.test_viewer import Stream, Viewer, change

pytestmark = pytest.mark.nightly(part="console")

SPELLINGS = ["José", r"Jos\u00e9", r"JOS\u00C9", "Jose\u0301", r"Jose\u0301"]
OTHERS = ["Josef", r"Jos\\u00e9", r"a\/b \"c\" \u003cd\u003e", r"\ud83d\ude00"]


@pytest.mark.parametrize("content_type", ["application/json", "application/x-ndjson"])
def test_matches_and_marks_escapes_and_both_normal_forms(
    console: Console, open_deployment: Deployment, prefix: str, content_type: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}names", content_type)
    for text in SPELLINGS + OTHERS:
        stream.append(f'{{"name":"{text}"}}\n')
    viewer = Viewer(console.open(open_deployment, stream.route))
    searches = [
        ("josé", SPELLINGS),
        ('a/b "c" <d>', [OTHERS[2]]),
        ("jose\u0301", SPELLINGS),
        ("😀", [OTHERS[3]]),
        (r"\ud83d", [r"\ud83d"]),
    ]
    for text, marks in searches:
        viewer.filter.fill(text)
        expect(viewer.rows.locator("mark")).to_have_text(marks)
        expect(viewer.rows).to_have_count(len(marks))


def test_table_matches_escapes_and_both_normal_forms(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}rows")
    stream.append_json([change("insert", "1", {"name": 'Jose\u0301 "Pepe"'}), change("insert", "2", {"name": "Ada"})])
    viewer = Viewer(console.open(open_deployment, f"{stream.route}?view=table"))
    viewer.filter.fill('josé "pepe"')
    expect(viewer.root).to_contain_text("1 matching of 2 rows")
