"""Commands that write and read the log of a job: run and logs."""

import argparse
import asyncio
import contextlib
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial

from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.echo import Echo, find_outputs, print_notice
from durable_streams_client.cli.inheritance import choose_input, list_inherited_descriptors
from durable_streams_client.cli.output import printable, write_bytes
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.signals import SignalRelay
from durable_streams_client.cli.stream_options import (
    JSON,
    add_expiry_options,
    add_metadata_option,
    add_path_argument,
    define_command,
)
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError, JobEndedError, StreamNotFoundError
from durable_streams_client.processes.group import GRACE_PERIOD_S, ProcessGroup, add_default_variables
from durable_streams_client.streams.attempt import INCOMPLETE_OUTPUT, Attempt
from durable_streams_client.streams.job import has_attempt_key
from durable_streams_client.streams.job_log import fetch_status, has_reached_scan_limit
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import JobInfo, has_final_marker, is_json
from durable_streams_common.platforms import describe_linux_requirement

EXIT_JOB_ENDED = 122
"""Commands rarely exit with this code, whereas xargs, timeout and docker use 123 to 125."""
EXIT_NOT_EXECUTABLE = 126
EXIT_COMMAND_NOT_FOUND = 127
EXIT_SIGNAL_BASE = 128
STOP_TIMEOUT_S = 1.0
"""The time after SIGKILL at which ``run`` stops waiting for a stalled reader or cluster to accept output."""

_RUN_DESCRIPTION = """\
Run COMMAND as an attempt of a job, and exit with its status. The stream is created if it does not exist.
Standard output and standard error are printed, and stored as one log for durable-streams logs. Their relative
order is exact if both go to the same place, such as a terminal or with 2>&1.

The job is completed if COMMAND succeeds. It is failed if COMMAND fails, or if this process is stopped or dies.
A job that has ended cannot run again. To cancel a job, use durable-streams close.

This command needs a POSIX system. COMMAND has no terminal, but inherits redirected input and other open
descriptors; otherwise its input is empty. PYTHONUNBUFFERED defaults to 1. COMMAND continues if the reader of the
printed output exits. It also continues if printing fails, as on a full disk, but status 0 then becomes 1.

SIGINT, SIGTERM and SIGHUP are forwarded to the processes of COMMAND. They get SIGTERM if the job is cancelled, or
2 seconds after COMMAND exits. SIGKILL follows after --grace, or at a second Ctrl-C. After a lost lease or a newer
attempt, they get SIGTERM and at most 2 seconds. Ctrl-Z suspends them on Linux, and the lease then runs out.
After a forwarded signal, the exit status reports that signal. Output after a cancellation is only printed.
"""
_RUN_EPILOG = """\
examples:
  durable-streams run builds/1 -- make -j4
  durable-streams run builds/2 --ttl 7d --metadata '{"branch": "main"}' -- sh -c 'make && make test'

exit codes: that of COMMAND, 122 job had already ended, 126 not executable, 127 no such command, 128+N signal N,
  1 cancelled, lease lost, rejected, unreachable or cannot print, 2 usage error, 4 outcome unknown"""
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
    text = f"how long a stopped COMMAND may clean up before SIGKILL (default {GRACE_PERIOD_S:g}s)"
    parser.add_argument("--grace", metavar="TIME", type=argtypes.seconds, default=GRACE_PERIOD_S, help=text)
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
    options.environ = add_default_variables(environ)  # `common.run` sets a variable that the command must not inherit.
    options.descriptors = list_inherited_descriptors()  # gRPC may later open inheritable descriptors of its own.
    options.relay = SignalRelay()
    code = common.run(_run, options)
    if options.relay.is_interrupted:
        raise KeyboardInterrupt
    return code


async def _run(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    attempt = stream.attempt(lease_s=options.lease, retry_on=(Exception,) if options.retryable else ())
    try:
        await _prepare_stream(stream, options)
        return await _run_and_print(attempt, options)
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


async def _run_and_print(attempt: Attempt, options: argparse.Namespace) -> int:
    """Run the command and print its output. Return the exit code if the job has completed."""
    with contextlib.ExitStack() as cleanup:
        echoes = [cleanup.enter_context(contextlib.closing(Echo(descriptor))) for descriptor in find_outputs()]
        try:
            await _run_attempt(attempt, options, echoes)
        except DurableStreamError:  # The output of the command's cleanup may still be buffered.
            await asyncio.gather(*(echo.drain_unless_stalled(STOP_TIMEOUT_S) for echo in echoes))
            raise
    return common.EXIT_FAILED if any(echo.has_failed for echo in echoes) else common.EXIT_OK


async def _run_attempt(attempt: Attempt, options: argparse.Namespace, echoes: Sequence[Echo]) -> None:
    """Run the command in ``attempt``. After a signal, wait at most one lease duration for the cluster."""
    stopped: subprocess.CalledProcessError | None = None
    try:
        async with asyncio.timeout(None) as timeout, attempt:
            if number := await _run_command(attempt, options, echoes):
                timeout.reschedule(asyncio.get_running_loop().time() + options.lease)
                # The job was cut short, even if the command has handled the signal and exited with 0.
                stopped = subprocess.CalledProcessError(-number, options.command)
                raise stopped
    except TimeoutError:
        if stopped is None:
            raise
        stopped.add_note(f"{INCOMPLETE_OUTPUT}: the cluster did not accept it within {options.lease:g} s")
        raise stopped from None


async def _run_command(attempt: Attempt, options: argparse.Namespace, echoes: Sequence[Echo]) -> int | None:
    """Do the work of ``Attempt.run_process``, but also print the output. Return the signal that stopped it, if any."""

    async def write(echo: Echo, data: bytes) -> None:
        await attempt.write(data)
        await echo.drain()  # The group has already passed the data to the echo.

    def stop(number: int) -> None:
        group.stop(number)
        give_up_after(options.grace)

    def send_signal(number: int) -> None:
        group.send_signal(number)
        if number == signal.SIGKILL:
            give_up_after(0)

    def give_up_after(delay_s: float) -> None:
        asyncio.get_running_loop().call_later(delay_s + STOP_TIMEOUT_S, work.cancel)

    relay: SignalRelay = options.relay
    with contextlib.ExitStack() as cleanup:
        writes = [partial(write, echo) for echo in echoes]
        cleanup.enter_context(relay.catch(stop, send_signal))
        group = ProcessGroup(
            options.command,
            None,
            options.environ,
            copies=echoes,
            stdin=choose_input(),
            descriptors=options.descriptors,
            grace_s=options.grace,
        )
        cleanup.enter_context(group)
        group.enlarge_pipe()
        work = asyncio.create_task(attempt._supervise(group, *writes))
        cleanup.callback(work.cancel)
        await asyncio.wait([work])
        if relay.stop_signal is None:
            work.result()
        elif not work.cancelled():
            with contextlib.suppress(subprocess.CalledProcessError):
                work.result()
        return relay.stop_signal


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
