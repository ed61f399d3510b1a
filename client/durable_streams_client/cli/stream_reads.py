"""Commands that read streams: read and tail."""

import argparse
import asyncio
import base64
import contextlib
import random
import sys
from datetime import UTC, datetime, timedelta

from durable_streams_client import types
from durable_streams_client._internal.encoding import (
    SerializedJson,
    dump_json,
    split_messages,
)
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.cli import argtypes, common, last_records
from durable_streams_client.cli.output import printable, write_bytes
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.stream_options import (
    add_path_argument,
    define_command,
)
from durable_streams_client.cli.stream_output import format_fields, format_page_text
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.retry_warning import RetryLog
from durable_streams_client.types import NOW, START, Page
from durable_streams_common.parsing import parse_seconds


def register(root: CommandParser) -> None:
    """Add the commands that read streams."""
    root.add_command("read", "print the contents of a stream", _configure_read)
    root.add_command("tail", "print new appends as they arrive", _configure_tail)


def _add_start_options(parser: argparse.ArgumentParser, default: str) -> None:
    start = parser.add_mutually_exclusive_group()
    text = f"where to start: -1 (the beginning), now, or an offset printed earlier (default {default})"
    start.add_argument("--offset", metavar="OFFSET", help=text)
    start.add_argument(
        "-n",
        "--tail",
        metavar="N",
        type=argtypes.non_negative_int,
        help="start with the last N messages (JSON), lines (text, NDJSON) or appends (other streams); "
        f"it looks back at most {last_records.MAX_LINE_MIB} MiB for the start of a line",
    )
    start.add_argument(
        "--since",
        metavar="TIME",
        type=_parse_start_time,
        help="start at this time, such as 2030-01-01T14:00:00Z, or this long ago, such as 10m",
    )


def _configure_read(parser: CommandParser) -> None:
    add_path_argument(parser)
    _add_start_options(parser, START)
    parser.add_argument("--before", metavar="OFFSET", help="with -n, end at this position, which -n printed earlier")
    parser.add_argument(
        "--limit",
        metavar="N",
        type=argtypes.positive_int,
        help="print one page, which ends after N messages or appends",
    )
    parser.add_argument("--live", action="store_true", help="keep printing new appends until the stream is closed")
    description = "Print the contents of a stream. JSON messages are printed one per line."
    define_command(
        parser,
        _read,
        description,
        "durable-streams read notes",
        "durable-streams read chat/1 -n 50",
        "durable-streams read chat/1 --since 2030-01-01T14:00:00Z --limit 100",
        "durable-streams read chat/1 --live | jq .say",
    )


def _configure_tail(parser: CommandParser) -> None:
    add_path_argument(parser)
    _add_start_options(parser, NOW)
    parser.add_argument(
        "--prefix",
        action="store_true",
        help="follow every stream whose path starts with PATH, including new ones; --offset must be -1 or now",
    )
    description = (
        "Print new appends until the stream is closed. Nothing is skipped if a node fails.\n"
        "JSON messages are printed one per line.\n\n"
        "With --prefix, the command runs until it is interrupted, and prints new streams from their beginning.\n"
        "Each line starts with its stream's path and a tab. With -o json, each record has a path and an event:\n"
        "created, data, closed, deleted or error. An error in one stream does not stop the others."
    )
    define_command(
        parser,
        _tail,
        description,
        "durable-streams tail chat/1 | jq .say",
        "durable-streams tail chat/1 -n 10",
        "durable-streams tail notes --offset -1",
        "durable-streams tail --prefix runs/",
        "durable-streams tail --prefix runs/ --offset -1 -o json",
    )


async def _read(client: Client, options: argparse.Namespace) -> int:
    is_single_page = options.before is not None or options.limit is not None
    if options.live and is_single_page:
        raise ValueError("--before and --limit print one page and cannot be combined with --live")
    if options.before is not None and options.tail is None:
        raise ValueError("--before requires -n, the number of messages or lines to print before that offset")
    if options.live:
        return await _follow(client, options, START)
    stream = client.stream(options.path)
    if selection := await _select_last(stream, options, before=options.before, limit=options.limit):
        first = page = selection.page
        if options.limit and options.before is None:
            page = await last_records.read_from(stream, selection.start, options.limit)
        await _print_page(page, options)
    else:
        first = page = await stream.read(
            options.offset or START, tail=options.tail, since=options.since, before=options.before, limit=options.limit
        )
        await _print_page(page, options)
        while not (page.up_to_date or is_single_page):
            page = await stream.read(page.next_offset)
            await _print_page(page, options)
    if options.tail and not first.at_start:
        sys.stderr.write(f"for earlier data, use -n {options.tail} --before {first.offset}\n")
    if options.limit and options.before is None and not page.up_to_date:
        sys.stderr.write(f"for later data, use --offset {page.next_offset}\n")
    return common.EXIT_OK


async def _tail(client: Client, options: argparse.Namespace) -> int:
    has_start = options.tail is not None or options.since is not None
    if not options.prefix:
        return await _follow(client, options, START if has_start else NOW)
    if has_start:
        raise ValueError("--prefix cannot be combined with -n or --since; use --offset -1 to include existing data")
    async for event in client.follow_prefix(options.path, options.offset or NOW):
        if options.output == "json":
            await asyncio.to_thread(write_bytes, _format_event_json(event))
        elif isinstance(event, types.StreamData):
            label = printable(event.path).encode()
            lines = format_page_text(event.page).removesuffix(b"\n")
            await asyncio.to_thread(write_bytes, b"".join(b"%b\t%b\n" % (label, line) for line in lines.split(b"\n")))
        elif isinstance(event, types.StreamFailed):
            sys.stderr.write(printable(f"cannot read {event.path}: {event.error}") + "\n")
    return common.EXIT_OK


async def _follow(client: Client, options: argparse.Namespace, default_offset: str) -> int:
    stream = client.stream(options.path)
    if selection := await _select_last_until_available(stream, options):
        await _print_page(selection.page, options)
        consumer = stream.consume(selection.page.next_offset)
    else:
        consumer = stream.consume(options.offset or default_offset, tail=options.tail, since=options.since)
    async with consumer as pages:
        async for page in pages:
            await _print_page(page, options)
    return common.EXIT_OK


async def _select_last_until_available(stream: Stream, options: argparse.Namespace) -> last_records.Selection | None:
    """Repeat ``_select_last`` during an outage of any length, as the consumer that follows it would."""
    backoff = Backoff(random.random)
    retry_log = RetryLog()
    while True:
        try:
            return await _select_last(stream, options)
        except DurableStreamError as error:
            if not error.retryable:
                raise
            retry_log.try_warn(stream.path, error)
            await asyncio.sleep(backoff.next_delay_s(getattr(error, "retry_after_s", 0.0)))


async def _select_last(
    stream: Stream, options: argparse.Namespace, *, before: str | None = None, limit: int | None = None
) -> last_records.Selection | None:
    """Return what ``-n`` selects, and warn if a line is cut. Return None without ``-n``, or if it counts appends."""
    if options.tail is None:
        return None
    tail = await stream.read(NOW)
    if not last_records.has_records(tail.content_type):
        return None
    count = options.tail
    if before is not None and limit is not None:
        count = min(count, limit)
    selection = await last_records.select_last(stream, tail, count, before)
    if selection.is_line_cut:
        sys.stderr.write(
            f"the first line is cut to its last {last_records.MAX_LINE_MIB} MiB; "
            f"for the rest, use read -n 1 --before {selection.start}\n"
        )
    return selection


async def _print_page(page: Page, options: argparse.Namespace) -> None:
    """Write a page to standard output. The write runs in a thread because a slow reader may block it."""
    if page.bodies:
        await asyncio.to_thread(write_bytes, _format_json(page) if options.output == "json" else format_page_text(page))


def _format_event_json(event: types.PrefixEvent) -> bytes:
    row: dict[str, object]
    match event:
        case types.StreamData(path, page):
            return _format_json(page, path=path, event="data")
        case types.StreamCreated():
            metadata = SerializedJson(event.metadata_json.encode())
            row = {"event": "created", "contentType": event.content_type, "metadata": metadata}
        case types.StreamClosed():
            row = {"event": "closed"}
        case types.StreamDeleted():
            row = {"event": "deleted"}
        case types.StreamFailed(_, error):
            row = {"event": "error", "code": error.code, "message": str(error)}
        case types.PrefixListed():
            return b""
    return format_fields({"path": event.path, **row}).encode() + b"\n"


def _format_json(page: Page, **row: object) -> bytes:
    row |= {"offset": page.offset, "nextOffset": page.next_offset, "closed": page.closed}
    if page.is_json:
        # Splice in the stored text. Decoding and encoding it would round numbers and drop duplicate keys.
        return b'%b, "messages": [%b]}\n' % (dump_json(row)[:-1], b", ".join(split_messages(page)))
    try:
        row["text"] = page.text()
    except UnicodeDecodeError:
        row["base64"] = base64.b64encode(page.data).decode()
    return dump_json(row) + b"\n"


def _parse_start_time(text: str) -> datetime:
    """Parse an ISO 8601 timestamp, or a duration that counts back from now."""
    with contextlib.suppress(ValueError, OverflowError):
        return datetime.now(UTC) - timedelta(seconds=parse_seconds(text))
    with contextlib.suppress(ValueError):
        if (timestamp := datetime.fromisoformat(text)).tzinfo is not None:
            return timestamp
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a timestamp with a time zone or a duration (examples: 2030-01-01T14:00:00Z, 10m)"
    )
