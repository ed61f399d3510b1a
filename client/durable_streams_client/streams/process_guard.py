"""The guard: a program that starts commands, and kills their processes when the worker asks for it or dies.

The guard leads the command's session. The command must not lead a session or a process group, because ``setsid`` would
then fork and report success at once. On Linux, the guard also adopts orphans, so that a daemon remains its descendant.

The guard may import only the standard library. The guard of a job runs one command, and has four pipes to the worker:

- Standard input carries the pickled arguments, working directory and environment of the command.
- Standard output carries the pickled result: the exit status, or the exception that prevented the start.
- Standard error becomes the command's output. The guard keeps it open while it has a child.
- The descriptor in the first argument carries requests. Its end means ``KILL``, because the worker has died.

The second argument is the PID of the worker. An optional third one is a separate pipe for the command's standard error.

With the single argument ``SERVE``, the guard runs one command after another, and they inherit its output. Standard
input is then a ``multiprocessing`` connection, whose end means ``KILL``. The worker sends a command's arguments,
environment and input, and may send ``TERMINATE``. The guard sends the result, and then ``IDLE`` once it has no child.
"""

import contextlib
import os
import pickle
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

TERMINATE = b"T"
KILL = b"K"
IDLE = b"I"
SERVE = "serve"
STDERR_DESCRIPTOR = 2
WORKER_CHECK_INTERVAL_S = 0.5
KILL_INTERVAL_S = 0.02
MAX_KILL_ATTEMPTS = 25
"""The number of attempts after which the guard abandons a process that it cannot kill, such as one of another user."""
PR_SET_CHILD_SUBREAPER = 36


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int


def kill_session(leader: int) -> None:
    """Kill the process groups in the session of ``leader`` and those of their descendants, except the caller's."""
    seen = {os.getpgrp()}
    while groups := _find_groups(leader) - seen:  # A process may start another group before it is killed.
        _signal_groups(groups, signal.SIGKILL)
        seen |= groups


def _signal_groups(groups: set[int], number: int) -> None:
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)


def _can_list_processes() -> bool:
    """Return whether this is Linux, and ``/proc`` belongs to the caller's PID namespace."""
    return sys.platform == "linux" and os.path.realpath("/proc/self") == f"/proc/{os.getpid()}"


def _list_processes() -> list[_Process]:
    """Return all processes, or none if they cannot be listed. See proc_pid_stat(5)."""
    if not _can_list_processes():
        return []
    pids = [name for name in os.listdir("/proc") if name.isdigit()]
    processes = []
    for pid in reversed(pids):  # The newest processes are the most likely to exit during the scan.
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            _, _, fields = file.read().rpartition(b")")  # The program's name may contain any character.
            _state, parent, group, session, *_ = fields.split()
            processes.append(_Process(int(pid), int(parent), int(group), int(session)))
    return processes


def _find_groups(leader: int) -> set[int]:
    """Return the process groups in the session of ``leader`` and those of their descendants."""
    processes = _list_processes()
    group_by_pid = {leader: leader}
    found = [process for process in processes if process.session == leader]
    while found:
        group_by_pid |= {process.pid: process.group for process in found}
        found = [process for process in processes if process.parent in group_by_pid and process.pid not in group_by_pid]
    return set(group_by_pid.values())


@contextlib.contextmanager
def _create_command_group() -> Iterator[int]:
    """Yield a new process group for the command, so that ``kill -9 0`` in a script does not kill the guard.

    If processes cannot be listed, yield the guard's group instead, because its ID cannot be reused.
    """
    if not _can_list_processes():
        yield os.getpgrp()
        return
    # Any program can lead the group. Starting and killing one costs much less than a fork of this process.
    with subprocess.Popen(["/proc/self/exe", "-ISc", ""], process_group=0) as leader:
        os.kill(leader.pid, signal.SIGKILL)  # The group exists until its leader is reaped, which Popen.kill may do.
        yield leader.pid


def _terminate(command: subprocess.Popen[bytes]) -> None:
    groups = _find_groups(os.getpid())
    if command.returncode is None:
        groups.add(command.pid)  # The command may have started a group that cannot be listed.
    _signal_groups(groups, signal.SIGTERM)
    _signal_groups(groups, signal.SIGCONT)  # A stopped process cannot handle the signal.


def _kill(command: subprocess.Popen[bytes], reaper: threading.Thread) -> None:
    """Kill processes until the guard has no child. One scan can miss a daemon that is forking."""
    kill_session(os.getpid())
    if command.returncode is None:
        _signal_groups({command.pid}, signal.SIGKILL)
        command.kill()
    for _ in range(MAX_KILL_ATTEMPTS):
        reaper.join(KILL_INTERVAL_S)
        if not reaper.is_alive():
            return
        kill_session(os.getpid())


def _survive_group_signals() -> None:
    """Catch the usual signals. The command would inherit ``SIG_IGN``, but it does not inherit a handler."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


def _adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent exits. See PR_SET_CHILD_SUBREAPER(2const)."""
    if sys.platform == "linux":
        with contextlib.suppress(ImportError):  # Python can be built without ctypes.
            import ctypes

            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))


def _reap_children(command: subprocess.Popen[bytes], report: Callable[[int], None]) -> None:
    """Reap the command and the adopted processes, and report the command's status."""
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.wait()
            if pid == command.pid and command.returncode is None:
                command.returncode = os.waitstatus_to_exitcode(status)
                with contextlib.suppress(ConnectionError):  # The worker has died.
                    report(command.returncode)


def _supervise_job(command: subprocess.Popen[bytes], stderr: int) -> None:
    _reap_children(command, _report)
    for descriptor in {STDERR_DESCRIPTOR, stderr}:
        os.close(descriptor)  # The end of the output ends the worker's grace period.


def _report(result: int | Exception) -> None:
    with open(sys.stdout.fileno(), "wb") as pipe:
        pickle.dump(result, pipe)


def _read_request(requests: int, worker: int) -> bytes:
    """Wait for the next request. A fork of the worker keeps the pipe open, so also check that the worker is alive."""
    poller = select.poll()
    poller.register(requests, select.POLLIN)
    while not poller.poll(WORKER_CHECK_INTERVAL_S * 1000):
        if os.getppid() != worker:
            return KILL
    return os.read(requests, 1)


def _run_job(requests: int, worker: int, stderr: int = STDERR_DESCRIPTOR) -> None:
    try:
        args, cwd, env = pickle.load(sys.stdin.buffer)  # noqa: S301
        with _create_command_group() as group:
            command = subprocess.Popen(  # noqa: S603
                args, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=sys.stderr, stderr=stderr, process_group=group
            )
    except Exception as error:
        _report(error)
        return
    try:
        reaper = threading.Thread(target=_supervise_job, args=[command, stderr])
        reaper.start()
        while _read_request(requests, worker) == TERMINATE:
            _terminate(command)
        _kill(command, reaper)
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


def _write_input(command: subprocess.Popen[bytes], data: bytes) -> None:
    assert command.stdin is not None
    with contextlib.suppress(BrokenPipeError), command.stdin:  # The command need not read its input.
        command.stdin.write(data)


def _supervise_with_input(command: subprocess.Popen[bytes], data: bytes, send: Callable[[object], None]) -> None:
    # A background process that inherits the pipe can block the write after the command has exited.
    threading.Thread(target=_write_input, args=[command, data]).start()
    _reap_children(command, send)
    with contextlib.suppress(ConnectionError):  # The worker has died.
        send(IDLE)


def _serve() -> None:
    from multiprocessing.connection import Connection  # The import would slow down the start of each job.

    connection = Connection(sys.stdin.fileno())
    command: subprocess.Popen[bytes] | None = None
    reaper: threading.Thread | None = None
    try:
        while True:
            request = connection.recv()
            if request == TERMINATE:
                if command is not None:
                    _terminate(command)
                continue
            if reaper is not None:
                reaper.join()
            args, env, data = request
            try:
                with _create_command_group() as group:
                    command = subprocess.Popen(args, env=env, stdin=subprocess.PIPE, process_group=group)  # noqa: S603
            except Exception as error:
                connection.send(error)
                connection.send(IDLE)
                continue
            reaper = threading.Thread(target=_supervise_with_input, args=[command, data, connection.send])
            reaper.start()
    except EOFError, OSError:  # The worker has closed the connection, or has died.
        if command is not None and reaper is not None:
            _kill(command, reaper)
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


def _main(arguments: list[str]) -> None:
    _survive_group_signals()
    _adopt_orphans()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # An inherited ``SIG_IGN`` would discard the exit status.
    if arguments == [SERVE]:
        _serve()
    else:
        _run_job(*map(int, arguments))


if __name__ == "__main__":
    _main(sys.argv[1:])  # noqa: TID251
