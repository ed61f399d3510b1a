"""A temporary PostgreSQL server with logical replication enabled, for tests and examples.

::

    with running_postgres() as postgres:
        connection = psycopg.connect(postgres.dsn())

PostgreSQL must be installed. The server listens only on 127.0.0.1 and accepts every local user without a password.
"""

import contextlib
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from durable_streams_client.errors import PostgresNotFoundError, PostgresNotReadyError

__all__ = ["LocalPostgres", "PostgresNotFoundError", "PostgresNotReadyError", "running_postgres"]

HOST = "127.0.0.1"
SUPERUSER = "postgres"
DEBIAN_DIRECTORY = Path("/usr/lib/postgresql")
READY_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 30.0
LOG_TAIL_LINES = 20
DEFAULT_SETTINGS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "wal_level": "logical",
    "dynamic_shared_memory_type": "mmap",  # Keeps the segments in the data directory, which is removed.
}
WATCHDOG = 'exec 3<&0; (read -r _ <&3 || kill -QUIT $$) & exec "$@"'
"""A shell script that runs the server, and stops it if standard input ends without a line: the parent has died."""
SWITCH_USER = """
import os, sys
os.setgroups([])
os.setgid(int(sys.argv[2]))
os.setuid(int(sys.argv[1]))
os.execv(sys.argv[3], sys.argv[3:])
"""
"""A program that runs a command as another user.

``Popen(user=...)`` would use ``fork`` instead of ``vfork``. That runs gRPC's fork handlers, which can crash the child.
"""


class LocalPostgres:
    """A PostgreSQL server that keeps its data and port across restarts. :func:`running_postgres` creates one.

    Attributes:
        port: The TCP port on 127.0.0.1.
    """

    def __init__(self, programs: Path, directory: Path, port: int, settings: Mapping[str, str]) -> None:
        self.port = port
        self._programs = programs
        self._directory = directory
        self._data_dir = directory / "data"
        self._log = directory / "log"
        self._settings = {**DEFAULT_SETTINGS, "port": str(port), **settings}
        self._child: subprocess.Popen[bytes] | None = None

    def dsn(self, database: str = "postgres", user: str = SUPERUSER) -> str:
        """Return a connection URL."""
        return f"postgresql://{user}@{HOST}:{self.port}/{database}"

    def program(self, name: str) -> Path:
        """Return the path of a program that was installed with the server, such as ``psql``."""
        return self._programs / name

    def start(self) -> None:
        """Start the server, and wait until it accepts connections.

        Raises:
            PostgresNotReadyError: The server exited or timed out. The message quotes its log.
        """
        if not self._data_dir.exists():
            options = [f"--username={SUPERUSER}", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
            with self._spawn(self.program("initdb"), *options, self._data_dir) as initdb:
                if initdb.wait():
                    raise self._error(f"initdb exited with code {initdb.returncode}")
        settings = [f"--{name}={value}" for name, value in self._settings.items()]
        command = [str(self.program("postgres")), "-D", str(self._data_dir), *settings]
        self._child = self._spawn("/bin/sh", "-c", WATCHDOG, "sh", *command)
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not self._is_ready():
            if self._child.poll() is not None or time.monotonic() > deadline:
                self.stop(immediate=True)
                raise self._error("the server did not start")
            time.sleep(0.02)

    def stop(self, *, immediate: bool = False) -> None:
        """Stop the server if it is running.

        Args:
            immediate: Skip the shutdown checkpoint, as in a crash. The next start replays the write-ahead log.
        """
        child = self._child
        self._child = None
        if child is None:
            return
        child.send_signal(signal.SIGQUIT if immediate else signal.SIGINT)
        try:
            child.communicate(b"\n", STOP_TIMEOUT_S)  # The line dismisses the watchdog.
        except subprocess.TimeoutExpired:  # A fast shutdown waits for replication clients, which may be stuck.
            child.send_signal(signal.SIGQUIT)
            child.wait()

    def _spawn(self, *command: str | Path) -> subprocess.Popen[bytes]:
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            user = _unprivileged_user()
            os.chown(self._directory, user.pw_uid, user.pw_gid)
            command = (sys.executable, "-ISc", SWITCH_USER, str(user.pw_uid), str(user.pw_gid), *command)
        with self._log.open("ab") as log:
            return subprocess.Popen(  # noqa: S603
                command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={"PATH": os.defpath, "LC_ALL": "C"},
                start_new_session=True,  # Keeps Ctrl-C from reaching the server before its clients have stopped.
            )

    def _is_ready(self) -> bool:
        """Return whether the status line of ``postmaster.pid``, which ``pg_ctl`` also polls, says ``ready``."""
        assert self._child is not None
        try:
            lines = [line.strip() for line in (self._data_dir / "postmaster.pid").read_text().splitlines()]
        except FileNotFoundError:
            return False
        return lines[:1] == [str(self._child.pid)] and "ready" in lines

    def _error(self, reason: str) -> PostgresNotReadyError:
        tail = "\n".join(self._log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:])
        return PostgresNotReadyError(f"cannot start PostgreSQL: {reason}; last log lines:\n{tail}")


def _find_programs() -> Path:
    """Return the directory of the server programs. Debian and Ubuntu do not put them on PATH."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    if installed := list(DEBIAN_DIRECTORY.glob("*/bin/initdb")):
        return max(installed, key=lambda path: float(path.parts[-3])).parent
    raise PostgresNotFoundError(
        f"PostgreSQL is not installed: initdb is neither on PATH nor in {DEBIAN_DIRECTORY}. "
        "Install it with `apt-get install postgresql` or `brew install postgresql`, or add its bin directory to PATH."
    )


def _unprivileged_user() -> pwd.struct_passwd:
    try:
        return pwd.getpwnam("postgres")
    except KeyError:
        return pwd.getpwnam("nobody")


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


@contextlib.contextmanager
def running_postgres(port: int | None = None, settings: Mapping[str, str] | None = None) -> Iterator[LocalPostgres]:
    """Run an empty PostgreSQL server for the duration of a ``with`` block, and then delete its data.

    The server also stops if this process dies. If this process is root, the server runs as ``postgres`` or ``nobody``.

    Args:
        port: The TCP port on 127.0.0.1. Defaults to a free one.
        settings: Server settings, such as ``{"fsync": "off"}``. ``wal_level`` defaults to ``logical``.

    Raises:
        PostgresNotFoundError: PostgreSQL is not installed. The message includes the install command.
        PostgresNotReadyError: The server failed to start.
    """
    programs = _find_programs()
    # Root's TMPDIR may be in a directory that the unprivileged user cannot enter.
    parent = "/tmp" if os.geteuid() == 0 else None  # noqa: S108
    with tempfile.TemporaryDirectory(prefix="durable-streams-postgres-", dir=parent) as directory:
        server = LocalPostgres(programs, Path(directory), port or _free_port(), settings or {})
        try:
            server.start()
            yield server
        finally:
            server.stop(immediate=True)
