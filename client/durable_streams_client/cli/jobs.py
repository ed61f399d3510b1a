"""Commands that write and read the log of a job: run and logs."""

import argparse
import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.echo import Echo, print_notice
from durable_streams_client.cli.output import printable, write_bytes
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.stream_options import (
    JSON,
    add_expiry_options,
    add_metadata_option,
    add_path_argument,
    define_command,
)
from durable_streams_client.client import Client
from durable_streams_client.errors import JobEndedError, StreamNotFoundError
from durable_streams_client.streams.attempt import INCOMPLETE_OUTPUT, Attempt
from durable_streams_client.streams.job import has_attempt_key
from durable_streams_client.streams.job_log import fetch_status, has_reached_scan_limit
from durable_streams_client.streams.process_group import GRACE_PERIOD_S, ProcessGroup
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import JobInfo, has_final_marker, is_json
from durable_streams_common.platforms import describe_linux_requirement
from durable_streams_common.signals import termination_signals

EXIT_JOB_ENDED = 122
"""Commands rarely exit with this code, whereas xargs, timeout and docker use 123 to 125."""
EXIT_NOT_EXECUTABLE = 126
EXIT_COMMAND_NOT_FOUND = 127
EXIT_SIGNAL_BASE = 128
STOP_TIMEOUT_S = GRACE_PERIOD_S + 1
"""The time after a signal at which ``run`` stops waiting for a stalled reader or cluster to accept output."""

_RUN_DESCRIPTION = """\
Run COMMAND as an attempt of a job, and exit with its status. The stream is created if it does not exist.
Standard output and standard error are printed, and stored as one log for durable-streams logs. Their relative
order is exact if both go to the same place, such as a terminal or with 2>&1.

The job is completed if COMMAND succeeds. It is failed if COMMAND fails, or if this process is stopped or dies.
A job that has ended cannot run again. To cancel a job, use durable-streams close.

This command needs a POSIX system. COMMAND gets no input and no terminal. It is stopped when the lease is lost,
the job is cancelled, another attempt starts, or this process gets SIGINT, SIGTERM or SIGHUP. Its processes then
get SIGTERM, and SIGKILL 2 seconds later. Background processes are stopped 2 seconds after COMMAND exits.
"""
_RUN_EPILOG = """\
examples:
  durable-streams run builds/1 -- make -j4
  durable-streams run builds/2 --ttl 7d --metadata '{"branch": "main"}' -- sh -c 'make && make test'

exit codes: that of COMMAND, 122 job had already ended, 126 not executable, 127 no such command, 128+N signal N,
  1 cancelled, lease lost, rejected or unreachable, 2 usage error, 4 outcome unknown"""
_SCAN_LIMIT_WARNING = (
    "durable-streams: warning: -n reads only about the last 1 MiB, so earlier lines may be missing; "
    "omit it to print the whole log"
)


def register(root: CommandParser) -> None:
    """Add the commands for jobs."""
    root.add_command("run", "run a command as a job, and store its log", _configure_run)
    root.add_command("logs", "print the log of a job's latest attempt", _configure_logs)


def _configure_run(parser: CommandParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] PATH -- COMMAND..."
    add_path_argument(parser)
    text = "end the attempt after this much time without a heartbeat, from 1s to 1h (default 10s)"
    parser.add_argument("--lease", metavar="TIME", type=argtypes.seconds, default=10.0, help=text)
    text = "another attempt may follow: after a failure, leave the job interrupted instead of failed"
    parser.add_argument("--retryable", action="store_true", help=text)
    add_expiry_options(parser)
    add_metadata_option(parser)
    parser.define(_handle_run, _RUN_DESCRIPTION, _RUN_EPILOG)
    common.add_connection_options(parser)


def _configure_logs(parser: CommandParser) -> None:
    add_path_argument(parser)
    text = "start with the last N lines, up to about 1 MiB (default: the whole log)"
    parser.add_argument("-n", "--lines", metavar="N", type=argtypes.non_negative_int, help=text)
    parser.add_argument("--exit-status", action="store_true", help="exit with 1 if the job is failed or cancelled")
    description = (
        "Print the log of a job's latest attempt, and follow it until the job ends.\n"
        "The log is printed unchanged. Each new status goes to standard error."
    )
    define_command(
        parser,
        _logs,
        description,
        "durable-streams logs builds/1 -n 200",
        "durable-streams logs builds/1 --exit-status && ./deploy",
        output=False,
    )


def _handle_run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    arguments, command = common.split_command(argv)
    if not command:
        parser.parse_known_args(arguments)  # Exits after --help.
        parser.error("the command is missing; put it after --, as in: durable-streams run builds/1 -- make -j4")
    options = parser.parse_args(arguments)
    if sys.platform == "win32":
        return common.report_error(describe_linux_requirement("run"), common.EXIT_USAGE)
    common.resolve_connection(parser, options, environ)
    options.command = command
    options.environ = dict(environ)  # `common.run` sets a variable that the command must not inherit.
    return common.run(_run, options)


async def _run(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    attempt = stream.attempt(lease_s=options.lease, retry_on=(Exception,) if options.retryable else ())
    try:
        await _prepare_stream(stream, options)
        await _run_attempt(attempt, options)
    except subprocess.CalledProcessError as error:
        for note in getattr(error, "__notes__", ()):
            print_notice(f"durable-streams: warning: {note}")
        return error.returncode if error.returncode > 0 else EXIT_SIGNAL_BASE - error.returncode
    except JobEndedError as error:
        return _report(str(error), common.EXIT_FAILED if attempt.number else EXIT_JOB_ENDED)
    except OSError as error:
        if error.filename != options.command[0]:
            raise
        code = EXIT_COMMAND_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        return _report(f"cannot run {error.filename!r}: {error.strerror}", code)
    return common.EXIT_OK


async def _prepare_stream(stream: Stream, options: argparse.Namespace) -> None:
    """Create the job's stream, or check that the existing one can take an attempt and has the given settings."""
    create = partial(
        stream.create, content_type=JSON, ttl_s=options.ttl, expires_at_ms=options.expires_at, metadata=options.metadata
    )
    try:
        head = await stream.head()
    except StreamNotFoundError:
        await create()
        return
    refusal = f"cannot run the job {stream.path!r}"
    if not is_json(head.content_type):
        raise ValueError(f"{refusal}: it is a {head.content_type} stream, not a JSON stream; use another path")
    job = await fetch_status(stream._session, stream.path, head)
    if head.closed or has_final_marker(job):
        raise JobEndedError(
            f"{refusal}: it has already ended as {job.status}. Use another path, or delete the stream first. "
            "To allow another attempt after a failure, start a job with --retryable"
        )
    if not head.job.attempt:
        last = await stream.read(tail=1)
        if last.bodies and not any(map(has_attempt_key, last.json())):  # The job would close this stream.
            raise ValueError(f"{refusal}: the stream has messages, but is not a job; use another path")
    if (options.ttl, options.expires_at, options.metadata) != (None, None, None):
        await create()


async def _run_attempt(attempt: Attempt, options: argparse.Namespace) -> None:
    """Run the command in ``attempt``. After a signal, wait at most one lease duration for the cluster."""
    stopped: subprocess.CalledProcessError | None = None
    try:
        async with asyncio.timeout(None) as timeout, attempt:
            if number := await _run_command(attempt, options):
                timeout.reschedule(asyncio.get_running_loop().time() + options.lease)
                # The job was cut short, even if the command has handled the signal and exited with 0.
                stopped = subprocess.CalledProcessError(-number, options.command)
                raise stopped
    except TimeoutError:
        if stopped is None:
            raise
        stopped.add_note(f"{INCOMPLETE_OUTPUT}: the cluster did not accept it within {options.lease:g} s")
        raise stopped from None


async def _run_command(attempt: Attempt, options: argparse.Namespace) -> int | None:
    """Do the work of ``Attempt.run_process``, but also print the output. Return the signal that stopped it, if any."""
    descriptors = _find_outputs()

    async def write(echo: Echo, data: bytes) -> None:
        await attempt.write(data)
        await echo.write(data)

    with contextlib.ExitStack() as cleanup:
        writes = [partial(write, cleanup.enter_context(contextlib.closing(Echo(fd)))) for fd in descriptors]
        received = _catch_signals(cleanup)
        group = ProcessGroup(options.command, None, options.environ, separate_stderr=len(descriptors) > 1)
        cleanup.enter_context(group)
        group.enlarge_pipe()
        work = asyncio.create_task(attempt.run(group.forward_output(*writes)))
        cleanup.callback(work.cancel)
        endings: list[asyncio.Future[Any]] = [work, received]
        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        if work.done():
            work.result()
            return None
        group.stop()
        with contextlib.suppress(subprocess.CalledProcessError, TimeoutError):
            await asyncio.wait_for(work, STOP_TIMEOUT_S)
        return received.result()


def _find_outputs() -> list[int]:
    """Return the descriptors of standard output and standard error, or only the first if they are the same file."""
    stdout = sys.stdout.fileno()
    stderr = sys.stderr.fileno()
    return [stdout] if os.path.sameopenfile(stdout, stderr) else [stdout, stderr]


def _catch_signals(cleanup: contextlib.ExitStack) -> asyncio.Future[int]:
    """Return a future for the number of the first signal that asks this process to stop.

    After such a signal, only Ctrl-C gets its effect back. A repeated SIGHUP must not prevent the last marker.
    """
    loop = asyncio.get_running_loop()
    received: asyncio.Future[int] = loop.create_future()

    def receive(number: int) -> None:
        if not received.done():
            received.set_result(number)

    def restore(number: int) -> None:
        if number == signal.SIGINT or not received.done():
            loop.remove_signal_handler(number)

    for number in (signal.SIGINT, *termination_signals()):
        if signal.getsignal(number) is not signal.SIG_IGN:  # A script's background command ignores Ctrl-C.
            loop.add_signal_handler(number, receive, int(number))
            cleanup.callback(restore, number)
    return received


def _report(text: str, code: int) -> int:
    print_notice(common.format_error(text))
    return code


async def _logs(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    content_type = (await stream.head()).content_type
    if not is_json(content_type):
        raise ValueError(
            f"{options.path!r} is a {content_type} stream, not a job. To print and follow it, use: "
            f"durable-streams tail {shlex.quote(options.path)} --offset -1"
        )
    job = JobInfo()
    previous = ""
    async for update in stream.follow_log(lines=options.lines):
        job = update
        if has_reached_scan_limit(update.earlier, options.lines):
            print_notice(_SCAN_LIMIT_WARNING)
        try:
            await asyncio.to_thread(write_bytes, update.data)
        except BrokenPipeError:
            if not options.exit_status:
                raise
            common.discard_output()  # The exit status still depends on the end of the job.
        if (status := _format_job(job)) != previous:
            print_notice(status)
            previous = status
    return common.EXIT_FAILED if options.exit_status and job.status != "completed" else common.EXIT_OK


def _format_job(job: JobInfo) -> str:
    reason = f": {job.reason}" if job.reason else ""
    return printable(f"attempt {job.attempt}, {job.status}{reason}")
