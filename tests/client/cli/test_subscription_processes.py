"""The processes of a ``sub work`` command end with it."""

import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client import sync
from durable_streams_client.cli import main
from tests.client.cli.keyboard import check_suspension, interrupt_until_exit
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux programs")]

TIMEOUT_S = 60
TREE = "exec 3>fifo; sleep 120 & timeout 120 sleep 120 & (setsid sh -c 'echo >&3; exec sleep 120' &)"
"""A child, a child in another process group, and a daemon. All keep the FIFO open while they live."""

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def fifo(tmp_path: Path) -> Iterator[int]:
    os.mkfifo(tmp_path / "fifo")
    descriptor = os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK)
    yield descriptor
    os.close(descriptor)


@pytest.fixture
def name(server: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the ID of a subscription with one pending message."""
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    name = uuid4().hex
    assert main.main(["sub", "create", name, f"{name}/*", "--lease", "5s"]) == 0
    assert main.main(["append", f"{name}/a", "--create", "one"]) == 0
    return name


@pytest.fixture
def start(name: str, tmp_path: Path) -> Iterator[Start]:
    with contextlib.ExitStack() as cleanup:

        def start_worker(script: str, *options: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "durable_streams_client.cli", "sub", "work", name, "--max-attempts", "1"]
            worker = subprocess.Popen([*command, *options, "--", "sh", "-c", script], cwd=tmp_path, process_group=0)
            cleanup.callback(worker.wait)
            cleanup.callback(worker.kill)
            return worker

        yield start_worker


def read(fifo: int) -> bytes:
    """Return the next byte, or no byte once all processes have ended."""
    assert select.select([fifo], [], [], TIMEOUT_S)[0], "the processes did not start or did not end"
    return os.read(fifo, 1)


@pytest.mark.parametrize("send", [os.kill, os.killpg])
@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL", "SIGINT"])
def test_processes_end_with_the_worker(
    start: Start, fifo: int, send: Callable[[int, int], None], signal_name: str
) -> None:
    worker = start(f"{TREE}; wait")
    assert read(fifo) == b"\n"
    send(worker.pid, signal.Signals[signal_name])
    assert read(fifo) == b""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, -signal.SIGINT), (signal.SIGTERM, 130)])
def test_command_gets_the_signal_of_the_worker(start: Start, fifo: int, number: int, code: int) -> None:
    worker = start(f"exec 3>fifo; trap 'printf s >&3; exit' {number:d}; echo >&3; while :; do sleep 0.1; done")
    assert read(fifo) == b"\n"
    worker.send_signal(number)
    assert (read(fifo), worker.wait(TIMEOUT_S)) == (b"s", code)


def test_second_ctrl_c_ends_the_grace_period(start: Start, fifo: int) -> None:
    worker = start("exec 3>fifo; trap '' INT; echo >&3; sleep 600", "--grace", "10m")
    assert read(fifo) == b"\n"
    interrupt_until_exit(worker)
    assert (worker.returncode, read(fifo)) == (-signal.SIGINT, b"")


def read_state(name: str) -> tuple[str | None, bool, int]:
    """Return the lease's holder, whether work is pending, and the number of failures and dead letters."""
    with sync.Client(os.environ["DURABLE_STREAMS_TARGET"]) as client:
        info = client.subscription(name).read()
    checkpoints = [stream.checkpoint for stream in info.streams]
    return info.holder, info.pending, sum(each.failures + each.dead_letters for each in checkpoints)


def test_drain_lets_the_command_finish_and_starts_no_other(start: Start, name: str, tmp_path: Path) -> None:
    assert main.main(["append", f"{name}/a", "two"]) == 0
    script = "data=$(cat); kill -TERM $(cat worker); sleep 0.3; echo $data >>log"
    worker = start(f"until [ -s worker ]; do sleep 0.01; done; {script}", "--drain", "10m")
    (tmp_path / "worker").write_text(str(worker.pid))
    assert (worker.wait(TIMEOUT_S), (tmp_path / "log").read_text()) == (0, "one\n")
    assert read_state(name) == (None, True, 0)


def test_command_gets_sigterm_after_the_drain(start: Start, fifo: int, name: str) -> None:
    worker = start("exec 3>fifo; trap 'printf s >&3; exit 1' TERM; echo >&3; sleep 600 & wait", "--drain", "200ms")
    assert read(fifo) == b"\n"
    worker.terminate()
    assert (read(fifo), worker.wait(TIMEOUT_S)) == (b"s", 0)
    assert read_state(name) == (None, True, 0)


def test_ctrl_c_ends_a_drain_without_a_failure(start: Start, fifo: int, name: str) -> None:
    script = "exec 3>fifo; trap '' INT TERM; echo >&3; sleep 600"
    worker = start(script, "--drain", "10m", "--grace", "10m")
    assert read(fifo) == b"\n"
    worker.terminate()
    wait_until(lambda: not has_pending_signal(worker.pid), "the worker did not receive SIGTERM")
    worker.send_signal(signal.SIGINT)
    assert (read(fifo), worker.wait(TIMEOUT_S)) == (b"", -signal.SIGINT)
    assert read_state(name) == (None, True, 0)


def has_pending_signal(pid: int) -> bool:
    return "ShdPnd:\t0000000000000000" not in Path(f"/proc/{pid}/status").read_text()


def test_ctrl_z_suspends_the_command(start: Start, fifo: int, tmp_path: Path) -> None:
    worker = start("exec 3>fifo; echo $$ >pid; echo >&3; exec sleep 600")
    assert read(fifo) == b"\n"
    check_suspension(worker, int((tmp_path / "pid").read_text()))


def test_processes_end_after_the_attempt_timeout(start: Start, fifo: int) -> None:
    worker = start(f"{TREE}; wait", "--attempt-timeout", "3s")
    assert (read(fifo), read(fifo), worker.poll()) == (b"\n", b"", None)


def test_processes_end_when_the_lease_is_lost(start: Start, fifo: int, name: str) -> None:
    start(f"{TREE}; wait")
    assert read(fifo) == b"\n"
    assert main.main(["sub", "delete", name]) == 0
    assert read(fifo) == b""


@pytest.mark.parametrize("ending", ["exit 0", "exit 1"])
def test_background_processes_end_before_the_next_message(start: Start, name: str, tmp_path: Path, ending: str) -> None:
    assert main.main(["append", f"{name}/b", "--create", "two"]) == 0
    script = f"exec 3>lock; flock -n 3 && echo alone >>log; sleep 120 & {ending}"
    assert start(script, "--idle", "100ms").wait(TIMEOUT_S) == 0
    assert (tmp_path / "log").read_text() == "alone\nalone\n"
