"""The guard: a program that starts commands, and kills their processes when the worker asks for it or dies.

The guard leads the command's session. The command must not lead a session or a process group, because ``setsid`` would
then fork and report success at once. On Linux, the guard also adopts orphans, so that a daemon remains its descendant.

The guard may import only the standard library. Its arguments are the descriptor of the requests, the descriptor of the
replies, and the PID of the worker. Each message is a pickle that follows its length. There are two requests:

- A ``Command``, as a plain tuple, which the worker sends only while the guard is idle. The guard replies with the exit
  status or with the exception that prevented the start, and then with ``IDLE`` once it has no child.
- The number of a signal for the command's processes. After SIGKILL, the guard exits. The end of the requests and the
  death of the worker also mean SIGKILL.
"""

import contextlib
import os
import pickle
import select
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from io import FileIO
from typing import Any, NamedTuple

IDLE = "idle"
READ_BYTES = 64 * 1024
PROCESS_NAME = b"streams-guard"
"""The name by which a guard recognizes another one among its descendants."""
WORKER_CHECK_INTERVAL_S = 0.5
KILL_INTERVAL_S = 0.02
MAX_KILL_ATTEMPTS = 25
"""The number of attempts after which the guard abandons a process that it cannot kill, such as one of another user."""
PR_SET_CHILD_SUBREAPER = 36
_LENGTH = struct.Struct("!Q")
_START_TIME_FIELD = 19
_IGNORED_SIGNALS_FIELD = 30
"""The positions of ``starttime`` and ``sigignore`` among the fields that follow the name in proc_pid_stat(5)."""


class Command(NamedTuple):
    """A request to start a command, which inherits the guard's standard output and standard error."""

    args: list[str]
    cwd: str | None
    env: dict[str, str]
    data: bytes | None
    """The input. With None, the command takes over all of the guard's standard streams, and must be its last one."""
    descriptors: tuple[int, ...] = ()
    """Further descriptors that the command takes over if ``data`` is None."""


def encode_message(message: object) -> bytes:
    """Return the bytes of a request or a reply."""
    body = pickle.dumps(message)
    return _LENGTH.pack(len(body)) + body


class MessageReader:
    """The decoder of the messages in a pipe."""

    def __init__(self, pipe: FileIO) -> None:
        self._pipe = pipe
        self._buffer = bytearray()

    def read(self) -> list[Any]:
        """Read from the pipe once, and return the messages that are now complete. Raises EOFError at its end."""
        data = self._pipe.read(READ_BYTES)
        if data == b"":
            raise EOFError
        self._buffer += data or b""  # None means that the pipe is empty, but still open.
        messages = []
        while len(self._buffer) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(self._buffer)[0]
            if len(self._buffer) < end:
                break
            messages.append(pickle.loads(self._buffer[_LENGTH.size : end]))  # noqa: S301
            del self._buffer[:end]
        return messages


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int
    is_guard: bool
    ignores_sigint: bool
    start_ticks: int


def signal_session(leader: int, number: int) -> None:
    """Signal the process groups in the session of ``leader`` and those of their descendants, except the caller's."""
    seen = {os.getpgrp()}
    while groups := _find_groups(leader) - seen:  # A process may start another group before the signal arrives.
        _signal_groups(groups, number)
        seen |= groups


def _signal_groups(groups: set[int], number: int) -> None:
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)


def can_list_processes() -> bool:
    """Return whether this is Linux, and ``/proc`` belongs to the caller's PID namespace."""
    return sys.platform == "linux" and os.path.realpath("/proc/self") == f"/proc/{os.getpid()}"


def _list_processes() -> list[_Process]:
    """Return all processes, or none if they cannot be listed. See proc_pid_stat(5)."""
    if not can_list_processes():
        return []
    pids = [name for name in os.listdir("/proc") if name.isdigit()]
    processes = []
    for pid in reversed(pids):  # The newest processes are the most likely to exit during the scan.
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            head, _, tail = file.read().rpartition(b")")  # The program's name may contain any character.
            fields = tail.split()
            _state, parent, group, session, *_ = fields
            is_guard = head.endswith(b"(" + PROCESS_NAME)
            ignores_sigint = bool(int(fields[_IGNORED_SIGNALS_FIELD]) & (1 << (signal.SIGINT - 1)))
            start_ticks = int(fields[_START_TIME_FIELD])
            processes.append(
                _Process(int(pid), int(parent), int(group), int(session), is_guard, ignores_sigint, start_ticks)
            )
    return processes


def _find_processes(leader: int, *, skips_guards: bool) -> list[_Process]:
    """Return the processes in the session of ``leader``, and their descendants.

    With ``skips_guards``, leave out other guards and their descendants.
    """
    processes = [process for process in _list_processes() if not (skips_guards and process.is_guard)]
    by_pid: dict[int, _Process] = {}
    found = [process for process in processes if leader in (process.session, process.parent)]
    while found:
        by_pid |= {process.pid: process for process in found}
        found = [process for process in processes if process.parent in by_pid and process.pid not in by_pid]
    return list(by_pid.values())


def _find_uninterruptible(leader: int) -> list[int]:
    """Return the IDs of the processes that ignore SIGINT, oldest first.

    A shell must get its signal before its children do. Otherwise, its ``wait`` can end before its trap is triggered.
    """
    processes = _find_processes(leader, skips_guards=True)
    processes.sort(key=lambda process: (process.start_ticks, process.pid))
    return [process.pid for process in processes if process.ignores_sigint]


def _find_groups(leader: int, *, skips_guards: bool = False) -> set[int]:
    """Return the group of ``leader``, and the groups of the processes that ``_find_processes`` returns."""
    return {leader} | {process.group for process in _find_processes(leader, skips_guards=skips_guards)}


@contextlib.contextmanager
def _create_command_group() -> Iterator[int]:
    """Yield a new process group for the command, so that ``kill -9 0`` in a script does not kill the guard.

    If processes cannot be listed, yield the guard's group instead, because its ID cannot be reused.
    """
    if not can_list_processes():
        yield os.getpgrp()
        return
    # Any program can lead the group. Starting and killing one costs much less than a fork of this process.
    with subprocess.Popen(["/proc/self/exe", "-ISc", ""], process_group=0) as leader:
        os.kill(leader.pid, signal.SIGKILL)  # The group exists until its leader is reaped, which Popen.kill may do.
        yield leader.pid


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


def _set_process_name() -> None:
    with contextlib.suppress(OSError), open("/proc/self/comm", "wb") as file:
        file.write(PROCESS_NAME)


def _release_descriptors(descriptors: tuple[int, ...]) -> None:
    """Close the guard's copies of the command's descriptors, so that its pipes end with its processes."""
    with open(os.devnull, "r+b", buffering=0) as null:
        for standard in range(3):
            os.dup2(null.fileno(), standard)
    for descriptor in descriptors:
        os.close(descriptor)


def _reply(replies: int, message: object) -> None:
    data = encode_message(message)
    with contextlib.suppress(BrokenPipeError):  # The worker has died.
        while data:
            data = data[os.write(replies, data) :]


class _Supervisor:
    """The owner of one command's processes, which reaps them and sends the replies."""

    def __init__(self, command: Command, replies: int) -> None:
        self._replies = replies
        self._is_interrupted = False
        with _create_command_group() as group:
            self._process = subprocess.Popen(  # noqa: S603
                command.args,
                cwd=command.cwd,
                env=command.env,
                stdin=None if command.data is None else subprocess.PIPE,
                pass_fds=command.descriptors,
                process_group=group,
            )
        if command.data is not None:
            # A background process that inherits the pipe can block the write after the command has exited.
            threading.Thread(target=self._write_input, args=[command.data]).start()
        self._reaper = threading.Thread(target=self._reap)
        self._reaper.start()

    def send_signal(self, number: int) -> None:
        """Suspend or continue the processes, or ask them to stop."""
        if number in (signal.SIGSTOP, signal.SIGCONT):
            signal_session(os.getpid(), number)
            return
        # A nested worker signals its own command. A second SIGINT would interrupt that command's cleanup.
        groups = _find_groups(os.getpid(), skips_guards=True)
        if self._process.returncode is None:
            groups.add(self._process.pid)  # The command may have started a group that cannot be listed.
        _signal_groups(groups, number)
        _signal_groups(groups, signal.SIGCONT)  # A stopped process cannot handle the signal.
        if number == signal.SIGINT:
            self._is_interrupted = True
            self._terminate_uninterruptible()

    def kill(self) -> None:
        """Kill processes until the guard has no child. One scan can miss a daemon that is forking."""
        signal_session(os.getpid(), signal.SIGKILL)
        if self._process.returncode is None:
            _signal_groups({self._process.pid}, signal.SIGKILL)
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(self._process.pid, signal.SIGKILL)  # `Popen.kill` could reap it, and lose the reply.
        for _ in range(MAX_KILL_ATTEMPTS):
            self._reaper.join(KILL_INTERVAL_S)
            if not self._reaper.is_alive():
                return
            signal_session(os.getpid(), signal.SIGKILL)

    def _terminate_uninterruptible(self) -> None:
        """Once an interrupted command has exited, send SIGTERM to the processes that ignore SIGINT.

        A script's background processes do that, and would otherwise get nothing but SIGKILL.
        """
        if not self._is_interrupted or self._process.returncode is None:
            return
        self._is_interrupted = False
        for pid in _find_uninterruptible(os.getpid()):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGTERM)

    def _write_input(self, data: bytes) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError), self._process.stdin:  # The command need not read its input.
            self._process.stdin.write(data)

    def _reap(self) -> None:
        """Reap the command and the adopted processes."""
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.wait()
                if pid == self._process.pid and self._process.returncode is None:
                    self._process.returncode = os.waitstatus_to_exitcode(status)
                    _reply(self._replies, self._process.returncode)
                    self._terminate_uninterruptible()
        _reply(self._replies, IDLE)


def _read_requests(requests: int, worker: int) -> Iterator[Any]:
    """Yield requests until the worker closes the pipe or dies. A fork of the worker keeps the pipe open."""
    reader = MessageReader(FileIO(requests))
    poller = select.poll()
    poller.register(requests, select.POLLIN)
    with contextlib.suppress(EOFError):
        while True:
            if poller.poll(WORKER_CHECK_INTERVAL_S * 1000):
                yield from reader.read()
            elif os.getppid() != worker:
                return


def _start(command: Command, replies: int) -> _Supervisor | None:
    """Start a command, or report why that is impossible."""
    try:
        return _Supervisor(command, replies)
    except Exception as error:
        _reply(replies, error)
        _reply(replies, IDLE)
        return None
    finally:
        if command.data is None:
            _release_descriptors(command.descriptors)


def _main(requests: int, replies: int, worker: int) -> None:
    _survive_group_signals()
    _set_process_name()
    _adopt_orphans()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # An inherited ``SIG_IGN`` would discard the exit status.
    supervisor: _Supervisor | None = None
    try:
        for request in _read_requests(requests, worker):
            if isinstance(request, tuple):
                supervisor = _start(Command(*request), replies)
            elif request == signal.SIGKILL:
                break
            elif supervisor is not None:
                supervisor.send_signal(request)
        if supervisor is not None:
            supervisor.kill()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))  # noqa: TID251
