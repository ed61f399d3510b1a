"""Times and offsets, AI responses, long paths, small screens and the banner for cluster problems."""

import json
import re
import subprocess
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.console.harness import HOSTILE, Console, Deployment, expect, write_auth_file
from tests.e2e.console.streams import create_stream, list_link, stream_link
from tests.e2e.console.test_cluster import STATUS, health, member_row, replace_status
from tests.e2e.console.test_viewer import Stream, Viewer
from tests.support.cluster_process import running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, running

pytestmark = pytest.mark.nightly(part="console")


def use_phone(console: Console) -> None:
    console.page.set_viewport_size({"width": 390, "height": 800})


def go_to(viewer: Viewer, text: str) -> None:
    viewer.button("Go to").click()
    viewer.page.get_by_label("Time or offset").fill(text)
    viewer.page.keyboard.press("Enter")


def local_time(append: dict[str, Any]) -> str:
    return datetime.fromisoformat(append["time"]).astimezone().strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]


def test_shows_and_finds_times_and_offsets_through_gateway_to_shards(console: Console, tmp_path: Path) -> None:
    auth_file = str(write_auth_file(tmp_path))
    with (
        running_cluster(1, tmp_path, shards=2, auth_file=auth_file) as cluster,
        running(GatewayServer(tmp_path / "gateway", cluster.targets, ["--auth-file", auth_file])) as gateway,
        (deployment := Deployment({"n1": gateway}, has_auth=True)).http as http,
    ):
        for path in (cluster.path_on(0), cluster.path_on(1)):
            stream = Stream(http, path)
            stream.append_json([0, 1])
            viewer = Viewer(console.open(deployment, stream.route, token=deployment.token(read=path)))
            stream.append_json(range(2, 400))
            first, second = http.get(stream.url, params={"view": "appends"}).raise_for_status().json()
            expect(viewer.rows.last).to_have_text("399")
            expect(viewer.rows.last).to_have_attribute("data-time", local_time(second).split()[1])
            expect(viewer.rows.last).to_have_attribute("data-offset", re.compile(r"\d_3$"))

        short_offset = str(viewer.rows.last.get_attribute("data-offset"))
        targets = [(short_offset, "2"), (first["time"], "0"), (local_time(second), "2"), ("-1", "0")]
        for text, message in [*targets, (second["offset"], "2"), (first["offset"], "0")]:
            go_to(viewer, text)
            expect(viewer.rows.first).to_have_text(message)
        expect(viewer.status).to_have_text("Paused")
        dialog = viewer.page.get_by_role("dialog")
        viewer.rows.nth(1).click()
        expect(dialog.locator("dd")).to_have_text([local_time(first), first["offset"], first["nextOffset"]])
        console.screenshot("viewer-message")
        for text, error in (("soon", "neither a time nor an offset"), ("2999-01-01", "no message at or after")):
            viewer.page.keyboard.press("Escape")
            go_to(viewer, text)
            expect(dialog.get_by_role("alert")).to_contain_text(error)
        viewer.page.keyboard.press("Escape")
        viewer.button("Latest").click()
        expect(viewer.rows.last).to_have_text("399")


def test_joins_whole_response_and_follows_it(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}chat")
    stream.append_json([{"type": "reasoning-delta", "id": "0", "delta": HOSTILE}, None])
    words = [f"word{number} " for number in range(400)]
    stream.append_json({"type": "text-delta", "id": "0", "delta": word} for word in words)
    viewer = Viewer(console.open(open_deployment, stream.route))
    viewer.select_view("Response")
    parts = viewer.root.get_by_role("region", name="Response").locator("p")
    expect(parts).to_have_text([HOSTILE, "".join(words)])
    stream.append_json([{"type": "start"}, {"type": "text-delta", "id": "0", "delta": "Next"}])
    expect(parts.last).to_have_text("Next")
    console.check_accessibility()
    viewer.select_view("JSON")
    expect(viewer.rows.last).to_contain_text('"delta":"Next"')
    expect(viewer.status).to_have_text("Live")


def test_joins_server_sent_events_of_each_format(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}events", "text/event-stream")
    chunks = [
        {"type": "TEXT_MESSAGE_CONTENT", "messageId": "m", "delta": "a"},
        {"type": "response.output_text.delta", "item_id": "i", "delta": "b"},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "c"}},
        {"id": "c", "choices": [{"index": 0, "delta": {"content": "d"}}]},
    ]
    line_ends = ["\r", "\r\n", "\n", "\n"]
    events = "".join(f"data: {json.dumps(chunk)}{end}{end}" for chunk, end in zip(chunks, line_ends, strict=True))
    stream.append(events + events[:20])
    viewer = Viewer(console.open(open_deployment, stream.route))
    expect(viewer.rows.first).to_have_attribute("data-offset", "0_0")
    viewer.select_view("Response")
    stream.append(events[20:] + "data: [DONE]\n\n")
    expect(viewer.root.get_by_role("region", name="Response").locator("p")).to_have_text(["aa", "bb", "cc", "dd"])


def test_shows_errors_refusals_and_whole_parts(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}failures")
    stream.append_json([{"type": "tool-input-available", "toolCallId": "a", "input": {"city": "Oslo"}}])
    viewer = Viewer(console.open(open_deployment, stream.route))
    viewer.select_view("Response")
    stream.append_json(
        [
            {"type": "tool-input-delta", "toolCallId": "b", "inputTextDelta": "[1,"},
            {"type": "tool-input-available", "toolCallId": "b", "input": [1, 2]},
            {"type": "TEXT_MESSAGE_CHUNK", "messageId": "m", "delta": "con"},
            {"type": "TEXT_MESSAGE_CHUNK", "delta": "tinued"},
            {"id": "c", "choices": [{"index": 0, "delta": {"refusal": "No"}}]},
            {"type": "error", "errorText": HOSTILE},
            {"type": "RUN_ERROR", "message": "AG-UI"},
            {"type": "error", "error": {"message": "Anthropic"}},
            {"error": {"message": "Chat Completions"}},
            {"type": "response.failed", "response": {"error": {"message": "Responses"}}},
            {"type": "error"},
        ]
    )
    errors = [HOSTILE, "AG-UI", "Anthropic", "Chat Completions", "Responses", '{"type":"error"}']
    labels = ["Tool input"] * 2 + ["Assistant", "Refusal"] + ["Error"] * len(errors)
    response = viewer.root.get_by_role("region", name="Response")
    expect(response.locator("p")).to_have_text(['{"city":"Oslo"}', "[1,2]", "continued", "No", *errors])
    expect(response.locator("small")).to_have_text(labels)


def test_go_to_rejects_nonexistent_date(console: Console, open_deployment: Deployment, prefix: str) -> None:
    stream = Stream(open_deployment.http, f"{prefix}dates")
    stream.append_json([1])
    viewer = Viewer(console.open(open_deployment, stream.route))
    dialog = viewer.page.get_by_role("dialog")
    for text in ("2026-02-30", "2025-02-29 10:00", "2026-04-31T10:00:00Z"):
        go_to(viewer, text)
        expect(dialog.get_by_role("alert")).to_contain_text("does not exist")
        viewer.page.keyboard.press("Escape")
    go_to(viewer, "2024-02-29T23:30:00-05:00")
    expect(dialog).to_be_hidden()


def test_phone_keeps_both_ends_of_path_and_title_size_and_time(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    path = f"{prefix}{'a-long-name-' * 10}run-0042"
    create_stream(open_deployment, path, "[12345]", {"user": "ada" * 30, "title": "Explain Raft"})
    use_phone(console)
    page = console.open(open_deployment, list_link(prefix))
    for field in (page.get_by_text(re.compile("^title: Explain Raft")), page.get_by_text("5 B"), page.locator("time")):
        expect(field).to_be_in_viewport(ratio=1)
    for address in (list_link(prefix), stream_link(path)):
        label = console.open(open_deployment, address).locator(".path")
        expect(label).to_be_in_viewport(ratio=1)
        assert label.evaluate("({ firstChild }) => firstChild.scrollWidth > firstChild.clientWidth")
        assert label.evaluate("(label) => label.scrollWidth - label.clientWidth") <= 2
        label.select_text()
        assert page.evaluate("getSelection().toString()") == path


def test_first_screen_names_failing_node(console: Console, open_deployment: Deployment) -> None:
    use_phone(console)
    with open_deployment.killed("n3"):
        for address in ("", "#/cluster"):
            expect(console.open(open_deployment, address).get_by_text("Node n3 is unreachable.")).to_be_in_viewport()
        members = console.page.get_by_role("table", name="Members")
        expect(members.get_by_role("row")).to_have_count(3)
        assert members.evaluate("({ parentElement }) => parentElement.scrollWidth <= parentElement.clientWidth")
        console.screenshot("cluster-phone")
    expect(console.page.get_by_text("Node n3 is")).to_be_hidden()


def test_shows_read_only_and_sealed_deployment(console: Console, empty_deployment: Deployment) -> None:
    target = f"{LOOPBACK}:{empty_deployment.servers['n1'].ports['grpc']}"
    command = [sys.executable, "-m", "durable_streams_client.cli", "admin", "read-only", "on", "--target", target]
    subprocess.run(command, check=True, timeout=60)
    expect(console.open(empty_deployment).get_by_text("The deployment is read-only.")).to_be_visible()
    page = console.open(empty_deployment, "#/cluster")
    expect(health(page)).to_have_text("Read-only")
    expect(member_row(page, "n1")).to_contain_text("Ready")
    console.screenshot("cluster-read-only")

    status = empty_deployment.http.get(STATUS).json()
    status["shards"][0]["writeMode"] = "sealed"
    replace_status(page, status)
    expect(health(page)).to_have_text("Sealed")
    expect(page.get_by_text("The deployment is sealed.")).to_be_visible()
