"""``durable-streams sub work``: run a command for each message of a subscription."""

import argparse
import asyncio
import contextlib
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial

from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.job_runner import JobRunner
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.stream_output import format_page_text
from durable_streams_client.client import Client
from durable_streams_client.processes.runner import ProcessRunner
from durable_streams_client.subscriptions.attempts import RetryPolicy, WorkItem
from durable_streams_client.subscriptions.handlers import InvalidHandlerError
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.transport.clock import loop_time
from durable_streams_common.platforms import describe_linux_requirement
from durable_streams_common.signals import termination_signals

DESCRIPTION = """\
Run COMMAND for each message, with the message on its standard input. Exit code 0 acknowledges the message. If COMMAND
fails, the message is retried with backoff, and finally moved to the stream PATH.dead-letters/ID. Without COMMAND, print
the new data.

The environment of COMMAND has DURABLE_STREAMS_PATH, DURABLE_STREAMS_SUBSCRIPTION, DURABLE_STREAMS_GENERATION,
DURABLE_STREAMS_ATTEMPT and DURABLE_STREAMS_MAX_ATTEMPTS. Attempts count from 1, and can exceed the maximum after a
crash.

With --job-logs, each message is a job, and the output of COMMAND is also its log, as with durable-streams run. The job
fails exactly when its message is dead-lettered. Closing the log cancels the job. The log is PREFIX followed by the
message's PATH, which COMMAND finds in DURABLE_STREAMS_LOG. If that stream is in use, as for the second message of a
stream, /ID/OFFSET.INDEX follows. A replayed message is a new job.

SIGINT and SIGHUP are forwarded to the processes of COMMAND at once, and SIGTERM after --drain. They also get SIGTERM if
the lease is lost, if the attempt times out, or if they outlive COMMAND by 2 seconds. SIGKILL follows after --grace, at
a second Ctrl-C, or at once if the worker is killed. On Linux, Ctrl-Z suspends them. COMMAND has no controlling
terminal. On macOS, only the process group of COMMAND is signalled, and background processes can outlive it until the
worker stops. On Windows, the worker ends only COMMAND itself. After SIGTERM, the exit status is 0 with --drain, and
otherwise 130.
"""

type Runner = ProcessRunner | JobRunner


def add_options(parser: CommandParser) -> None:
    """Add the options of the command."""
    parser.usage = "durable-streams sub work [OPTIONS] ID [-- COMMAND ...]"
    parser.add_argument("--wake-stream", metavar="PATH", help="serve all subscriptions that use this wake stream")
    parser.add_argument("--idle", metavar="TIME", type=argtypes.seconds, help="exit after this long without work")
    text = "write a job log for each message, under a prefix such as logs/"
    parser.add_argument("--job-logs", metavar="PREFIX", type=argtypes.stream_path, help=text)
    retry = RetryPolicy()
    for flag, metavar, parse, default, summary in (
        ("--max-attempts", "N", argtypes.positive_int, retry.max_attempts, "attempts per message (default 5)"),
        ("--retry-delay", "TIME", argtypes.seconds, retry.delay_s, "first backoff, which then doubles (default 1s)"),
        ("--attempt-timeout", "TIME", argtypes.seconds, retry.timeout_s, "time limit of COMMAND (default 10m)"),
        ("--drain", "TIME", argtypes.seconds_or_zero, 0.0, "how long COMMAND may continue after SIGTERM (default 0)"),
        ("--grace", "TIME", argtypes.seconds, 10.0, "how long a stopped COMMAND may clean up (default 10s)"),
    ):
        parser.add_argument(flag, metavar=metavar, type=parse, default=default, help=summary)


async def run(client: Client, options: argparse.Namespace) -> int:
    """Run the worker until it is idle or gets a signal."""
    if (options.id is None) == (options.wake_stream is None):
        raise ValueError("specify either a subscription ID or --wake-stream, but not both")
    if options.command:
        program = shutil.which(options.command[0])
        if program is None:  # A typo must not dead-letter every message.
            raise ValueError(f"cannot run {options.command[0]!r}: it does not exist or is not executable")
        if sys.platform == "win32":  # Windows starts a script such as npm.cmd only by its full name.
            options.command[0] = program
    retry = RetryPolicy(
        max_attempts=options.max_attempts, delay_s=options.retry_delay, timeout_s=options.attempt_timeout
    )
    worker = client.worker(options.wake_stream or "", subscription=options.id or "", retry=retry, idle_s=options.idle)
    runner = _create_runner(client, worker, options)
    serve = partial(_run_worker, worker, retry, options.command, runner)
    if sys.platform == "win32":  # Windows has only Ctrl-C, which asyncio handles.
        return await serve()
    task = asyncio.current_task()
    assert task is not None
    is_stopping = False
    drain: asyncio.Task[None] | None = None
    drain_until_s = 0.0

    # Stop the command and release its work item. Otherwise the command would keep running while another worker
    # processes the same item.
    def stop(number: int) -> None:
        nonlocal is_stopping, drain, drain_until_s
        if not is_stopping:  # A second cancellation would interrupt the cleanup.
            is_stopping = True
            runner.stop_signal = number
            if number == signal.SIGTERM and options.drain:
                drain = asyncio.create_task(worker.drain(options.drain))
                drain_until_s = loop_time() + options.drain
            else:
                task.cancel()

    def send_signal(number: int) -> None:
        if number == signal.SIGKILL and loop_time() < drain_until_s:
            runner.stop_signal = number  # Interrupt the attempt first, so that the kill counts as no failure.
            task.cancel()
        else:
            runner.send_signal(number)

    with contextlib.ExitStack() as cleanup:
        if options.command:
            cleanup.enter_context(options.relay.catch(stop, send_signal))
        else:  # Printing can block the event loop, so Ctrl-C and Ctrl-Z must not depend on it.
            for signum in termination_signals():
                asyncio.get_running_loop().add_signal_handler(signum, stop, signum)
        try:
            return await serve()
        except asyncio.CancelledError:
            if not is_stopping:  # asyncio has handled Ctrl-C.
                raise
            return common.EXIT_INTERRUPTED


def _create_runner(client: Client, worker: Worker, options: argparse.Namespace) -> Runner:
    if options.job_logs is None:
        return ProcessRunner(options.grace)
    if sys.platform == "win32":
        raise ValueError(describe_linux_requirement("sub work --job-logs"))
    if not options.command:
        raise ValueError("--job-logs needs a command; put it after --")
    if not options.job_logs.endswith("/"):
        raise ValueError(f"the prefix of --job-logs must end with a slash, as in logs/; got {options.job_logs!r}")
    runner = JobRunner(client.session, options.job_logs, options.grace)
    worker._give_up_with(runner.give_up)
    return runner


async def _run_worker(worker: Worker, retry: RetryPolicy, command: Sequence[str], runner: Runner) -> int:
    # A closed standard output is not the message's fault, so the worker is closed before it sees the error.
    async with worker, contextlib.aclosing(worker):
        if command:
            with contextlib.closing(runner):
                try:
                    await worker.run(partial(_run_command, runner, command, retry), concurrency=1)
                except InvalidHandlerError as error:
                    return common.report_error(str(error), common.EXIT_USAGE)
        else:
            async for work in worker:
                sys.stdout.buffer.write(format_page_text(work.page))
                sys.stdout.buffer.flush()
    return common.EXIT_OK


async def _run_command(runner: Runner, command: Sequence[str], retry: RetryPolicy, work: WorkItem) -> None:
    variables = {
        "PATH": work.path,
        "SUBSCRIPTION": work.subscription,
        "GENERATION": str(work.generation),
        "ATTEMPT": str(work.attempt),
        "MAX_ATTEMPTS": str(retry.max_attempts),
    }
    environ = os.environ | {f"DURABLE_STREAMS_{name}": value for name, value in variables.items()}
    data = format_page_text(work.page)
    if isinstance(runner, JobRunner):
        status = await runner.run(work, command, environ, data)
    elif sys.platform == "win32":
        status = await _run_on_windows(command, environ, data)
    else:
        status = await runner.run(command, environ, data)
    if status:
        raise ChildProcessError(f"{command[0]} exited with code {status}")


async def _run_on_windows(command: Sequence[str], environ: Mapping[str, str], data: bytes) -> int:
    """Run a command without a guard, which needs POSIX sessions."""
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE, env=environ)
    try:
        await process.communicate(data)
    finally:
        if process.returncode is None:
            process.kill()
        status = await process.wait()
    return status
