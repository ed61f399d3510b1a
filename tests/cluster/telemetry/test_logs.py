"""Log formatting: each record is one line, whatever client input it contains."""

import io
import json
import logging
from collections.abc import Iterator

import pytest

from durable_streams_cluster.telemetry import logs

EVIL = "a\r\n2024-01-01 INFO forged\x1b[2J\x85\u2028\u202e\ud800\x00"


@pytest.fixture(autouse=True)
def _process_logging() -> Iterator[None]:
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    yield
    root.handlers[:], root.level, logging.raiseExceptions = before


def logged(style: str, level: str = "info") -> str:
    stream = io.StringIO()
    logs.configure(style, level, stream)
    log = logging.getLogger("durable_streams_cluster.http_api.app")
    log.debug("quiet")
    log.info("append to %s", EVIL, extra={"fields": {"path": EVIL, "level": "forged"}})
    log.error("failed", exc_info=RuntimeError(EVIL))
    return stream.getvalue()


def test_json_is_one_object_a_line() -> None:
    rows = [json.loads(row) for row in logged("json").split("\n")[:-1]]
    assert len(rows) == 2
    assert rows[0]["message"] == f"append to {EVIL}"
    assert (rows[0]["path"], rows[0]["level"], rows[0]["logger"]) == (
        EVIL,
        "info",
        "durable_streams_cluster.http_api.app",
    )
    assert rows[0]["time"].endswith("Z")
    assert "RuntimeError" in rows[1]["exception"]


def test_text_forges_nothing() -> None:
    text = logged("text")
    assert all(char.isprintable() or char == "\n" for char in text)
    first, second, *trace = text.splitlines()
    assert (
        " INFO    http_api.app: append to a\\r\\n2024-01-01 INFO forged\\x1b[2J\\x85\\u2028\\u202e\\ud800\\x00 path=a"
        in first
    )
    assert " ERROR   http_api.app: failed" in second
    assert trace == ["    RuntimeError: a\\r", "    2024-01-01 INFO forged\\x1b[2J\\x85\\u2028\\u202e\\ud800\\x00"]
    text.encode("utf-8")


def test_the_level_decides() -> None:
    assert "quiet" in logged("text", "debug")
    assert "append" not in logged("text", "error")


def test_a_closed_stream_does_not_reach_the_node() -> None:
    stream = io.StringIO()
    logs.configure("text", "info", stream)
    stream.close()
    logging.getLogger().error("discarded")


def test_what_cannot_be_written_is_nobodys_trouble() -> None:
    logs.configure("text", "info", io.StringIO())
    logging.getLogger("x").info("%d bytes", "many")
    assert logs.recent() == ""


def test_the_newest_lines_are_kept_as_they_were_written() -> None:
    written = logged("text")
    assert logs.recent() == written.replace("\ud800", "\\ud800")
    log = logging.getLogger("durable_streams_cluster.x")
    for number in range(logs.RECENT_LINES):
        log.warning("line %d %s", number, "x" * 2 * logs.RECENT_CHARS)
    kept = logs.recent().split("\n")[:-1]
    assert len(kept) == logs.RECENT_LINES
    assert all(len(line) <= logs.RECENT_CHARS for line in kept)
    assert " line 0 " in kept[0]
