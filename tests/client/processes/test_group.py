"""A command's output, and the end of its processes."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client.processes import group as process_group
from durable_streams_client.processes import guard
from durable_streams_client.processes.group import ProcessGroup

QUIET_TREE = ["sh", "-c", "exec 3>fifo; (trap '' TERM; echo started; sleep 600) & wait"]
"""A command with a descendant that ignores SIGTERM. Both keep the FIFO open while they live."""
CLEANS_UP = ["sh", "-c", "trap 'sleep 0.2; : >terminated; exit' TERM; (echo started; sleep 600) & wait"]
"""A command whose cleanup after SIGTERM outlasts the shell that has started it."""
NEW_GROUP = [sys.executable, "-S", "-c", "import subprocess, sys; subprocess.run(sys.argv[1:], process_group=0)"]
"""A wrapper that runs its command in another process group, as GNU ``timeout`` does in a script."""
DAEMON = ["sh", "-c", '(setsid "$@" 2>/dev/null &) | (head -n 1; sleep 600)', "sh"]
"""A wrapper that runs its command as an orphan in another session, and forwards its first line."""
needs_setsid = pytest.mark.skipif(sys.platform != "linux", reason="setsid is a Linux program")
in_any_group = pytest.mark.parametrize(
    "command",
    [
        pytest.param(QUIET_TREE, id="same group"),
        pytest.param(NEW_GROUP + QUIET_TREE, id="new group"),
        pytest.param(["setsid", *QUIET_TREE], id="new session", marks=needs_setsid),
        pytest.param(["sh", "-c", 'setsid "$@"; :', "sh", *QUIET_TREE], id="nested session", marks=needs_setsid),
        pytest.param(DAEMON + QUIET_TREE, id="daemon", marks=needs_setsid),
    ],
)


@pytest.fixture
def fifo(tmp_path: Path) -> Iterator[int]:
    os.mkfifo(tmp_path / "fifo")
    descriptor = os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    yield descriptor
    os.close(descriptor)


async def run(
    command: list[str], cwd: Path | None = None, env: dict[str, str] | None = None, grace_s: float = 30
) -> bytes:
    output: asyncio.Queue[bytes] = asyncio.Queue()
    with ProcessGroup(command, cwd, env, grace_s=grace_s) as group:
        await group.forward_output(output.put)
    return b"".join(output.get_nowait() for _ in range(output.qsize()))


@pytest.mark.parametrize(
    ("command", "status"),
    [
        pytest.param(["setsid", "sh", "-c", "exit 3"], 3, marks=needs_setsid),
        (["sh", "-c", "exit 143"], 143),
        (["sh", "-c", "kill -s TERM $$"], -15),
        (["sh", "-c", "trap '' HUP; kill -s HUP 0; exit 4"], 4),
    ],
)
async def test_reports_the_status_of_the_command(command: list[str], status: int) -> None:
    with pytest.raises(subprocess.CalledProcessError) as raised:
        await run(command)
    assert (raised.value.cmd, raised.value.returncode) == (command, status)


async def test_reports_a_missing_program(monkeypatch: pytest.MonkeyPatch) -> None:
    # If PATH has a directory that the user cannot search, the error is a PermissionError, as with execvp(3).
    monkeypatch.setenv("PATH", os.defpath)
    with pytest.raises(FileNotFoundError, match="no-such-program"):
        await run(["no-such-program"])


async def test_command_gets_the_exact_environment_and_no_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INHERITED", "yes")
    assert await run(["env"], env={"a.b": "c"}) == b"a.b=c\n"
    assert await run(["sh", "-c", "cat; echo $INHERITED"]) == b"yes\n"


async def test_python_is_unbuffered_unless_the_caller_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    command = ["sh", "-c", "echo ${PYTHONUNBUFFERED-unset}"]
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    assert await run(command) == b"1\n"
    assert await run(command, env={"PATH": os.defpath}) == b"unset\n"
    monkeypatch.setenv("PYTHONUNBUFFERED", "")
    assert await run(command) == b"\n"


@pytest.mark.parametrize(
    ("target", "wrapper"),
    [
        pytest.param("0", NEW_GROUP, id="its group"),
        pytest.param("0", DAEMON, id="its group, with a daemon", marks=needs_setsid),
        pytest.param("$PPID", NEW_GROUP, id="the guard"),
    ],
)
async def test_command_that_sends_sigkill_leaves_no_process(
    tmp_path: Path, fifo: int, target: str, wrapper: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 0.01)
    script = f'"$@" | (read -r started; kill -s KILL {target})'
    with pytest.raises(subprocess.CalledProcessError, match="SIGKILL"):
        await run(["sh", "-c", script, "sh", *wrapper, *QUIET_TREE], tmp_path, grace_s=0.01)
    assert os.read(fifo, 1) == b""


async def test_leaving_the_block_ends_a_paused_group(tmp_path: Path, fifo: int) -> None:
    output: asyncio.Queue[bytes] = asyncio.Queue()
    with ProcessGroup(["sh", "-c", "exec 3>fifo; echo $$; sleep 600"], tmp_path, None) as group:
        task = asyncio.create_task(group.forward_output(output.put))
        os.killpg(os.getpgid(int(await output.get())), signal.SIGSTOP)
    task.cancel()
    await asyncio.wait([task])
    assert os.read(fifo, 1) == b""


async def test_forwards_both_outputs_and_gives_up_on_background_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 0.01)
    output: asyncio.Queue[bytes] = asyncio.Queue()
    command = ["sh", "-c", r"printf 'a\377'; printf b >&2; sleep 600 & exit 3"]
    with ProcessGroup(command, None, None) as group, pytest.raises(subprocess.CalledProcessError, match="status 3"):
        await group.forward_output(output.put)
    assert b"".join(output.get_nowait() for _ in range(output.qsize())) == b"a\xffb"


async def test_forwards_what_a_filter_writes_after_the_command_has_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 600)
    output: asyncio.Queue[bytes] = asyncio.Queue()
    # This is the worst case of `exec > >(tee build.log)`: the filter starts only when the shell has been reaped.
    command = ["sh", "-c", "echo last line | (while kill -0 $$ 2>/dev/null; do :; done; cat) &"]
    with ProcessGroup(command, None, None) as group:
        await group.forward_output(output.put)
    assert b"".join(output.get_nowait() for _ in range(output.qsize())) == b"last line\n"


async def test_ends_although_a_process_outside_the_session_keeps_writing(tmp_path: Path) -> None:
    sizes: list[int] = []

    async def write(data: bytes) -> None:
        sizes.append(len(data))
        assert len(sizes) < 200
        await asyncio.sleep(0.005)  # The pipe fills up meanwhile, as it does during an append.

    script = "import subprocess; subprocess.Popen(['yes'], start_new_session=True)"
    with ProcessGroup([sys.executable, "-S", "-c", script], tmp_path, None) as group:
        await group.forward_output(write)


@needs_setsid
async def test_daemon_ends_with_the_command(tmp_path: Path, fifo: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 0.01)
    await run(["sh", "-c", '(setsid "$@" 2>&1 &) | head -n 1', "sh", *QUIET_TREE], tmp_path, grace_s=0.01)
    assert os.read(fifo, 1) == b""


@needs_setsid
async def test_daemon_can_clean_up_after_the_command_has_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_group, "MAX_LATE_BYTES", 0)  # This skips the wait for late output.
    await run(["sh", "-c", '(setsid "$@" 2>/dev/null &) | head -n 1', "sh", *CLEANS_UP], tmp_path)
    assert (tmp_path / "terminated").exists()


@needs_setsid
async def test_stopped_daemon_can_clean_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "MAX_LATE_BYTES", 0)
    daemon = ["sh", "-c", "trap ': >terminated; exit' TERM; echo $$; kill -s STOP $$"]
    script = """
        pid=$( (setsid "$@" &) | head -n 1)
        until grep -q stopped /proc/$pid/status; do sleep 0.01; done
    """
    await run(["sh", "-c", script, "sh", *daemon], tmp_path)
    assert (tmp_path / "terminated").exists()


async def test_large_output_does_not_block_cleanup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "MAX_LATE_BYTES", 0)
    # With one read per poll interval, this output would outlast the grace period.
    cleanup = "head -c 64000000 /dev/zero >&2; : >terminated; exit"
    background = ["sh", "-c", f"trap '{cleanup}' TERM; (echo started; sleep 600) & wait"]
    await run(["sh", "-c", '("$@" &) | head -n 1', "sh", *background], tmp_path)
    assert (tmp_path / "terminated").exists()


@needs_setsid
async def test_daemon_can_clean_up_after_cancellation_of_wait_for_late_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel(_: ProcessGroup) -> bytes:
        raise asyncio.CancelledError

    monkeypatch.setattr(ProcessGroup, "_read_late_output", cancel)
    command = ["sh", "-c", '(setsid "$@" 2>/dev/null &) | head -n 1', "sh", *CLEANS_UP]
    with ProcessGroup(command, tmp_path, None, grace_s=30) as group:
        with pytest.raises(asyncio.CancelledError):
            await group.forward_output(asyncio.Queue().put)
        await group.terminate()
    assert (tmp_path / "terminated").exists()


@needs_setsid
async def test_daemon_that_keeps_forking_ends_with_the_command(
    tmp_path: Path, fifo: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 0.01)
    (tmp_path / "fork.sh").write_text("if [ $1 -lt 30000 ]; then sh fork.sh $(($1 + 1)) & else echo survived >&3; fi")
    await run(["sh", "-c", "setsid sh fork.sh 0 3>fifo; :"], tmp_path, grace_s=0.01)
    assert os.read(fifo, 8) == b""


async def test_orphan_is_reaped_and_its_status_is_ignored() -> None:
    script = "orphan=$(sh -c 'sleep 600 >/dev/null & echo $!'); kill $orphan; while kill -0 $orphan; do :; done"
    await run(["sh", "-c", f"exec 2>/dev/null; {script}"])


@in_any_group
async def test_termination_ends_all_processes(tmp_path: Path, fifo: int, command: list[str]) -> None:
    output: asyncio.Queue[bytes] = asyncio.Queue()
    with ProcessGroup(command, tmp_path, None, grace_s=0.01) as group:
        task = asyncio.create_task(group.forward_output(output.put))
        await output.get()
        task.cancel()
        await group.terminate()
        assert os.read(fifo, 1) == b""


@pytest.mark.parametrize("wrapper", [NEW_GROUP, pytest.param(DAEMON, marks=needs_setsid)], ids=["new group", "daemon"])
async def test_termination_lets_every_group_clean_up(tmp_path: Path, wrapper: list[str]) -> None:
    output: asyncio.Queue[bytes] = asyncio.Queue()
    outer = ["sh", "-c", '"$@"; echo done', "sh"]
    with ProcessGroup([*outer, *wrapper, *CLEANS_UP], tmp_path, None, grace_s=30) as group:
        task = asyncio.create_task(group.forward_output(output.put))
        await output.get()
        task.cancel()
        await group.terminate()
    assert (tmp_path / "terminated").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="needs the list of processes")
def test_background_shell_is_terminated_before_its_child():
    script = "trap '' INT; sleep 600 & echo $!; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as shell:
        try:
            child_pid = int(shell.stdout.readline())
            assert guard._find_uninterruptible(shell.pid) == [shell.pid, child_pid]
        finally:
            os.killpg(shell.pid, signal.SIGKILL)


@pytest.mark.skipif(sys.platform != "linux", reason="needs the list of processes")
async def test_background_process_that_ignores_sigint_can_clean_up(tmp_path: Path) -> None:
    output: asyncio.Queue[bytes] = asyncio.Queue()
    with ProcessGroup(["sh", "-c", '"$@" & wait', "sh", *CLEANS_UP], tmp_path, None, grace_s=30) as group:
        task = asyncio.create_task(group.forward_output(output.put))
        await output.get()
        task.cancel()
        await group.terminate(signal.SIGINT)
    assert (tmp_path / "terminated").exists()


async def test_child_of_a_stopped_command_gets_one_signal_and_the_whole_grace_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process_group, "BACKGROUND_TIMEOUT_S", 0)
    child = "trap 'sleep 0.2 && echo clean; exit' HUP; (echo started; sleep 600) & wait"
    output: asyncio.Queue[bytes] = asyncio.Queue()
    with ProcessGroup(["sh", "-c", 'sh -c "$0" & wait', child], None, None, grace_s=30) as group:
        task = asyncio.create_task(group.forward_output(output.put))
        await output.get()
        group.stop(signal.SIGHUP)
        with pytest.raises(subprocess.CalledProcessError, match="SIGHUP"):
            await task
    assert output.get_nowait() == b"clean\n"


@pytest.mark.integration
@in_any_group
def test_death_of_the_worker_ends_all_processes(tmp_path: Path, fifo: int, command: list[str]) -> None:
    script = f"""
import asyncio, os
from durable_streams_client.processes.group import ProcessGroup
group = ProcessGroup({command!r}, {str(tmp_path)!r}, None)
asyncio.run(group.forward_output(lambda _: os.kill(os.getpid(), 9)))
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == -9
    assert os.read(fifo, 1) == b""


@pytest.mark.integration
def test_death_of_a_worker_that_has_forked_ends_the_command(tmp_path: Path, fifo: int) -> None:
    script = f"""
import asyncio, os
from durable_streams_client.processes.group import ProcessGroup
group = ProcessGroup({QUIET_TREE!r}, {str(tmp_path)!r}, None)
if os.fork() == 0:
    os.read(0, 1)
    os._exit(0)
asyncio.run(group.forward_output(lambda _: os.kill(os.getpid(), 9)))
"""
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE) as worker:
        assert worker.wait() == -9
        assert os.read(fifo, 1) == b""


@pytest.mark.integration
def test_death_of_the_worker_during_the_start_ends_the_command(tmp_path: Path, fifo: int) -> None:
    # The worker stalls after the call that passes the command on, to the system or to the guard. The command kills it.
    script = f"""
import os, signal, sys
from durable_streams_client.processes.group import ProcessGroup
command = ["sh", "-c", "exec 3>fifo; kill -s KILL $0; sleep 5; echo survived >&3", str(os.getpid())]

def stall(frame, event, _):
    if event == "return" and frame.f_code.co_name == "__init__" and frame.f_locals.get("args") == command:
        signal.pause()

sys.setprofile(stall)
ProcessGroup(command, {str(tmp_path)!r}, None)
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == -9
    assert os.read(fifo, 8) == b""


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="a PID namespace needs root on Linux")
def test_cancellation_spares_a_process_that_reuses_the_pid_of_the_command() -> None:
    script = """
import asyncio, contextlib, os, pathlib, subprocess
from durable_streams_client.processes.group import ProcessGroup

async def reuse_pid_and_cancel(output):
    global unrelated
    command, orphan = map(int, output.split())
    for pid in (command, orphan):  # The guard has recorded the command's exit when it reaps the orphan.
        with contextlib.suppress(ProcessLookupError):
            while True:
                os.kill(pid, 9)
    pathlib.Path("/proc/sys/kernel/ns_last_pid").write_text(str(command - 1))
    unrelated = subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True)
    assert unrelated.pid == command
    await group.terminate()
    raise asyncio.CancelledError

with ProcessGroup(["sh", "-c", "sleep 600 & echo $$ $!; wait"], None, None) as group:
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(group.forward_output(reuse_pid_and_cancel))
unrelated.communicate(b"alive")
"""
    namespace = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    assert subprocess.check_output([*namespace, sys.executable, "-c", script]) == b"alive"
