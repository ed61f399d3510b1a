"""A wrapper that runs a ``durable-streams`` command as a child process and stops it when standard input closes.

The parent holds the other end of the pipe, so the pipe closes however the parent exits. This is the only way to detect
a ``kill -9`` of the parent that works on every Unix. ``cluster up``, ``gateway --workers``,
``serve --shards`` and ``durable_streams_client.testing`` start their processes this way.
"""

import os
import signal
import sys
import threading

from durable_streams_client.cli.main import main as run_command

GRACE_PERIOD_S = 20.0
"""The time that the command gets to drain after the parent has exited."""


def child_command(*arguments: str) -> tuple[str, ...]:
    """Return the program and arguments that run a ``durable-streams`` command in this wrapper."""
    # -P keeps the current directory off sys.path, so that files there cannot shadow modules.
    return (sys.executable, "-P", "-m", "durable_streams_cluster.cli.child", *arguments)


def main() -> int:
    """Run the command in ``sys.argv`` and return its exit code."""
    threading.Thread(target=_watch_parent, name="parent", daemon=True).start()
    return run_command(sys.argv[1:])


def _watch_parent() -> None:
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(GRACE_PERIOD_S)
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main())
