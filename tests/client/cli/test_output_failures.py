"""Tests for commands whose output is full, closed or stalled."""

import contextlib
import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client.cli import main
from tests.support.server_process import LOOPBACK, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")]

TIMEOUT_S = 60
CLI = [sys.executable, "-m", "durable_streams_client.cli"]


@pytest.fixture
def path(server, monkeypatch, tmp_path):
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    monkeypatch.chdir(tmp_path)
    return uuid4().hex


def run_in_shell(script, *argv):
    command = ["bash", "-c", script, "bash", *CLI, *argv]
    return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False)


@contextlib.contextmanager
def cancel_job(path, script, grace):
    """Yield the runner of a script, after cancelling its job. The script creates the file ``ready`` first."""
    command = [*CLI, "run", path, "--grace", grace, "--", "sh", "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as runner:
        try:
            wait_until(Path("ready").exists, "the command has not started")
            assert main.main(["close", path]) == 0
            yield runner
        finally:
            runner.kill()


@pytest.mark.parametrize(("status", "code", "job"), [(0, 1, "completed"), (3, 3, "failed: exit status 3")])
def test_run_fails_on_full_disk_and_stores_the_whole_log(path, capfd, status, code, job):
    result = run_in_shell('"$@" >/dev/full', "run", path, "--", "sh", "-c", f"seq 200000; exit {status}")
    assert result.returncode == code
    assert result.stderr.count(b"No space left on device") == 1
    assert main.main(["logs", path]) == 0
    out, err = capfd.readouterr()
    assert (len(out.split()), err) == (200_000, f"attempt 1, {job}\n")


@pytest.mark.parametrize("kind", ["terminal", "socket"])
def test_run_succeeds_after_its_reader_has_left(path, kind):
    reader, writer = os.openpty() if kind == "terminal" else (end.detach() for end in socket.socketpair())
    with subprocess.Popen([*CLI, "run", path, "--", "seq", "200000"], stdout=writer) as runner:
        os.close(writer)
        assert os.read(reader, 1) == b"1"
        os.close(reader)
        assert runner.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_command_fails_if_only_a_part_of_its_last_write_fits(path, unbuffered):
    assert main.main(["append", path, "--create", "x" * 2000]) == 0
    result = run_in_shell(f'ulimit -f 1; PYTHONUNBUFFERED={unbuffered} "$@" >file', "read", path)
    assert Path("file").stat().st_size == 1024
    assert (result.returncode, result.stderr) == (1, b"durable-streams: error: File too large\n")


def test_command_fails_if_its_buffered_output_does_not_fit(path):
    result = run_in_shell('"$@" >/dev/full', "--help")
    assert (result.returncode, result.stderr) == (1, b"durable-streams: error: No space left on device\n")


def test_run_prints_all_output_of_a_cancelled_command(path):
    close = shlex.join([*CLI, "close", path])
    # The command is writing when its job is cancelled, and its cleanup writes more than the runner buffers.
    writer = "i=0; while [ ! -e stop ]; do i=$((i + 1)); echo $i; done; echo $i >count; seq 1000000; echo bye >&2"
    script = f"trap ': >stop' TERM; {close} >/dev/null 2>&1 & {writer}"
    result = run_in_shell('"$@"', "run", path, "--grace", "1m", "--", "sh", "-c", script)
    assert result.returncode == 1
    expected = subprocess.check_output(["sh", "-c", "seq $(cat count); seq 1000000"])
    assert (len(result.stdout), hash(result.stdout)) == (len(expected), hash(expected))
    assert result.stderr.startswith(b"bye\ndurable-streams: error: ")


def test_stalled_reader_delays_neither_cleanup_nor_exit(path):
    script = "trap 'seq 300000; echo clean >&2; exit' TERM; sleep 600 & seq 30000; : >ready; wait"
    with cancel_job(path, script, grace="10m") as runner:
        assert runner.wait(TIMEOUT_S) == 1
        assert runner.stderr.readline() == b"clean\n"


def test_stalled_reader_does_not_delay_sigkill_and_the_buffer_is_limited(path):
    script = "trap 'echo stopping >&2; head -c 20000000 /dev/zero; : >finished' TERM; sleep 600 & : >ready; wait"
    with cancel_job(path, script, grace="0.5s") as runner:
        assert runner.wait(TIMEOUT_S) == 1
        assert runner.stderr.readline() == b"stopping\n"
    assert not Path("finished").exists()
