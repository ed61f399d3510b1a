"""The check that gRPC can work in this process. Where it cannot, it would hang or crash instead of failing."""

import gc
import os

import grpc

from durable_streams_client._internal.processes import is_gevent_patched

FORK_SUPPORT_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"

_owner_pid: int | None = None
"""The process that has started gRPC's threads. A fork copies their state, even after all channels are closed."""


def prepare_grpc() -> None:
    """Prepare this process for starting gRPC's threads, so that its forked children stay clear of gRPC."""
    global _owner_pid  # noqa: PLW0603  # gRPC's state is global too.
    if _owner_pid is None:
        _owner_pid = os.getpid()
        _disable_fork_handlers()
        if hasattr(os, "register_at_fork"):  # Windows cannot fork.
            # Closed channels may still be garbage. Collecting them would shut down gRPC in the child, and crash it.
            os.register_at_fork(after_in_child=gc.freeze)


def _disable_fork_handlers() -> None:
    """Turn off gRPC's fork support, unless the user has configured it or gRPC is already initialized.

    It does not support ``grpc.aio``. Its handlers restart gRPC's threads in the child, which then often aborts, even if
    it uses only HTTP or is about to call ``exec``.
    """
    if FORK_SUPPORT_VARIABLE in os.environ:  # noqa: TID251  # gRPC has no other interface for this setting.
        return
    os.putenv(FORK_SUPPORT_VARIABLE, "0")
    try:
        grpc.insecure_channel("127.0.0.1:0").close()  # gRPC reads its settings once. This opens no connection.
    finally:
        os.unsetenv(FORK_SUPPORT_VARIABLE)  # Other programs must not inherit it.


def find_grpc_obstacle() -> str | None:
    """Return the reason why gRPC cannot work in this process, or None if it can."""
    if is_gevent_patched():
        return "gRPC cannot work in a process that gevent has monkey-patched"
    if _owner_pid not in (None, os.getpid()):
        return f"gRPC cannot work in this process, because it was forked after process {_owner_pid} had used gRPC"
    return None
