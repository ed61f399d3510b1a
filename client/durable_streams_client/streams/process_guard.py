"""The guard: a program that starts a job's command, and kills its processes when the worker asks for it or dies.

The guard leads the command's session and process group. The command must not lead them, because ``setsid`` would then
fork and report success at once. On Linux, the guard also adopts orphans, so that a daemon remains its descendant.

The guard may import only the standard library. It has four pipes to the worker:

- Standard input carries the pickled arguments, working directory and environment of the command.
- Standard output carries the pickled result: the exit status, or the exception that prevented the start.
- Standard error becomes the command's output.
- The descriptor in the first argument carries requests. Its end means ``KILL``, because the worker has died.

The second argument is the PID of the worker.
"""

import contextlib
import os
import pickle
import select
import signal
import subprocess
import sys
import threading
from typing import NamedTuple

TERMINATE = b"T"
KILL = b"K"
WORKER_CHECK_INTERVAL_S = 0.5
PR_SET_CHILD_SUBREAPER = 36


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int


def kill_sessions(leaders: list[int]) -> None:
    """Kill the processes in the sessions of ``leaders`` and their descendants, except for the caller."""
    seen = {os.getpid()}
    while pids := _find_members(leaders).keys() - seen:  # A process may start another one before it is killed.
        for pid in pids:
            _send_signal(pid, signal.SIGKILL)
        seen |= pids
    for group in leaders:
        if group != os.getpgrp():
            _send_signal(-group, signal.SIGKILL)


def _terminate_sessions(leaders: list[int]) -> None:
    for group in {*leaders, *_find_members(leaders).values()}:
        _send_signal(-group, signal.SIGTERM)


def _send_signal(target: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(target, number)


def _list_processes() -> list[_Process]:
    """Return all processes, or none if this PID namespace has no ``/proc``. See proc_pid_stat(5)."""
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        return []
    processes = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            _, _, fields = file.read().rpartition(b")")  # The program's name may contain any character.
            _state, parent, group, session, *_ = fields.split()
            processes.append(_Process(int(pid), int(parent), int(group), int(session)))
    return processes


def _find_members(sessions: list[int]) -> dict[int, int]:
    """Return the process group of each process in ``sessions`` and of each of their descendants, by PID."""
    processes = _list_processes()
    members: dict[int, int] = {}
    found = [process for process in processes if process.session in sessions]
    while found:
        members |= {process.pid: process.group for process in found}
        found = [process for process in processes if process.parent in members and process.pid not in members]
    return members


def _list_leaders(command: subprocess.Popen[bytes]) -> list[int]:
    """Return the PIDs of the guard and of the command, which may have started a session or a group of its own."""
    if command.returncode is not None:
        with contextlib.suppress(ProcessLookupError):
            os.getpgid(command.pid)
            return [os.getpid()]  # An unrelated process has reused the command's PID.
    return [os.getpid(), command.pid]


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


def _reap_children(command: subprocess.Popen[bytes]) -> None:
    """Reap the command and the adopted processes, and report the command's status."""
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.wait()
            if pid == command.pid and command.returncode is None:
                command.returncode = os.waitstatus_to_exitcode(status)
                _report(command.returncode)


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


def _main(requests: int, worker: int) -> None:
    _survive_group_signals()
    _adopt_orphans()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # An inherited ``SIG_IGN`` would discard the exit status.
    try:
        args, cwd, env = pickle.load(sys.stdin.buffer)  # noqa: S301
        command = subprocess.Popen(args, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=sys.stderr)  # noqa: S603
    except Exception as error:
        _report(error)
        return
    try:
        os.close(sys.stderr.fileno())  # The worker waits for the end of the output.
        threading.Thread(target=_reap_children, args=[command]).start()
        while _read_request(requests, worker) == TERMINATE:
            _terminate_sessions(_list_leaders(command))
        kill_sessions(_list_leaders(command))
        command.kill()
        command.wait()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    _main(int(sys.argv[1]), int(sys.argv[2]))  # noqa: TID251
