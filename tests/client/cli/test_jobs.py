"""The commands ``run`` and ``logs``, as processes against a real node."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client.cli import main
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration

TIMEOUT_S = 60
CLI = [sys.executable, "-m", "durable_streams_client.cli"]
WAITS = ["--", "sh", "-c", "echo $$; exec sleep 600"]
Capture = pytest.CaptureFixture[bytes]


@pytest.fixture
def path(server: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    return uuid4().hex


def call(capture: Capture, *argv: str) -> tuple[int, bytes, bytes]:
    code = main.main(argv)
    out, err = capture.readouterr()
    return code, out, err


@contextlib.contextmanager
def start(*argv: str, stderr: int = subprocess.PIPE) -> Iterator[tuple[subprocess.Popen[bytes], bytes]]:
    """Yield the process and its first line."""
    with subprocess.Popen([*CLI, *argv], stdout=subprocess.PIPE, stderr=stderr) as process:
        try:
            assert process.stdout is not None
            yield process, process.stdout.readline()
        finally:
            process.kill()


def test_prints_and_stores_output_byte_for_byte(path: str, target: str, tmp_path: Path, capfdbinary: Capture) -> None:
    data = b"\x1b[31m1%\r2%\xff\x00\r\n" + "日本語".encode() * 300_000
    (tmp_path / "data").write_bytes(data)
    command = ["sh", "-c", 'cat -- "$0"', str(tmp_path / "data")]
    assert call(capfdbinary, "run", "--ttl", "1h", path, "--target", target, "--", *command) == (0, data, b"")
    assert call(capfdbinary, "logs", path, "--exit-status") == (0, data, b"attempt 1, completed\n")


def test_keeps_standard_error_apart(path: str, capfdbinary: Capture) -> None:
    assert call(capfdbinary, "run", path, "--", "sh", "-c", "echo out; echo err >&2") == (0, b"out\n", b"err\n")
    assert sorted(call(capfdbinary, "logs", path)[1].split()) == [b"err", b"out"]


def test_keeps_order_of_merged_outputs(path: str, capfdbinary: Capture) -> None:
    with start("run", path, "--", "sh", "-c", "echo 1 >&2; echo 2; echo 3 >&2; echo 4", stderr=subprocess.STDOUT):
        assert call(capfdbinary, "logs", path)[1] == b"1\n2\n3\n4\n"


@pytest.mark.parametrize(
    ("command", "code", "reason"),
    [
        (["sh", "-c", "exit 3"], 3, "exit status 3"),
        (["sh", "-c", "kill -9 $$"], 137, "signal 9"),
        (["/no/such/program"], 127, "FileNotFoundError"),
        ([os.devnull], 126, "PermissionError"),
    ],
)
def test_failure_ends_the_job(path: str, capfdbinary: Capture, command: list[str], code: int, reason: str) -> None:
    assert call(capfdbinary, "run", path, "--", *command)[0] == code
    status = f"attempt 1, failed: {reason}\n".encode()
    assert call(capfdbinary, "logs", path) == (0, b"", status)
    assert call(capfdbinary, "logs", path, "--exit-status") == (1, b"", status)
    code, out, err = call(capfdbinary, "run", path, "--", "echo", "again")
    assert (code, out) == (122, b"")
    assert b"already ended as failed" in err


def test_retryable_failure_allows_another_attempt(path: str, capfdbinary: Capture) -> None:
    assert call(capfdbinary, "run", path, "--retryable", "--ttl", "1h", "--", "false")[0] == 1
    assert call(capfdbinary, "run", path, "--", "echo", "second")[0] == 0
    assert call(capfdbinary, "logs", path) == (0, b"second\n", b"attempt 2, completed\n")


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_refuses_stream_that_is_not_a_job(path: str, capfdbinary: Capture, options: list[str]) -> None:
    assert call(capfdbinary, "append", path, "1", "--create", *options)[0] == 0
    code, out, err = call(capfdbinary, "run", path, "--", "echo", "started")
    assert (code, out) == (2, b"")
    assert b"use another path" in err


def test_logs_suggests_tail_for_text_stream(path: str, capfdbinary: Capture) -> None:
    assert call(capfdbinary, "append", path, "text", "--create")[0] == 0
    assert f"durable-streams tail {path}".encode() in call(capfdbinary, "logs", path)[2]


def test_requires_separator_before_command(path: str, capfdbinary: Capture) -> None:
    code, _, err = call(capfdbinary, "run", path, "make", "-j4")
    assert code == 2
    assert b"put it after --" in err


def test_refuses_to_run_on_windows(path: str, capfdbinary: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    code, _, err = call(capfdbinary, "run", path, "--", "true")
    assert code == 2
    assert b"does not run on Windows" in err


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, -signal.SIGINT), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_signal_stops_command_and_keeps_its_last_output(
    path: str, capfdbinary: Capture, number: int, code: int
) -> None:
    script = f"trap 'echo bye; exit 0' {number:d}; echo ready; while :; do sleep 0.1 & wait; done 2>/dev/null"
    with start("run", path, "--", "sh", "-c", script) as (runner, _):
        runner.send_signal(number)
        assert runner.wait(TIMEOUT_S) == code
    assert call(capfdbinary, "logs", path)[1:] == (b"ready\nbye\n", f"attempt 1, failed: signal {number:d}\n".encode())


def test_signal_does_not_wait_for_frozen_cluster() -> None:
    with (
        running_server("--in-memory") as server,
        start("run", "job", "--lease", "2s", "--target", server.url, *WAITS) as (runner, _),
    ):
        assert server.process is not None
        os.kill(server.process.pid, signal.SIGSTOP)
        try:
            runner.terminate()
            assert b"output may not have been stored" in runner.communicate(timeout=TIMEOUT_S)[1]
        finally:
            os.kill(server.process.pid, signal.SIGCONT)
        assert runner.returncode == 128 + signal.SIGTERM


def test_copy_of_completed_job_has_ended(path: str, tmp_path: Path, capfdbinary: Capture) -> None:
    file = str(tmp_path / "job.jsonl")
    for argv in (
        ["run", path, "--", "echo", "done"],
        ["export", path, "-f", file],
        ["import", f"{path}-import", file, "--json"],
        ["fork", path, f"{path}-open"],
        ["fork", path, f"{path}-closed"],
        ["close", f"{path}-closed"],
    ):
        assert call(capfdbinary, *argv)[0] == 0
    for copy in (f"{path}-import", f"{path}-open", f"{path}-closed"):
        code, out, err = call(capfdbinary, "run", copy, "--", "echo", "again")
        assert (code, out) == (122, b"")
        assert b"already ended as completed" in err
        assert call(capfdbinary, "logs", copy, "--exit-status") == (0, b"done\n", b"attempt 1, completed\n")


def test_job_that_was_cancelled_before_its_start_has_ended(path: str, capfdbinary: Capture) -> None:
    for argv in (["create", path, "--json"], ["close", path]):
        assert call(capfdbinary, *argv)[0] == 0
    assert call(capfdbinary, "run", path, "--", "echo", "started")[:2] == (122, b"")


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("seq 300000", {0: False, 10: False, 300_000: True}),
        ("head -c 2000000 /dev/zero | tr '\\0' x", {1: True}),
        ("seq 3", {3: False, 4: False}),
    ],
)
def test_logs_warns_if_it_omits_requested_lines(
    path: str, capfdbinary: Capture, script: str, expected: dict[int, bool]
) -> None:
    assert call(capfdbinary, "run", path, "--", "sh", "-c", script)[0] == 0
    warned = {lines: b"may be missing" in call(capfdbinary, "logs", path, "-n", str(lines))[2] for lines in expected}
    assert warned == expected


def test_cancellation_stops_command(path: str, capfdbinary: Capture) -> None:
    with start("run", path, *WAITS) as (runner, pid):
        assert call(capfdbinary, "close", path)[0] == 0
        assert b"was cancelled" in runner.communicate(timeout=TIMEOUT_S)[1]
        assert runner.returncode == 1
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid), 0)
    assert call(capfdbinary, "logs", path, "--exit-status")[0] == 1


def test_reports_lost_lease(path: str, capfdbinary: Capture) -> None:
    with start("run", path, "--lease", "3s", *WAITS) as (runner, _):
        runner.send_signal(signal.SIGSTOP)
        assert call(capfdbinary, "logs", path)[2].endswith(b"failed: worker lost\n")
        runner.send_signal(signal.SIGCONT)
        assert b"lost its lease" in runner.communicate(timeout=TIMEOUT_S)[1]
        assert runner.returncode == 1


def test_closed_output_changes_neither_job_nor_exit_status(path: str, capfdbinary: Capture) -> None:
    for argv, code in (
        (["run", path, "--", "sh", "-c", "seq 200000; exit 3"], 3),
        (["logs", path, "--exit-status"], 1),
    ):
        with start(*argv, stderr=subprocess.STDOUT) as (process, _):
            assert process.stdout is not None
            process.stdout.close()
            assert process.wait(TIMEOUT_S) == code
    assert len(call(capfdbinary, "logs", path)[1].split()) == 200_000


def test_background_process_does_not_keep_job_running(path: str, capfdbinary: Capture) -> None:
    assert call(capfdbinary, "run", path, "--", "sh", "-c", "sleep 600 >/dev/null & echo done") == (0, b"done\n", b"")
