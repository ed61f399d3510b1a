"""The guard: a program that starts a job's command, and kills its processes when the worker asks for it or dies.

The guard leads the command's session and process group. The command must not lead them, because ``setsid`` would then
fork and report success at once. The guard may import only the standard library. It has four pipes to the worker:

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

TERMINATE = b"T"
KILL = b"K"
WORKER_CHECK_INTERVAL_S = 0.5


def kill_sessions(leaders: list[int]) -> None:
    """Kill the other processes in the sessions of ``leaders``, and then the leaders' groups, except the caller's."""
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


def _find_members(sessions: list[int]) -> dict[int, int]:
    """Return the process group of each process in ``sessions``, by PID. Without ``/proc``, the result is empty."""
    try:
        pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return {}
    members = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(pid) in sessions:
                members[pid] = os.getpgid(pid)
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
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # An inherited ``SIG_IGN`` would discard the exit status.
    try:
        args, cwd, env = pickle.load(sys.stdin.buffer)  # noqa: S301
        command = subprocess.Popen(args, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=sys.stderr)  # noqa: S603
    except Exception as error:
        _report(error)
        return
    try:
        os.close(sys.stderr.fileno())  # The worker waits for the end of the output.
        threading.Thread(target=lambda: _report(command.wait())).start()
        while _read_request(requests, worker) == TERMINATE:
            _terminate_sessions(_list_leaders(command))
        kill_sessions(_list_leaders(command))
        command.kill()
        command.wait()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    _main(int(sys.argv[1]), int(sys.argv[2]))  # noqa: TID251
