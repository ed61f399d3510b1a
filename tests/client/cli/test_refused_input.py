"""Tests that refused input names a remedy and leaves no empty stream, on a node with a low ``max-append-bytes``."""

import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import CreateResult, Stream, errors
from durable_streams_client.cli import main
from durable_streams_client.types import ZERO_OFFSET
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.integration

LIMIT_BYTES = 50 * 1024
LARGE = b'"%b"\n' % (b"x" * 6 * LIMIT_BYTES)
Run = Callable[..., tuple[int, str]]


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", "--max-append-bytes", str(LIMIT_BYTES)) as node:
        yield node


@pytest.fixture
def run(target: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command, and returns its exit code and all its output."""

    def command(*argv: str, stdin: bytes = b"") -> tuple[int, str]:
        (tmp_path / "input").write_bytes(stdin)
        with (tmp_path / "input").open() as source:
            monkeypatch.setattr(sys, "stdin", source)
            code = main.main([*argv, "--target", target], {})
        return code, "".join(capfd.readouterr())

    return command


@pytest.mark.parametrize(
    ("command", "data", "expected"),
    [
        ("append --create", LARGE, "use import, or raise the server's max-append-bytes"),
        ("append --create --close", LARGE, "use import, or raise the server's max-append-bytes"),
        ("append --create --seq 1", LARGE, "use import, or raise the server's max-append-bytes"),
        ("append --create --lines", LARGE, "Use import, or raise the server's max-append-bytes"),
        ("append --create", b"", "must not be empty"),
        ("append --create --if-match 0000000000000001_0000000000000000", b"x", "--if-match cannot match"),
        ("append --create --json", b"{", "not JSON"),
        ("append --create --json", "{}".encode("utf-16"), "UTF-"),
        ("append --create --batch-json", b"[1,", "not JSON"),
        ("append --create --batch-json", b"[ ]\n", "empty array"),
        ("append --create --json --lines --close --lease 10s", b"\n{\n", "line 2 is not JSON"),
        ("import --json", LARGE, "max-append-bytes"),
        ("import --json", b"{\n", "line 1 is not JSON"),
        ("import --json", "{}\n".encode("utf-16"), "UTF-"),
        ("import --content-type text/plain --format delimited", b"\0\0\0\5ab", "truncated record"),
    ],
    ids=lambda value: str(value)[:50],
)
def test_refused_input_creates_no_stream(run: Run, command: str, data: bytes, expected: str) -> None:
    path = uuid4().hex
    code, output = run(*command.split(), path, stdin=data)
    assert code in (1, 2)
    assert expected in output
    assert run("head", path)[0] == 3


def test_only_first_writer_matches_offset_of_empty_stream(run: Run) -> None:
    path = uuid4().hex
    assert run("append", path, "--create", "--if-match", ZERO_OFFSET, "first")[0] == 0
    assert run("append", path, "--create", "--if-match", ZERO_OFFSET, "second")[0] != 0
    assert run("export", path) == (0, "first")


def test_closing_append_succeeds_if_proxy_repeats_create(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    create = Stream.create

    async def create_twice(stream: Stream, **options: Any) -> CreateResult:
        await create(stream, **options)
        return await create(stream, **options)

    monkeypatch.setattr(Stream, "create", create_twice)
    path = uuid4().hex
    assert run("append", path, "--create", "--close", "once")[0] == 0
    assert run("export", path) == (0, "once")


def test_refused_input_keeps_existing_stream(run: Run) -> None:
    path = uuid4().hex
    assert run("append", path, "--create", "kept")[0] == 0
    assert run("append", path, "--create", "--close", stdin=LARGE)[0] == 1
    assert run("append", path, "--create", "--close", "!")[0] == 0
    assert run("export", path) == (0, "kept!")


@pytest.mark.parametrize(
    ("content_type", "data"), [("text/plain", LARGE), ("application/json", b"1234567\n" * 40_000)], ids=["raw", "json"]
)
def test_import_stays_below_low_limit(run: Run, content_type: str, data: bytes) -> None:
    path = uuid4().hex
    for _ in range(2):
        assert run("import", path, "--content-type", content_type, stdin=data) == (0, "")
    assert run("export", path) == (0, 2 * data.decode())


@pytest.mark.parametrize("command", ["append --lines --create", "import --json"])
def test_creates_stream_while_input_is_silent(target: str, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    path = uuid4().hex
    read_fd, write_fd = os.pipe()
    with os.fdopen(read_fd) as source, ThreadPoolExecutor() as pool, os.fdopen(write_fd, "w"):
        monkeypatch.setattr(sys, "stdin", source)
        writer = pool.submit(main.main, [*command.split(), path, "--target", target], {})
        while main.main(["head", path, "--target", target], {}) != 0:
            assert not writer.done()
    assert writer.result() == 0


@pytest.mark.parametrize("suffix", ["", "/", "/*"])
def test_export_of_prefix_says_that_it_takes_one_stream(run: Run, suffix: str) -> None:
    prefix = uuid4().hex
    assert run("create", f"{prefix}/1")[0] == 0
    code, output = run("export", prefix + suffix)
    assert code != 0
    assert "export takes one stream" in output


@pytest.mark.parametrize("command", ["read", "read --live", "tail", "logs", "head", "export"])
def test_read_error_says_that_missing_stream_may_have_expired(run: Run, command: str) -> None:
    code, output = run(*command.split(), "missing")
    assert code == 3
    assert "may have expired" in output


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_write_error_advises_creating_missing_stream(run: Run, options: list[str]) -> None:
    code, output = run("append", "missing", "1", *options)
    assert code == 3
    assert "create it" in output


def test_import_repeats_a_size_probe_whose_response_is_lost(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    append = Stream.append
    lost_responses = [errors.OutcomeUnknownError("the connection was closed")]

    async def lose_first_response(self: Stream, *args: Any, **kwargs: Any) -> Any:
        if lost_responses:
            raise lost_responses.pop()
        return await append(self, *args, **kwargs)

    monkeypatch.setattr(Stream, "append", lose_first_response)
    assert run("import", uuid4().hex, "--content-type", "text/plain", stdin=LARGE) == (0, "")
    assert not lost_responses
