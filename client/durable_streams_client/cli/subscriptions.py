"""``durable-streams sub``: manage subscriptions. ``work`` has the command that runs a worker."""

import argparse
import dataclasses
import json
from collections.abc import Mapping, Sequence
from functools import partial

from durable_streams_client.cli import argtypes, common, work
from durable_streams_client.cli.output import format_table_lines, print_lines, printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.signals import SignalRelay
from durable_streams_client.client import Client
from durable_streams_client.types import (
    MAX_LISTED_STREAMS,
    Backlog,
    LinkedStream,
    SubscriptionDetails,
    SubscriptionInfo,
)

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


def register(root: CommandParser) -> None:
    """Add the ``sub`` commands."""
    root.add_command("sub", "manage subscriptions and run workers", _configure)


def _configure(parser: CommandParser) -> None:
    parser.define(None, _DESCRIPTION, _EPILOG)

    def add_action(name: str, summary: str, command: common.ClientCommand) -> CommandParser:
        child = parser.add_command(name, summary)
        child.define(partial(_handle, command), work.DESCRIPTION if name == "work" else f"{summary.capitalize()}.")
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
    work.add_options(add_action("work", "run a worker", work.run))


def _handle(command: common.ClientCommand, parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    arguments, work_command = common.split_command(argv)
    options = parser.parse_args(arguments)
    common.resolve_connection(parser, options, environ)
    options.command = work_command
    if options.command and command is not work.run:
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
