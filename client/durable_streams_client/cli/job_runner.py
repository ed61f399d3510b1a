"""The commands of ``sub work --job-logs``, each of which is an attempt of a job."""

import asyncio
import contextlib
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial

from durable_streams_client.cli.echo import Echo, find_outputs
from durable_streams_client.jobs import outcomes
from durable_streams_client.jobs.logs import open_message_log
from durable_streams_client.processes.group import ProcessGroup, add_default_variables
from durable_streams_client.streams.attempt import Attempt
from durable_streams_client.subscriptions.attempts import WorkItem
from durable_streams_client.subscriptions.handlers import InvalidHandlerError
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Checkpoint

LEASE_S = 10.0
STALLED_READER_S = 1.0
"""The time for which an attempt that has ended waits for a reader of the printed output to make progress."""


class JobRunner:
    """A runner of one command at a time, whose output is printed and stored in the log of its message.

    Attributes:
        stop_signal: The signal that asks a command's processes to stop. SIGKILL follows after ``grace_s``.
    """

    def __init__(self, session: Session, prefix: str, grace_s: float) -> None:
        self.stop_signal: int = signal.SIGTERM
        self._session = session
        self._prefix = prefix
        self._grace_s = grace_s
        self._echoes = [Echo(descriptor) for descriptor in find_outputs()]
        self._group: ProcessGroup | None = None

    async def run(self, work: WorkItem, args: Sequence[str], env: Mapping[str, str], data: bytes) -> int:
        """Run a command with ``data`` on its standard input. Return its exit status, or 0 if the job has ended."""
        if work.path.startswith(self._prefix):  # Each log would start further jobs.
            raise InvalidHandlerError(f"the subscription covers {work.path!r}; choose another prefix for --job-logs")
        log = await open_message_log(self._session, self._prefix, work)
        env = add_default_variables(env) | {"DURABLE_STREAMS_LOG": log.path}
        try:
            await outcomes.run_attempt(log, partial(self._run_command, args, env, data), LEASE_S)
        except subprocess.CalledProcessError as error:
            return error.returncode
        finally:
            for echo in self._echoes:
                await echo.drain_unless_stalled(STALLED_READER_S)
        return 0

    async def give_up(self, work: WorkItem, checkpoint: Checkpoint) -> bool:
        """Write a message's dead letter, and fail its job."""
        return await outcomes.give_up(await open_message_log(self._session, self._prefix, work), work, checkpoint)

    def send_signal(self, number: int) -> None:
        """Send a signal to the processes of the current command, if there is one."""
        if self._group is not None:
            self._group.send_signal(number)

    def close(self) -> None:
        """Stop printing."""
        for echo in self._echoes:
            echo.close()

    async def _run_command(self, args: Sequence[str], env: Mapping[str, str], data: bytes, attempt: Attempt) -> None:
        async def write(echo: Echo, output: bytes) -> None:
            await attempt.write(output)
            await echo.drain()  # The group has already passed the output to the echo.

        with contextlib.ExitStack() as cleanup:
            stdin = cleanup.enter_context(tempfile.TemporaryFile())
            stdin.write(data)
            stdin.seek(0)
            group = ProcessGroup(args, None, env, copies=self._echoes, stdin=stdin.fileno(), grace_s=self._grace_s)
            self._group = cleanup.enter_context(group)
            try:
                await attempt._supervise(group, *(partial(write, echo) for echo in self._echoes))
            except asyncio.CancelledError:
                await group.terminate(self.stop_signal)
                raise
            finally:
                self._group = None
