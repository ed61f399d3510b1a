"""The Response view, which must show the whole text or say what is missing."""

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.test_viewer import MIB, Stream, Viewer

if TYPE_CHECKING:
    from playwright.sync_api import Locator

pytestmark = pytest.mark.nightly(part="console")

NDJSON = "application/x-ndjson"
CONTENT_TYPES = ["application/json", NDJSON]


def delta(text: str, **fields: str) -> dict[str, Any]:
    return {"type": "text-delta", "id": "0", "delta": text, **fields}


def append_chunks(stream: Stream, chunks: list[dict[str, Any]], per_append: int = 100) -> None:
    for start in range(0, len(chunks), per_append):
        batch = chunks[start : start + per_append]
        if stream.headers["Content-Type"] == NDJSON:
            stream.append("".join(f"{json.dumps(chunk)}\n" for chunk in batch))
        else:
            stream.append_json(batch)


def select_response(viewer: Viewer) -> Locator:
    viewer.select_view("Response")
    return viewer.root.get_by_role("region", name="Response")


def test_shows_whole_text_after_pause_and_follows_it(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}long")
    lines = [f"token{number}\n" for number in range(14_000)]
    append_chunks(stream, [{"id": "c" * 200, "choices": [{"delta": {"content": line}}]} for line in lines], 500)
    viewer = Viewer(console.open(open_deployment, stream.route))
    viewer.button("Pause").click()
    response = select_response(viewer)
    assert response.locator("p").text_content() == "".join(lines)
    expect(response.get_by_role("status")).to_have_count(0)
    stream.append_json([delta("Next")])
    expect(response.get_by_text("Next")).to_be_in_viewport()


def test_shows_every_part(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}parts")
    stream.append_json(delta("text", id=str(number)) for number in range(1500))
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect(response.locator("p")).to_have_count(1500)


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
def test_says_that_text_before_8_mib_is_missing(
    console: Console, open_deployment: Deployment, prefix: str, content_type: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}huge", content_type)
    chunks = [delta(f"{number} ", padding="x" * (MIB // 2 - 100)) for number in range(20)]
    append_chunks(stream, chunks[:16], 1)
    viewer = Viewer(console.open(open_deployment, stream.route))
    response = select_response(viewer)
    expect(response).to_have_text("Text" + " ".join(map(str, range(16))))
    append_chunks(stream, chunks[16:], 1)
    viewer.page.reload()
    expect(response.get_by_role("status")).to_contain_text("exceeds 8 MiB")
    expect(response.locator("p")).to_contain_text(" ".join(map(str, range(4, 20))))


def test_says_that_start_was_trimmed(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}trimmed")
    stream.append_json([delta("lost ")])
    offset = stream.http.head(stream.url).headers["Stream-Next-Offset"]
    stream.append_json([delta("kept")])
    stream.http.patch(stream.url, headers={"Stream-Trim-Before": offset}).raise_for_status()
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect(response.locator("p")).to_have_text("kept")
    expect(response.get_by_role("status")).to_contain_text("trimmed")


def test_keeps_last_line_without_line_feed(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}lines", NDJSON)
    content = f"{json.dumps(delta('one '))}\n{json.dumps(delta('{two}'))}"
    stream.append(content[:-2])  # This ends with a brace inside a string.
    viewer = Viewer(console.open(open_deployment, stream.route))
    text = select_response(viewer).locator("p")
    expect(text).to_have_text("one")
    stream.http.post(stream.url, headers=stream.headers | {"Stream-Closed": "true"}, content=content[-2:])
    expect(text).to_have_text("one {two}")
    viewer.page.reload()
    expect(text).to_have_text("one {two}")
    expect(viewer.status).to_have_text("End of stream")


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
def test_has_tab_after_large_tool_output(
    console: Console, open_deployment: Deployment, prefix: str, content_type: str
) -> None:
    output = {"type": "tool-output-available", "toolCallId": "a", "output": "x" * 100_000}
    histories = {"before": [output, delta("Answer")], "after": [delta("Answer"), *[output | {"output": "x"}] * 400]}
    for name, chunks in histories.items():
        stream = Stream(open_deployment.http, f"{prefix}{name}", content_type)
        append_chunks(stream, chunks)
        response = select_response(Viewer(console.open(open_deployment, stream.route)))
        expect(response.locator("p")).to_have_text("Answer")
