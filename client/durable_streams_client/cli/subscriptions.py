"""``durable-streams sub``: manage subscriptions and run workers."""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial

from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.output import format_table_lines, print_lines, printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.signals import SignalRelay
from durable_streams_client.cli.stream_output import format_page_text
from durable_streams_client.client import Client
from durable_streams_client.processes.runner import ProcessRunner
from durable_streams_client.subscriptions.attempts import RetryPolicy, WorkItem
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import (
    MAX_LISTED_STREAMS,
    Backlog,
    LinkedStream,
    SubscriptionDetails,
    SubscriptionInfo,
)
from durable_streams_common.signals import termination_signals

_DESCRIPTION = """\
Manage subscriptions. A subscription tracks the processed offset of many streams. When there is new data, it wakes a
webhook or one of any number of workers. Only one worker holds a subscription at a time, unless it is shared.
"""
_EPILOG = f"""\
examples:
  durable-streams sub create agents 'chats/*'                    # workers claim its work
  durable-streams sub work agents -- ./answer.sh                 # one worker; others stand by
  durable-streams sub create jobs 'queue/*/*' --shared           # workers hold different streams at once
  durable-streams sub create mails 'orders/**' --webhook https://example.com/hooks
  durable-streams sub list
  durable-streams sub show agents -o json

{common.EXIT_CODES}
"""
_WORK = """\
Run COMMAND for each message, with the message on its standard input. Exit code 0 acknowledges the message. If COMMAND
fails, the message is retried with backoff, and finally moved to the stream PATH.dead-letters/ID. Without COMMAND, print
the new data.

The environment of COMMAND has DURABLE_STREAMS_PATH, DURABLE_STREAMS_SUBSCRIPTION, DURABLE_STREAMS_GENERATION,
DURABLE_STREAMS_ATTEMPT and DURABLE_STREAMS_MAX_ATTEMPTS. Attempts count from 1, and can exceed the maximum after a
crash.

SIGINT and SIGHUP are forwarded to the processes of COMMAND at once, and SIGTERM after --drain. They also get SIGTERM if
the lease is lost, if the attempt times out, or if they outlive COMMAND by 2 seconds. SIGKILL follows after --grace, at
a second Ctrl-C, or at once if the worker is killed. On Linux, Ctrl-Z suspends them. COMMAND has no controlling
terminal. On macOS, only the process group of COMMAND is signalled, and background processes can outlive it until the
worker stops. On Windows, the worker ends only COMMAND itself.
"""


def register(root: CommandParser) -> None:
    """Add the ``sub`` commands."""
    root.add_command("sub", "manage subscriptions and run workers", _configure)


def _configure(parser: CommandParser) -> None:
    parser.define(None, _DESCRIPTION, _EPILOG)

    def add_action(name: str, summary: str, command: common.ClientCommand) -> CommandParser:
        child = parser.add_command(name, summary)
        child.define(partial(_handle, command), _WORK if name == "work" else f"{summary.capitalize()}.")
        if name != "list":
            child.add_argument("id", metavar="ID", nargs="?" if name == "work" else None, help="the subscription's ID")
        common.add_connection_options(child)
        if name in ("create", "list", "show"):
            common.add_output_option(child)
        return child

    create = add_action("create", "create a subscription, or confirm that an identical one exists", _create)
    create.add_argument(
        "pattern", metavar="PATTERN", nargs="?", help="path glob: * matches one segment, ** any number of segments"
    )
    create.add_argument(
        "--stream",
        metavar="PATH",
        type=argtypes.stream_path,
        action="append",
        default=[],
        help="add this stream explicitly; repeatable",
    )
    delivery = create.add_mutually_exclusive_group()
    delivery.add_argument("--webhook", metavar="URL", help="send wakes to this URL (default: workers claim them)")
    delivery.add_argument("--wake-stream", metavar="PATH", help="stream that notifies workers (default wakes/ID)")
    create.add_argument("--shared", action="store_true", help="let several workers hold different streams at once")
    create.add_argument(
        "--lease", metavar="TIME", type=argtypes.seconds, default=30.0, help="a worker's lease duration (default 30s)"
    )
    create.add_argument("--description", metavar="TEXT", help="free-form description")
    add_action("list", "list all subscriptions, the largest backlog first", _list)
    add_action("show", "show a subscription and its streams, the largest backlog first", _show)
    add_action("share", "let several workers hold different streams of an existing subscription", _share)
    add_action("delete", "delete a subscription", _delete)
    link = add_action("link", "add streams to a subscription", _link)
    unlink = add_action("unlink", "remove streams from a subscription", _unlink)
    for child in (link, unlink):
        child.add_argument("paths", metavar="PATH", type=argtypes.stream_path, nargs="+", help="a stream's path")
    skip = add_action("skip", "mark the failing message of a stream as processed", _skip)
    replay = add_action("replay", "append a stream's dead letters to it again", _replay)
    for child in (skip, replay):
        child.add_argument("path", metavar="PATH", type=argtypes.stream_path, help="the stream's path")
    work = add_action("work", "run a worker", _work)
    work.usage = "durable-streams sub work [OPTIONS] ID [-- COMMAND ...]"
    work.add_argument("--wake-stream", metavar="PATH", help="serve all subscriptions that use this wake stream")
    work.add_argument("--idle", metavar="TIME", type=argtypes.seconds, help="exit after this long without work")
    retry = RetryPolicy()
    for flag, metavar, parse, default, summary in (
        ("--max-attempts", "N", argtypes.positive_int, retry.max_attempts, "attempts per message (default 5)"),
        ("--retry-delay", "TIME", argtypes.seconds, retry.delay_s, "first backoff, which then doubles (default 1s)"),
        ("--attempt-timeout", "TIME", argtypes.seconds, retry.timeout_s, "time limit of COMMAND (default 10m)"),
        ("--drain", "TIME", argtypes.seconds_or_zero, 0.0, "how long COMMAND may continue after SIGTERM (default 0)"),
        ("--grace", "TIME", argtypes.seconds, 10.0, "how long a stopped COMMAND may clean up (default 10s)"),
    ):
        work.add_argument(flag, metavar=metavar, type=parse, default=default, help=summary)


def _handle(command: common.ClientCommand, parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    arguments, work_command = common.split_command(argv)
    options = parser.parse_args(arguments)
    common.resolve_connection(parser, options, environ)
    options.command = work_command
    if options.command and command is not _work:
        parser.error("-- COMMAND is valid only with durable-streams sub work")
    options.relay = SignalRelay()
    code = common.run(command, options)
    if options.relay.is_interrupted:
        raise KeyboardInterrupt
    return code


async def _create(client: Client, options: argparse.Namespace) -> int:
    info = await client.subscription(options.id).create(
        options.pattern,
        streams=options.stream,
        webhook=options.webhook,
        wake_stream=options.wake_stream,
        shared=options.shared,
        lease_s=options.lease,
        description=options.description,
    )
    return _print_subscription(info, options)


async def _list(client: Client, options: argparse.Namespace) -> int:
    subscriptions = await client.subscriptions()
    if options.output == "json":
        return _print(json.dumps([dataclasses.asdict(info) for info in subscriptions], indent=2))
    rows = [("ID", "STATUS", "WORK", "BACKLOG BYTES", "LAGGING STREAMS", "PATTERN", "DELIVERY")]
    for info in sorted(subscriptions, key=lambda info: info.backlog.size_bytes if info.backlog else 0, reverse=True):
        backlog = _format_backlog(info.backlog)
        rows.append((info.id, info.status, _work_state(info), *backlog, info.pattern or "-", _delivery_target(info)))
    return _print("\n".join(format_table_lines(rows)))


async def _show(client: Client, options: argparse.Namespace) -> int:
    return _print_subscription(await client.subscription(options.id).read(), options)


async def _share(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).share()
    return common.EXIT_OK


async def _delete(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).delete()
    return common.EXIT_OK


async def _link(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).link(*options.paths)
    return common.EXIT_OK


async def _unlink(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).unlink(*options.paths)
    return common.EXIT_OK


async def _skip(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).skip(options.path)
    return common.EXIT_OK


async def _replay(client: Client, options: argparse.Namespace) -> int:
    return _print(f"replayed messages: {await client.subscription(options.id).replay(options.path)}")


async def _work(client: Client, options: argparse.Namespace) -> int:
    if (options.id is None) == (options.wake_stream is None):
        raise ValueError("specify either a subscription ID or --wake-stream, but not both")
    if options.command:
        program = shutil.which(options.command[0])
        if program is None:  # A typo must not dead-letter every message.
            raise ValueError(f"cannot run {options.command[0]!r}: it does not exist or is not executable")
        if sys.platform == "win32":  # Windows starts a script such as npm.cmd only by its full name.
            options.command[0] = program
    runner = ProcessRunner(options.grace)
    retry = RetryPolicy(
        max_attempts=options.max_attempts, delay_s=options.retry_delay, timeout_s=options.attempt_timeout
    )
    worker = client.worker(options.wake_stream or "", subscription=options.id or "", retry=retry, idle_s=options.idle)
    run = partial(_run_worker, worker, retry, options.command, runner)
    if sys.platform == "win32":  # Windows has only Ctrl-C, which asyncio handles.
        return await run()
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
            return await run()
        except asyncio.CancelledError:
            if not is_stopping:  # asyncio has handled Ctrl-C.
                raise
            return common.EXIT_INTERRUPTED


async def _run_worker(worker: Worker, retry: RetryPolicy, command: Sequence[str], runner: ProcessRunner) -> int:
    # A closed standard output is not the message's fault, so the worker is closed before it sees the error.
    async with worker, contextlib.aclosing(worker):
        if command:
            with contextlib.closing(runner):
                await worker.run(partial(_run_command, runner, command, retry), concurrency=1)
        else:
            async for work in worker:
                sys.stdout.buffer.write(format_page_text(work.page))
                sys.stdout.buffer.flush()
    return common.EXIT_OK


async def _run_command(runner: ProcessRunner, command: Sequence[str], retry: RetryPolicy, work: WorkItem) -> None:
    variables = {
        "PATH": work.path,
        "SUBSCRIPTION": work.subscription,
        "GENERATION": str(work.generation),
        "ATTEMPT": str(work.attempt),
        "MAX_ATTEMPTS": str(retry.max_attempts),
    }
    environ = os.environ | {f"DURABLE_STREAMS_{name}": value for name, value in variables.items()}
    run = _run_on_windows if sys.platform == "win32" else runner.run
    if status := await run(command, environ, format_page_text(work.page)):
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


def _print_subscription(info: SubscriptionDetails, options: argparse.Namespace) -> int:
    if options.output == "json":
        return _print(json.dumps(dataclasses.asdict(info), indent=2))
    state = f"shared, {len(info.workers)} busy worker(s)" if info.shared else _work_state(info)
    summary = f"{info.id}: {info.status}, {state}; delivery: {_delivery_target(info)}"
    if info.last_error is not None:
        summary += f"; last error: {info.last_error.message}"
    lines = [printable(summary)]
    if info.backlog is not None and (info.backlog.streams or info.backlog.truncated):
        size_bytes, streams = _format_backlog(info.backlog)
        wait = f"; longest wait: {info.longest_wait_s:.0f}s" if info.type == "pull-wake" else ""
        lines.append(f"backlog bytes: {size_bytes}; lagging streams: {streams}{wait}")
    lines += (printable(f"worker {worker.name}: {', '.join(worker.streams) or '-'}") for worker in info.workers)
    omission = _describe_omission(info)
    if omission is not None:
        lines.append(omission)
    if info.streams:
        lines += _format_streams(info.streams)
    elif omission is None:
        lines.append("no linked streams")
    return _print("\n".join(lines))


def _format_backlog(backlog: Backlog | None) -> tuple[str, str]:
    """Return the number of bytes and the number of streams. A lower bound starts with ``>=``."""
    if backlog is None:
        return "-", "-"
    bound = ">=" if backlog.truncated else ""
    return f"{bound}{backlog.size_bytes}", f"{bound}{backlog.streams}"


def _describe_omission(info: SubscriptionInfo) -> str | None:
    """Return why the table may lack some streams, or None."""
    backlog = info.backlog or Backlog(0, 0, truncated=False)
    if len(info.streams) >= MAX_LISTED_STREAMS:
        note = f"the list is cut at {len(info.streams)} streams, and keeps those that fail or lag most"
        return f"{note}; not all were measured, so others may lag more" if backlog.truncated else note
    lists_no_match = info.pattern is not None and all(stream.explicit for stream in info.streams)
    if lists_no_match and backlog.streams > sum(1 for stream in info.streams if stream.backlog_bytes):
        return f"streams that match {info.pattern} are shown only if the token has the list scope for them"
    return None


def _format_streams(streams: Sequence[LinkedStream]) -> list[str]:
    rows = [("STREAM", "BACKLOG BYTES", "ACKED OFFSET", "LINK", "FAILURES", "DEAD LETTERS")]
    for stream in sorted(streams, key=lambda stream: stream.backlog_bytes or 0, reverse=True):
        backlog = "-" if stream.backlog_bytes is None else str(stream.backlog_bytes)
        counts = str(stream.checkpoint.failures), str(stream.checkpoint.dead_letters)
        rows.append((stream.path, backlog, stream.offset, _link_type(stream.explicit), *counts))
    return format_table_lines(rows)


def _link_type(explicit: bool) -> str:
    return "explicit" if explicit else "pattern"


def _work_state(info: SubscriptionInfo) -> str:
    if info.holder is not None:
        return f"claimed by {info.holder}"
    return "pending" if info.pending else "idle"


def _delivery_target(info: SubscriptionInfo) -> str:
    return info.webhook or f"wake stream {info.wake_stream}"


def _print(text: str) -> int:
    print_lines(text)
    return common.EXIT_OK
