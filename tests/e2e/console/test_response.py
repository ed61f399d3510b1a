"""The Response view, which must show the whole text or say what is missing."""

import json
from itertools import batched
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.console.harness import Console, Deployment, expect
from tests.e2e.console.test_viewer import MIB, Stream, Viewer, change

if TYPE_CHECKING:
    from playwright.sync_api import Locator

pytestmark = pytest.mark.nightly(part="console")

NDJSON = "application/x-ndjson"
CONTENT_TYPES = ["application/json", NDJSON]


def delta(text: str, **fields: str) -> dict[str, Any]:
    return {"type": "text-delta", "id": "0", "delta": text, **fields}


def append_chunks(stream: Stream, chunks: list[dict[str, Any]], per_append: int = 100) -> None:
    for batch in batched(chunks, per_append, strict=False):
        if stream.headers["Content-Type"] == NDJSON:
            stream.append("".join(f"{json.dumps(chunk)}\n" for chunk in batch))
        else:
            stream.append_json(batch)


def select_response(viewer: Viewer) -> Locator:
    viewer.select_view("Response")
    return viewer.root.get_by_role("region", name="Response")


def expect_parts(response: Locator, parts: list[tuple[str, str]]) -> None:
    """Wait until the view shows exactly these labels and texts."""
    expect(response.locator("p")).to_have_text([text for _, text in parts])
    expect(response.locator("small")).to_have_text([label for label, _ in parts])


def test_shows_whole_text_after_pause_and_follows_it(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    stream = Stream(open_deployment.http, f"{prefix}long")
    lines = [f"token{number}\n" for number in range(14_000)]
    append_chunks(stream, [{"id": "c" * 200, "choices": [{"delta": {"content": line}}]} for line in lines], 500)
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.status).to_have_text("Live")  # An earlier pause would cancel the read that finds the Response view.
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


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
def test_has_tab_however_many_chunks_follow_the_text(console, open_deployment, prefix, content_type):
    stream = Stream(open_deployment.http, f"{prefix}data", content_type)
    data = [{"type": "data-progress", "data": 1}] * 12_000
    append_chunks(stream, [*data[:400], delta("Answer")])
    append_chunks(stream, data[:400], 1)
    append_chunks(stream, data, 1000)
    append_chunks(stream, [change("upsert", "row", 1)] * 301, 1)
    expect_parts(select_response(Viewer(console.open(open_deployment, stream.route))), [("Text", "Answer")])


def test_keeps_digits_of_tool_input(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}numbers")
    inputs = ['{"id":1234567890123456789}', "[0.12345678901234567890,1]", "[1e400]"]
    for number, text in enumerate(inputs):
        stream.append(f'{{"type":"tool-input-available","toolCallId":"{number}","input":{text}}}')
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect_parts(response, [("Tool input", text) for text in inputs])


def test_orders_parts_of_chat_completions(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}completions")
    thinking = {"type": "thinking", "thinking": [{"type": "text", "text": "Hmm"}]}
    deltas = [
        {"content": [thinking, {"type": "text", "text": "Let "}, None, {"type": "image_url"}]},
        {"content": "me look."},
        {"tool_calls": [{"index": 0, "id": "a", "function": {"name": "search", "arguments": "[1"}}]},
        {"tool_calls": [{"index": 0, "function": {"arguments": "]"}}]},
        {"tool_calls": [{"index": 0, "id": "b", "function": {"name": "search", "arguments": "[2]"}}]},
        {"content": [{"type": "text", "text": "Done."}, {"type": "refusal", "refusal": "No"}]},
    ]
    stream.append_json({"id": "c", "choices": [{"index": 0, "delta": fields}]} for fields in deltas)
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    calls = [("Tool input", "[1]"), ("Tool input", "[2]")]
    expect_parts(
        response, [("Reasoning", "Hmm"), ("Text", "Let me look."), *calls, ("Text", "Done."), ("Refusal", "No")]
    )


def test_snapshot_replaces_messages_of_ag_ui(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}agent")
    run = [{"type": "RUN_STARTED"}, {"type": "TEXT_MESSAGE_CONTENT", "messageId": "m", "delta": "Draft"}]
    stream.append_json([*run, {"type": "RUN_FINISHED"}, *run])
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect_parts(response, [("Assistant", "Draft"), ("Assistant", "Draft")])
    messages = [
        {"id": "q", "role": "user", "content": [{"type": "text", "text": "Question"}]},
        {"id": "r", "role": "reasoning", "content": "Hmm"},
        {"id": "a", "role": "assistant", "toolCalls": [{"id": "call", "function": {"arguments": "{}"}}]},
        {"id": "t", "role": "tool", "toolCallId": "call", "content": "Found"},
        {"id": "m", "role": "assistant", "content": "Final"},
    ]
    stream.append_json([{"type": "MESSAGES_SNAPSHOT", "messages": messages}, run[1] | {"delta": " text"}])
    expect_parts(
        response, [("User", "Question"), ("Reasoning", "Hmm"), ("Tool input", "{}"), ("Assistant", "Final text")]
    )


def test_joins_chat_completions_whose_chunks_have_different_ids(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}ids")
    start = {"role": "assistant", "content": ""}
    deltas = [start, {"content": "Hel"}, start | {"content": "lo "}, {"content": "world"}, start, {"content": "Next"}]
    stream.append_json({"id": str(n), "choices": [{"index": 0, "delta": fields}]} for n, fields in enumerate(deltas))
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect_parts(response, [("Text", "Hello world"), ("Text", "Next")])


def test_shows_line_ends_isolates_and_invalid_tool_input_as_text(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}prose")
    error = {"type": "tool-input-error", "toolCallId": "a", "input": '{"city": "Os', "errorText": "Invalid JSON"}
    stream.append_json([delta("one\r"), delta("\ntwo \u2067\u05d0\u2069 \u202e"), error])
    response = select_response(Viewer(console.open(open_deployment, stream.route)))
    expect(response.locator("p")).to_have_count(3)
    texts = ["one\r\ntwo \u2067\u05d0\u2069 \ufffd", '{"city": "Os', "Invalid JSON"]
    assert response.locator("p").all_text_contents() == texts
