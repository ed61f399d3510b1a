"""A command gets the same input and signals under ``run`` as without it."""

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import sync
from durable_streams_client.cli import main
from durable_streams_client.streams import attempt
from tests.client.cli.keyboard import check_suspension, interrupt_until_exit, is_suspended
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux programs")]

TIMEOUT_S = 60
RUN = [sys.executable, "-m", "durable_streams_client.cli", "run"]
CLEANS_UP = """
import time
try:
    print("ready")
    time.sleep(600)
finally:
    time.sleep(0.3)
    print("clean")
"""
"""A program that does not flush its output, and whose cleanup a second signal would interrupt."""


@pytest.fixture
def address(server: Server) -> str:
    return f"{LOOPBACK}:{server.ports['grpc']}"


@pytest.fixture
def path(address: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> str:
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", address)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    monkeypatch.chdir(tmp_path)
    return uuid4().hex


@contextlib.contextmanager
def start(command: list[str], **options: Any) -> Iterator[tuple[subprocess.Popen[bytes], bytes]]:
    """Yield the process and its first line."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0, **options) as process:
        try:
            assert process.stdout is not None
            yield process, process.stdout.readline()
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("script", "output"),
    [
        ('echo a | "$@" -- cat - <(echo b) /dev/fd/7 7< <(echo c)', b"a\nb\nc\n"),
        ('echo {} | "$@" --metadata @- -- cat', b""),
        ('"$@" -- cat <&-', b""),
        ('"$@" -- cat 0>/dev/null', b""),
    ],
    ids=["redirected", "used for metadata", "closed", "nohup"],
)
def test_command_inherits_input(path: str, script: str, output: bytes) -> None:
    assert subprocess.check_output(["bash", "-c", script, "bash", *RUN, path], timeout=TIMEOUT_S) == output


def test_ctrl_c_on_a_terminal_runs_the_cleanup_and_stops_the_script(path: str) -> None:
    # `cat` would wait forever if it got the terminal.
    command = [*RUN, path, "--grace", "1m", "--", "sh", "-c", 'cat; "$@"; :', "sh", sys.executable, "-c", CLEANS_UP]
    keyboard, terminal = os.openpty()
    script = ["setsid", "--ctty", "bash", "-c", f"{shlex.join(command)}; echo deployed"]
    with (
        open(keyboard, "wb", buffering=0) as keys,
        open(terminal, "rb") as stdin,
        start(script, stdin=stdin) as started,
    ):
        shell, line = started
        assert line == b"ready\n"
        keys.write(b"\x03")
        assert shell.communicate(timeout=TIMEOUT_S)[0] == b"clean\n"
    assert shell.returncode == -signal.SIGINT


def test_nested_command_gets_one_signal(path: str) -> None:
    # Signals that arrive together are merged, so the command identifies the sender instead of counting them.
    script = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print("ready")
print(signal.sigwaitinfo([signal.SIGINT]).si_pid == os.getppid())
"""
    inner = [*RUN, f"{path}-inner", "--", sys.executable, "-c", script]
    with start([*RUN, path, "--grace", "1m", "--", *inner]) as (runner, _):
        runner.send_signal(signal.SIGINT)
        assert runner.communicate(timeout=TIMEOUT_S)[0] == b"True\n"


@pytest.mark.parametrize("script", ["exit 130", "kill -s INT $$"])
def test_status_of_the_command_is_not_an_interrupt(path: str, script: str) -> None:
    assert subprocess.run([*RUN, path, "--", "sh", "-c", script], timeout=TIMEOUT_S, check=False).returncode == 130


@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
def test_pid_1_exits_with_130(path: str) -> None:
    namespace = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [*namespace, *RUN, path, "--", "sh", "-c", "kill -s INT 1; exec sleep 600"]
    assert subprocess.run(command, timeout=TIMEOUT_S, check=False).returncode == 130


def test_second_ctrl_c_ends_the_grace_period(path: str) -> None:
    with start([*RUN, path, "--grace", "10m", "--", "sh", "-c", "trap '' INT; echo $$; sleep 600"]) as (runner, pid):
        interrupt_until_exit(runner)
    assert runner.returncode == -signal.SIGINT
    assert not Path(f"/proc/{int(pid)}").exists()


def test_ctrl_z_suspends_the_command_and_sigkill_still_ends_it(path: str) -> None:
    with start([*RUN, path, "--", "sh", "-c", "echo $$; exec sleep 600"], process_group=0) as (runner, pid):
        check_suspension(runner, int(pid))
        runner.send_signal(signal.SIGTSTP)
        wait_until(lambda: is_suspended(int(pid)), "the command was not suspended")
    wait_until(lambda: not Path(f"/proc/{int(pid)}").exists(), "the command outlives its runner")


def test_newer_attempt_shortens_the_grace_period(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "FENCED_GRACE_S", 0)
    script = f"trap '' TERM; {shlex.join([*RUN, path, '--', 'true'])}; sleep {TIMEOUT_S}; : >survived"
    assert main.main(["run", path, "--grace", "10m", "--", "sh", "-c", script]) != 0
    assert not Path("survived").exists()


def test_cancellation_keeps_the_grace_period(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    timers = {}
    call_later = asyncio.BaseEventLoop.call_later

    def record_timer(loop: asyncio.BaseEventLoop, delay_s: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
        timers[delay_s] = call_later(loop, delay_s, *args, **options)
        return timers[delay_s]

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_later", record_timer)
    monkeypatch.setattr(attempt, "FENCED_GRACE_S", 500)
    script = f"trap ': >clean; exit' TERM; sleep 600 & {shlex.join([*RUN[:-1], 'close', path])} & wait"
    assert main.main(["run", path, "--grace", "600s", "--", "sh", "-c", script]) != 0
    assert Path("clean").exists()
    assert (timers[500].cancelled(), timers[600].cancelled()) == (True, False)


@pytest.mark.parametrize(
    ("program", "signal_name"),
    [
        (
            """
with sync.Client(address) as client, client.stream(path).attempt() as attempt:
    attempt.run_process(command)
""",
            "INT",
        ),
        (
            """
async def main():
    async with Client(address) as client, client.stream(path).attempt() as attempt:
        await attempt.run_process(command)
asyncio.run(main())
""",
            "TERM",
        ),
    ],
    ids=["blocking", "asyncio"],
)
def test_ctrl_c_lets_the_command_of_run_process_clean_up(
    path: str, address: str, program: str, signal_name: str
) -> None:
    with sync.Client(address) as client:
        client.stream(path, content_type="application/json").create()
    prelude = """
import asyncio, sys
from durable_streams_client import Client, sync
address, path, *command = sys.argv[1:]
"""
    script = f"trap ': >clean; exit' {signal_name}; : >ready; while :; do sleep 0.1; done"
    with subprocess.Popen([sys.executable, "-c", prelude + program, address, path, "sh", "-c", script]) as worker:
        try:
            wait_until(Path("ready").exists, "the command has not started")
            worker.send_signal(signal.SIGINT)
            assert worker.wait(TIMEOUT_S) == -signal.SIGINT
        finally:
            worker.kill()
    assert Path("clean").exists()
