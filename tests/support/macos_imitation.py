"""Run ``durable-streams`` as if on macOS: without Linux-only calls, constants and ``/proc``.

Each ``F_FULLFSYNC`` is logged to standard error. Native libraries such as RocksDB and gRPC are unaffected.
"""

import errno
import fcntl
import importlib
import os
import resource
import socket
import sys
from typing import Any

F_FULLFSYNC = 51
OPEN_MAX = 10_240
DEFAULT_OPEN_FILES = 256
LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity pipe2 eventfd memfd_create O_DIRECT O_TMPFILE",
    socket: "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_CORK TCP_QUICKACK TCP_INFO SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE",
    errno: "ENONET",
}
real_fcntl = fcntl.fcntl
real_setsockopt = socket.socket.setsockopt
real_setrlimit = resource.setrlimit


def fake_fcntl(fd: int, command: int, *arguments: Any) -> Any:
    if command != F_FULLFSYNC:
        return real_fcntl(fd, command, *arguments)
    sys.stderr.write("F_FULLFSYNC\n")
    return os.fsync(fd)


def fake_setsockopt(self: socket.socket, level: int, option: int, value: Any) -> None:
    if level == socket.IPPROTO_TCP and option != socket.TCP_NODELAY:  # The other options have different numbers.
        raise OSError(errno.ENOPROTOOPT, "Protocol not available")
    real_setsockopt(self, level, option, value)


def fake_setrlimit(kind: int, limits: tuple[int, int]) -> None:
    if limits[0] > OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    real_setrlimit(kind, limits)


def hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


if __name__ == "__main__":
    # These would load modules that exist only on a real Mac.
    for library in ("urllib.request", "ctypes", "uvloop", "grpc", "aiohttp"):
        importlib.import_module(library)
    for module, names in LINUX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # Python defines it this way on systems without sched_getaffinity.
    real_setrlimit(resource.RLIMIT_NOFILE, (DEFAULT_OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=fake_fcntl)
    vars(resource).update(setrlimit=fake_setrlimit)
    vars(sys).update(platform="darwin")
    socket.socket.setsockopt = fake_setsockopt  # type: ignore[assignment,method-assign]
    sys.addaudithook(hide_proc)
    sys.exit(importlib.import_module("durable_streams_client.cli.main").main())
