"""Log formatting: each record is one line, whatever client input it contains."""

import io
import json
import logging
from collections.abc import Iterator

import pytest

from durable_streams_cluster.telemetry import logs
from durable_streams_common.log_format import MAX_FIELD_CHARS

INJECTION = "a\r\n2024-01-01 INFO forged\x1b[2J\x85\u2028\u202e\ud800\x00"


@pytest.fixture(autouse=True)
def _process_logging() -> Iterator[None]:
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    yield
    root.handlers[:], root.level, logging.raiseExceptions = before


def log_samples(style: str, level: str = "info") -> str:
    stream = io.StringIO()
    logs.configure(style, level, stream)
    log = logging.getLogger("durable_streams_cluster.http_api.app")
    log.debug("quiet")
    log.info("append to %s", INJECTION, extra={"fields": {"path": INJECTION, "level": "forged"}})
    log.error("failed", exc_info=RuntimeError(INJECTION))
    return stream.getvalue()


def test_json_format_is_one_object_per_line() -> None:
    rows = [json.loads(row) for row in log_samples("json").split("\n")[:-1]]
    assert len(rows) == 2
    assert rows[0]["message"] == f"append to {INJECTION}"
    assert (rows[0]["path"], rows[0]["level"], rows[0]["logger"]) == (
        INJECTION,
        "info",
        "durable_streams_cluster.http_api.app",
    )
    assert rows[0]["time"].endswith("Z")
    assert "RuntimeError" in rows[1]["exception"]


def test_text_format_escapes_control_characters() -> None:
    text = log_samples("text")
    assert all(char.isprintable() or char == "\n" for char in text)
    first, second, *trace = text.splitlines()
    assert (
        " INFO    http_api.app: append to a\\r\\n2024-01-01 INFO forged\\x1b[2J\\x85\\u2028\\u202e\\ud800\\x00 path="
        in first
    )
    assert " ERROR   http_api.app: failed" in second
    assert trace == ["    RuntimeError: a\\r", "    2024-01-01 INFO forged\\x1b[2J\\x85\\u2028\\u202e\\ud800\\x00"]
    text.encode("utf-8")


@pytest.mark.parametrize(
    ("value", "written"),
    [
        ("n1,n2", "n1,n2"),
        (7, "7"),
        ("", '""'),
        ("disk write stalled", '"disk write stalled"'),
        ('x" peer="forged', r'"x\" peer=\"forged"'),
        ("ends with \\", r'"ends with \\"'),
        ("two\nlines", r'"two\nlines"'),
    ],
)
def test_text_format_quotes_ambiguous_field_values(value: object, written: str) -> None:
    stream = io.StringIO()
    logs.configure("text", "info", stream)
    logging.getLogger("x").info("event", extra={"fields": {"reason": value, "term": 2}})
    assert stream.getvalue().endswith(f" x: event reason={written} term=2\n")


@pytest.mark.parametrize("style", ["text", "json"])
def test_truncates_long_field_values(style: str) -> None:
    stream = io.StringIO()
    longest = "a" * MAX_FIELD_CHARS
    logs.configure(style, "info", stream)
    logging.getLogger("x").info("event", extra={"fields": {"path": longest, "error": "b" * 100_000}})
    line = stream.getvalue()
    assert len(line) < 3 * MAX_FIELD_CHARS
    assert f'"{"b" * MAX_FIELD_CHARS}... (100000 characters)"' in line
    assert longest in line
    assert f"{longest}..." not in line


def test_filters_by_level() -> None:
    assert "quiet" in log_samples("text", "debug")
    assert "append" not in log_samples("text", "error")


def test_closed_stream_does_not_raise() -> None:
    stream = io.StringIO()
    logs.configure("text", "info", stream)
    stream.close()
    logging.getLogger().error("discarded")


def test_unformattable_record_is_dropped() -> None:
    logs.configure("text", "info", io.StringIO())
    logging.getLogger("x").info("%d bytes", "many")
    assert logs.recent_lines() == ""


def test_ring_buffer_holds_recent_lines() -> None:
    written = log_samples("text")
    assert logs.recent_lines() == written.replace("\ud800", "\\ud800")
    log = logging.getLogger("durable_streams_cluster.x")
    for number in range(logs.RECENT_LINES):
        log.warning("line %d %s", number, "x" * 2 * logs.RECENT_CHARS)
    lines = logs.recent_lines().split("\n")[:-1]
    assert len(lines) == logs.RECENT_LINES
    assert all(len(line) <= logs.RECENT_CHARS for line in lines)
    assert " line 0 " in lines[0]
