"""Servers that run as child processes, for black-box tests."""

import asyncio
import contextlib
import fcntl
import functools
import os
import queue
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from tests.support import npm

ROOT = Path(__file__).parents[2]
READY_TIMEOUT_S = 120.0
"""Generous, because a shared machine can be many times slower than usual and can stall for seconds."""
STOP_TIMEOUT_S = 30.0
LOOPBACK = "127.0.0.1"
LISTENERS = ("http", "grpc", "peer", "ops")
MIN_PORT = 10_081
"""Browsers and Node.js refuse some lower ports. The highest is 10080 (Fetch standard, "Port blocking")."""
_reserved_ports: set[int] = set()


class NotReadyError(AssertionError):
    """The server exited or timed out before it printed the expected line."""


def free_ports(count: int) -> list[int]:
    """Reserve free ports outside the ephemeral range, so that a restarted server can bind them again."""
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    below = range(MIN_PORT, max(low, MIN_PORT))
    above = range(min(high + 1, 65_000), 65_000)
    candidates = [*(below if len(below) > 1_000 else ()), *(above if len(above) > 1_000 else ())] or range(
        20_000, 60_000
    )
    ports: list[int] = []
    for _ in range(100_000):
        port = random.SystemRandom().choice(candidates)
        if reserve_port(port):
            ports.append(port)
        if len(ports) == count:
            return ports
    raise AssertionError("no free loopback port")


@functools.cache
def _port_lock_file() -> IO[bytes]:
    """Return this user's port lock file, which is never closed. A lock on byte N reserves port N."""
    return (Path(tempfile.gettempdir()) / f"durable-streams-ports-{os.getuid()}").open("wb")


def reserve_port(port: int) -> bool:
    """Reserve a port and return True, or return False if it is in use or already reserved.

    Checking with ``bind`` is not enough, because a server may not have started yet when this or another test process
    picks ports for the next one. Each process therefore locks the port's byte in a shared file until it exits.
    """
    if port in _reserved_ports:
        return False
    try:
        fcntl.lockf(_port_lock_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError:
        return False
    with socket.socket() as probe:
        try:
            probe.bind((LOOPBACK, port))
        except OSError, OverflowError:
            return False
    _reserved_ports.add(port)
    return True


def wait_until(condition: Callable[[], bool], message: str | Callable[[], str]) -> None:
    """Poll until a condition holds. The timeout only guards against hangs.

    ``message`` is the failure message, or a function that builds it when the timeout expires.
    """
    deadline = time.monotonic() + READY_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, message if isinstance(message, str) else message()
        time.sleep(0.01)


async def wait_until_async(condition: Callable[[], bool]) -> None:
    """Poll on the event loop until a condition holds. The timeout only guards against hangs."""
    async with asyncio.timeout(READY_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(0.01)


def resident_mb(pid: int | str = "self") -> float:
    """Return the resident set size of a process, in MiB."""
    return _status_mb(pid, "VmRSS")


def peak_resident_mb(pid: int) -> float:
    """Return the peak resident set size of a process since its start, in MiB."""
    return _status_mb(pid, "VmHWM")


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time of a process, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _status_mb(pid: int | str, field: str) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split(f"{field}:")[1].split()[0]) / 1024


def clean_environment() -> dict[str, str]:
    """Return the environment without ``DURABLE_STREAMS_*`` variables and with the source roots on PYTHONPATH."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("DURABLE_STREAMS_")}
    roots = [str(ROOT / part) for part in ("cluster", "client", "proto")]
    return env | {"PYTHONPATH": os.pathsep.join([*roots, *filter(None, [os.environ.get("PYTHONPATH")])])}


class Process:
    """A child process that prints a line starting with ``ready`` when it is ready."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], cwd: Path, log: Path, *, interactive: bool = False
    ) -> None:
        """Start the process. Its standard input is empty, or with ``interactive`` a pipe for ``write_stdin``."""
        self.command = list(command)
        self.log = log
        self.ready_line = ""
        self.stdout_lines: list[str] = []
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        with log.open("ab") as errors:
            self._child = subprocess.Popen(
                self.command,
                stdin=subprocess.PIPE if interactive else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=env,
                cwd=cwd,
            )
        assert self._child.stdout is not None
        self._reader = threading.Thread(target=self._read, args=(self._child.stdout,), daemon=True)
        self._reader.start()

    def _read(self, pipe: IO[bytes]) -> None:
        with pipe:
            for line in pipe:
                self._lines.put(line.decode(errors="replace").rstrip("\n"))
        self._lines.put(None)

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def running(self) -> bool:
        return self._child.poll() is None

    @property
    def stderr(self) -> str:
        """The contents of the standard error log, including earlier runs that used the same file."""
        return self.log.read_text(errors="replace")

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        self.ready_line = self.wait_line(r"ready ", timeout_s)

    def wait_line(self, pattern: str, timeout_s: float = READY_TIMEOUT_S) -> str:
        """Return the next output line that starts with a match of ``pattern``.

        All lines read are added to ``stdout_lines``.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                line = self._lines.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise NotReadyError(self._report(f"did not print {pattern!r} within {timeout_s:g} s")) from None
            if line is None:
                raise NotReadyError(
                    self._report(f"exited with code {self._child.wait(STOP_TIMEOUT_S)} before printing {pattern!r}")
                )
            self.stdout_lines.append(line)
            if re.match(pattern, line):
                return line

    def lines_after(self, prefix: str) -> list[str]:
        """Return the output lines after the first one that starts with ``prefix``."""
        first = next(number for number, line in enumerate(self.stdout_lines) if line.startswith(prefix))
        return self.stdout_lines[first + 1 :]

    def write_stdin(self, text: str) -> None:
        """Write to the process's standard input."""
        assert self._child.stdin is not None
        self._child.stdin.write(text.encode())
        self._child.stdin.flush()

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait for the process to exit and return its exit code."""
        code = self._child.wait(timeout_s)
        self._reader.join(timeout_s)
        while not self._lines.empty():
            line = self._lines.get()
            self.stdout_lines += [] if line is None else [line]
        if self._child.stdin is not None:
            self._child.stdin.close()
        return code

    def terminate(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit code."""
        if self.running:
            self._child.send_signal(signal.SIGTERM)
        try:
            return self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            raise AssertionError(self._report(f"did not stop within {timeout_s:g} s of SIGTERM")) from None

    def kill(self) -> None:
        """Send SIGKILL and reap the process."""
        self._child.kill()
        self.wait()

    def kill_after(self, seconds: float) -> None:
        """Kill the process after ``seconds`` unless it exits first. Recovery tests use this to interrupt startup."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(seconds)
        self.kill()

    def _report(self, message: str) -> str:
        return f"{' '.join(self.command)}\n{message}; end of its standard error:\n{self.stderr[-4_000:]}"


class Server:
    """A server with a fixed data directory and fixed ports. It can be started repeatedly."""

    def __init__(self, folder: Path, arguments: Sequence[str] = (), **settings: str) -> None:
        """Configure the server. ``settings``, such as ``long_poll_timeout="500ms"``, become environment variables."""
        self.folder = folder
        self.settings = settings
        self.arguments = list(arguments)
        self.ports = dict(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True))
        self.process: Process | None = None
        folder.mkdir(parents=True, exist_ok=True)

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.ports['http']}"

    @property
    def ops_url(self) -> str:
        return f"http://{LOOPBACK}:{self.ports['ops']}"

    def stream(self, path: str) -> str:
        return f"{self.url}/v1/stream/{path}"

    def resident_mb(self) -> float:
        assert self.process is not None
        return resident_mb(self.process.pid)

    def command(self) -> list[str]:
        addresses = [word for name in LISTENERS for word in (f"--{name}", f"{LOOPBACK}:{self.ports[name]}")]
        data_dir_args = ["--data-dir", str(self.folder / "data")]
        return [
            sys.executable,
            "-m",
            "durable_streams_client.cli",
            "serve",
            *data_dir_args,
            *addresses,
            *self.arguments,
        ]

    def environment(self) -> dict[str, str]:
        return clean_environment() | {f"DURABLE_STREAMS_{name.upper()}": text for name, text in self.settings.items()}

    def launch(self, *, interactive: bool = False) -> Process:
        """Start the process without waiting for it to be ready."""
        assert self.process is None or not self.process.running, "already running"
        log = self.folder / "stderr.log"
        self.process = Process(self.command(), self.environment(), self.folder, log, interactive=interactive)
        return self.process

    def start(self, timeout_s: float = READY_TIMEOUT_S) -> Process:
        self.process = self.launch()
        try:
            self.process.wait_ready(timeout_s)
        except BaseException:
            self.process.kill()
            raise
        return self.process

    def stop(self) -> int:
        assert self.process is not None
        return self.process.terminate()

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()


class ReferenceServer(Server):
    """The npm reference server, in memory or on disk. It is the baseline for comparisons and for testing harnesses."""

    def __init__(self, folder: Path, *, durable: bool) -> None:
        super().__init__(folder)
        self.durable = durable

    def command(self) -> list[str]:
        source = npm.HERE / "reference.mjs"
        script = npm.packages(npm.HERE) / "reference.mjs"
        if not script.exists() or script.read_bytes() != source.read_bytes():
            shutil.copy(source, script)
        data_dir_args = [str(self.folder / "data")] if self.durable else []
        return [*npm.commands()[0], str(script), str(self.ports["http"]), *data_dir_args]

    def environment(self) -> dict[str, str]:
        return npm.environment()


@contextlib.contextmanager
def running(server: Server) -> Iterator[Server]:
    """Run a server for the duration of the block, and leave no process running."""
    server.start()
    try:
        yield server
        if server.process is not None and server.process.running:
            code = server.stop()
            assert code == 0, f"the server exited with code {code}:\n{server.process.stderr[-4_000:]}"
    finally:
        if server.process is not None and server.process.running:
            server.kill()


@contextlib.contextmanager
def running_server(*arguments: str, folder: Path | None = None, **settings: str) -> Iterator[Server]:
    """Run a server on free loopback ports, in ``folder`` or in a temporary directory."""
    with contextlib.ExitStack() as stack:
        directory = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="durable-streams-")))
        yield stack.enter_context(running(Server(directory, arguments, **settings)))


def expose(server: Server) -> Server:
    """Configure a server to serve HTTP on all interfaces without authentication, as in a container."""
    addresses = [f"--{name}=0.0.0.0:{server.ports[name]}" for name in ("http", "ops")]
    server.arguments = [*server.arguments, *addresses, "--allow-unauthenticated"]
    return server
