"""A real node for tests, which runs in a subprocess on free ports and stops when the test ends.

::

    with running_node() as node:
        client = Client(node.target)

Requires Linux and the ``[cluster]`` extra. ``pytest_plugin`` provides pytest fixtures.
"""

import asyncio
import contextlib
import os
import re
import secrets
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import IO, Any

from durable_streams_client import tokens
from durable_streams_client._internal.tasks import discard_exception, wait_shielded
from durable_streams_client.errors import NodeNotReadyError
from durable_streams_common.platforms import describe_linux_requirement

__all__ = ["NodeNotReadyError", "NodeProcess", "RunningNode", "running_node"]

LISTENERS = ("http", "grpc", "peer", "ops")
LOG_TAIL_BYTES = 8192
LOG_TAIL_LINES = 20
"""The number of final log lines to quote when a node fails to start."""


@dataclass(frozen=True, slots=True)
class RunningNode:
    """The addresses and process ID of a running test node."""

    target: str
    """The gRPC address, ``HOST:PORT``. Pass it to ``Client``."""
    url: str
    """The HTTP URL, ``http://HOST:PORT``, which ``Client`` also accepts. Streams are under ``/v1/stream/``."""
    ops_url: str
    """The base URL of ``/livez``, ``/readyz`` and ``/metrics``."""
    pid: int
    """The node's process ID."""
    signing_key: str | None = field(default=None, repr=False)
    """The key for ``tokens.mint``, or None if the node was started without ``auth``."""

    def mint(self, **arguments: Any) -> str:
        """Create a token for this node.

        Args:
            arguments: The keyword arguments of ``tokens.mint``, such as ``read="chats/"`` and ``subject="ann"``.
                Without any, the token allows every operation on every stream, and has the ``admin`` scope.

        Returns:
            The token.

        Raises:
            ValueError: The node was started without ``auth``, or ``tokens.mint`` rejects the arguments.
        """
        if self.signing_key is None:
            raise ValueError("this node has no signing key; use durable_streams_auth_node or running_node(auth=True)")
        if not arguments:
            return tokens.mint(self.signing_key, all="*", allow=["admin"])
        return tokens.mint(self.signing_key, **arguments)


class NodeProcess:
    """The single-use context manager that :func:`running_node` returns. Supports ``with`` and ``async with``."""

    def __init__(
        self, arguments: Sequence[str], ready_timeout_s: float, stop_timeout_s: float, *, auth: bool = False
    ) -> None:
        self._arguments = arguments
        self._signing_key = secrets.token_hex(32) if auth else None
        self._auth_file: IO[str] | None = None
        self._ready_timeout_s = ready_timeout_s
        self._stop_timeout_s = stop_timeout_s
        self._timed_out = False

    def __enter__(self) -> RunningNode:
        self._start()
        try:
            return self._wait_until_ready()
        except BaseException:
            self._stop(0)
            raise

    def __exit__(self, *_: object) -> None:
        self._stop(self._stop_timeout_s)

    async def __aenter__(self) -> RunningNode:
        self._start()
        ready = asyncio.ensure_future(asyncio.to_thread(self._wait_until_ready))
        # After a cancellation, the thread keeps waiting until the node is killed below. Discard its result.
        ready.add_done_callback(discard_exception)
        try:
            return await wait_shielded(ready)
        except BaseException:
            self._stop(0)
            raise

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self._stop, self._stop_timeout_s)

    def _start(self) -> None:
        if sys.platform == "win32":
            raise NodeNotReadyError(describe_linux_requirement("a test that starts a node"))
        # -P keeps the current directory off sys.path, so that the user's files cannot shadow our modules.
        command = [sys.executable, "-P", "-m", "durable_streams_cluster.cli.child", "serve", *self._arguments]
        if self._signing_key is not None:
            self._auth_file = tempfile.NamedTemporaryFile("w", suffix=".toml")  # noqa: SIM115  # Closed with the log.
            self._auth_file.write(f'[signing]\nkeys = ["{self._signing_key}"]\n')
            self._auth_file.flush()
            command += ["--auth-file", self._auth_file.name]
        # These variables are meant for the code under test, not for this node.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DURABLE_STREAMS_")}
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  # Closed when the node stops.
        self._child = subprocess.Popen(  # noqa: S603
            command,
            # The node exits on EOF, so it stops even if this process is killed.
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=environment,
            # Keep Ctrl-C from reaching the node. The tests stop it during their own cleanup.
            start_new_session=True,
        )

    def _wait_until_ready(self) -> RunningNode:
        assert self._child.stdout is not None
        timer = threading.Timer(self._ready_timeout_s, self._on_ready_timeout)
        timer.daemon = True
        timer.start()
        try:
            line = next((line for line in self._child.stdout if line.startswith(b"ready ")), b"")
        finally:
            timer.cancel()
            timer.join()
        if not line or self._timed_out:
            code = self._child.wait()
            reason = (
                f"was not ready within {self._ready_timeout_s:g} s" if self._timed_out else f"exited with code {code}"
            )
            raise NodeNotReadyError(f"the node {reason}; last log lines:\n{self._read_log_tail()}")
        addresses = dict(re.findall(r" (http|grpc|ops)=(\S+)", line.decode()))
        return RunningNode(
            addresses["grpc"],
            f"http://{addresses['http']}",
            f"http://{addresses['ops']}",
            self._child.pid,
            self._signing_key,
        )

    def _on_ready_timeout(self) -> None:
        self._timed_out = True
        self._child.kill()  # This closes its stdout, which unblocks the reader.

    def _stop(self, grace_period_s: float) -> None:
        child = self._child
        try:
            if grace_period_s:
                child.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(grace_period_s)
        finally:
            child.kill()
            child.wait()
            for file in (child.stdin, child.stdout, self._log, self._auth_file):
                if file is not None:
                    file.close()

    def _read_log_tail(self) -> str:
        end = self._log.seek(0, os.SEEK_END)
        self._log.seek(max(0, end - LOG_TAIL_BYTES))
        return "\n".join(self._log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:])


def running_node(
    data_dir: str | os.PathLike[str] | None = None,
    *,
    auth: bool = False,
    arguments: Sequence[str] = (),
    ready_timeout_s: float = 60.0,
    stop_timeout_s: float = 30.0,
) -> NodeProcess:
    """Run a node for the duration of a ``with`` or ``async with`` block.

    The node listens on free ports of 127.0.0.1, ignores ``DURABLE_STREAMS_*`` variables, and exits if this process
    dies. Leaving the block sends SIGTERM, followed by SIGKILL after ``stop_timeout_s``.

    Args:
        data_dir: The data directory, which may hold data from an earlier run. If None, data is kept in memory.
        auth: Require a token in every request. The node gets a random signing key; see :meth:`RunningNode.mint`.
        arguments: Extra arguments for ``durable-streams serve``, such as ``["--long-poll-timeout", "1s"]``.
        ready_timeout_s: How long to wait for the node to become ready, in seconds.
        stop_timeout_s: How long to wait for a graceful shutdown, in seconds.

    Returns:
        A context manager that yields a :class:`RunningNode`.

    Raises:
        NodeNotReadyError: On entering the block, if the node fails to start. If the ``[cluster]`` extra is missing, the
            message includes the install command.
    """
    storage = ["--in-memory"] if data_dir is None else ["--data-dir", os.fspath(data_dir)]
    addresses = [argument for name in LISTENERS for argument in (f"--{name}", "127.0.0.1:0")]
    return NodeProcess([*storage, *addresses, *arguments], ready_timeout_s, stop_timeout_s, auth=auth)
