"""The Log view and the status of a job's stream."""

import pytest

from durable_streams_client import sync
from tests.e2e.console.harness import expect
from tests.e2e.console.streams import stream_link
from tests.e2e.console.test_response import expect_parts
from tests.e2e.console.test_viewer import Stream

pytestmark = pytest.mark.nightly(part="console")


def test_opens_with_the_log_and_follows_the_status(console, open_deployment, prefix):
    with sync.Client(str(open_deployment.http.base_url)) as client:
        job = client.stream(f"{prefix}job")
        job.create(content_type="application/json")
        with pytest.raises(ConnectionError), job.attempt(retry_on=(ConnectionError,)) as attempt:  # noqa: PT012
            attempt.write(b"\x1b[31mfirst\x1b[0m try\r\n")
            raise ConnectionError
        page = console.open(open_deployment, stream_link(job.path))
        log = page.get_by_role("region", name="Log")
        first = [("Attempt 1", "first try"), ("Interrupted", "ConnectionError")]
        expect_parts(log, first)
        expect(page.get_by_text("Job interrupted")).to_be_visible()
        with job.attempt() as attempt:
            attempt.write(b"caf\xc3")
            expect_parts(log, [*first, ("Attempt 2", "caf")])
            attempt.write(b"\xa9\n10%\x1b[3")
            expect_parts(log, [*first, ("Attempt 2", "café 10%")])
            attempt.write(b"2m\r100%\n<b>done</b>")
    expect(page.get_by_text("Job completed")).to_be_visible()
    expect_parts(log, [*first, ("Attempt 2", "café 100% <b>done</b>")])
    assert log.locator("p").last.text_content() == "café\n100%\n<b>done</b>"
    console.check_accessibility()
    console.screenshot("job-log")


def test_closed_job_is_cancelled_and_a_chosen_view_stays(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}cancelled")
    with sync.Client(str(open_deployment.http.base_url)) as client:
        job = client.stream(f"{prefix}cancelled")
        with pytest.raises(KeyError), job.attempt(retry_on=(KeyError,)) as attempt:  # noqa: PT012
            attempt.write(b"line\n")
            raise KeyError
        job.close()
    page = console.open(open_deployment, f"{stream.route}?view=json")
    expect(page.get_by_label("Stream details")).to_contain_text("Attempt 1, cancelled: stream closed")
    expect(page.get_by_role("tab", name="Log")).to_have_attribute("aria-selected", "false")


def test_skips_malformed_records_and_overwritten_text(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}odd")
    texts = [{"$attempt": 1, "text": text} for text in ("bar 1\x1b[2K\x1b[1Gbar 2\n", "get |\b9%\b\bdone")]
    stream.append_json([texts[0], {"$attempt": {"toString": 1}, "status": "running"}, texts[1]])
    log = console.open(open_deployment, stream.route).get_by_role("region", name="Log")
    expect_parts(log, [("Attempt 1", "bar 2 get done")])


def test_job_without_output_shows_its_failure(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}silent")
    stream.append_json(
        [{"$attempt": 1, "status": "running"}, {"$attempt": 1, "status": "failed", "reason": "signal 9"}]
    )
    log = console.open(open_deployment, stream.route).get_by_role("region", name="Log")
    expect_parts(log, [("Failed", "signal 9")])


def test_long_log_lays_out_only_its_visible_end(console, open_deployment, prefix):
    stream = Stream(open_deployment.http, f"{prefix}long")
    stream.append_json([{"$attempt": 1, "text": "line\n" * 10_000}] * 20 + [{"$attempt": 1, "text": "end"}])
    blocks = console.open(open_deployment, stream.route).get_by_role("region", name="Log").locator("p > span")
    expect(blocks.last).to_contain_text("end")
    expect(blocks.last).to_be_in_viewport()
    assert blocks.first.evaluate("(block) => getComputedStyle(block).contentVisibility") == "auto"
