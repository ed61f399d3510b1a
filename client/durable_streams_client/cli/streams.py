"""Stream commands: create, append, read, tail, head, metadata, renew, close, delete, fork, list."""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import re
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import asdict
from datetime import UTC, datetime, timedelta

from durable_streams_client import types
from durable_streams_client._internal import json_text
from durable_streams_client._internal.encoding import (
    SerializedJson,
    check_json,
    dump_json,
    encode_metadata,
    split_messages,
)
from durable_streams_client.cli import argtypes, common, path_types
from durable_streams_client.cli.common import read_blocks
from durable_streams_client.cli.input_file import read_input_text
from durable_streams_client.cli.output import format_table_lines, print_lines, printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError, PermissionDeniedError, StreamNotFoundError
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import NOW, START, AppendResult, ListedStream, Page, WriterLease, is_json
from durable_streams_common.parsing import parse_seconds
from durable_streams_common.text_files import decode_text

JSON = "application/json"
TEXT = "text/plain"
_LIST_COLUMNS: tuple[str, ...] = (
    "PATH",
    "CONTENT TYPE",
    "STATE",
    "NEXT OFFSET",
    "BYTES",
    "CREATED",
    "LAST APPEND",
    "METADATA",
)
_ESCAPES = {b"\\n": b"\n", b"\\r": b"\r", b"\\t": b"\t", b"\\\\": b"\\"}
_BACKSLASH_SEQUENCE = re.compile(rb"\\.?", re.DOTALL)


def register(root: CommandParser) -> None:
    """Add the stream commands."""
    root.add_command("create", "create a stream", _configure_create)
    root.add_command("append", "append to a stream", _configure_append)
    root.add_command("write", "same as append", _configure_append)
    root.add_command("read", "print the contents of a stream", _configure_read)
    root.add_command("tail", "print new appends as they arrive", _configure_tail)
    root.add_command("logs", "print the log of a job's latest attempt", _configure_logs)
    root.add_command("head", "show the state of a stream", _configure_head)
    root.add_command("metadata", "show or replace the user metadata of a stream", _configure_metadata)
    root.add_command("renew", "renew the writer lease of a stream", _configure_renew)
    root.add_command("trim", "discard the data of a stream before an offset", _configure_trim)
    root.add_command("close", "close a stream to further appends", _configure_close)
    root.add_command("delete", "delete a stream", _configure_delete)
    root.add_command("fork", "fork a stream", _configure_fork)
    root.add_command("list", "list streams", _configure_list)


# --- Options


def add_path_argument(parser: argparse.ArgumentParser) -> None:
    """Add the stream's path."""
    parser.add_argument(
        "path",
        metavar="PATH",
        type=argtypes.stream_path,
        help="the stream's path: the part of its URL after /v1/stream/",
    )


def add_type_options(parser: argparse.ArgumentParser, *, batch: bool = False) -> None:
    """Add the options that select the stream's content type."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--content-type", metavar="TYPE", help="the stream's content type, such as text/plain")
    json_help = f"use {JSON}; DATA is one message" if batch else f"same as --content-type {JSON}"
    group.add_argument("--json", action="store_true", help=json_help)
    if batch:
        group.add_argument("--batch-json", action="store_true", help=f"use {JSON}; DATA is an array of messages")


def add_metadata_option(parser: argparse.ArgumentParser) -> None:
    """Add the option that sets the user metadata of a new stream."""
    text = "the new stream's user metadata: a JSON object of up to 4 KiB, @FILE, or @- for standard input"
    parser.add_argument("--metadata", metavar="JSON", type=_load_metadata, help=text)


class PipedMetadata(bytes):
    """User metadata that was read from standard input, which is therefore used up."""


def _load_metadata(text: str) -> bytes:
    """Parse user metadata: a JSON object, or ``@FILE`` for a file that contains one."""
    try:
        content = (
            read_input_text(path_types.local_path(text[1:])).encode() if text.startswith("@") else os.fsencode(text)
        )
        encoded = encode_metadata(content)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {text[1:]!r}: {error.strerror}") from None
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not encoded.startswith("{"):
        raise argparse.ArgumentTypeError("""metadata must be a JSON object (example: '{"title": "Hello"}')""")
    return PipedMetadata(encoded.encode()) if text == "@-" else encoded.encode()


def _add_expiry_options(parser: argparse.ArgumentParser) -> None:
    expiry = parser.add_mutually_exclusive_group()
    expiry.add_argument("--ttl", metavar="TIME", type=argtypes.whole_seconds, help="expire after this much idle time")
    expiry.add_argument(
        "--expires-at", metavar="TIME", type=argtypes.unix_ms, help="expire at this time, such as 2030-01-01T00:00:00Z"
    )


def _add_lease_options(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--lease", metavar="TIME", type=argtypes.seconds, help=text)
    parser.add_argument("--final-message", metavar="DATA", help="append DATA, as one message, if --lease expires")


def _add_start_options(parser: argparse.ArgumentParser, default: str) -> None:
    start = parser.add_mutually_exclusive_group()
    text = f"where to start: -1 (the beginning), now, or an offset printed earlier (default {default})"
    start.add_argument("--offset", metavar="OFFSET", help=text)
    start.add_argument(
        "-n",
        "--tail",
        metavar="N",
        type=argtypes.non_negative_int,
        help="start with the last N messages (JSON stream) or appends; an append is never split",
    )
    start.add_argument(
        "--since",
        metavar="TIME",
        type=_parse_start_time,
        help="start at this time, such as 2030-01-01T14:00:00Z, or this long ago, such as 10m",
    )


def _define(
    parser: CommandParser, command: common.ClientCommand, description: str, *examples: str, output: bool = True
) -> None:
    common.define_client_command(parser, command, description, "\n  ".join(["examples:", *examples]))
    if output:
        common.add_output_option(parser)


def _configure_create(parser: CommandParser) -> None:
    add_path_argument(parser)
    add_type_options(parser)
    _add_expiry_options(parser)
    add_metadata_option(parser)
    _add_lease_options(parser, "close the stream after this much time without an append or a renewal")
    parser.add_argument("--closed", action="store_true", help="create the stream closed")
    description = (
        "Create a stream, or confirm that it exists with the same settings.\n"
        "A JSON stream (--json) holds messages; any other stream holds bytes."
    )
    _define(
        parser,
        _create,
        description,
        "durable-streams create chat/1 --json --ttl 1h",
        'durable-streams create job/1 --json --lease 30s --final-message \'{"type": "error"}\'',
    )


def _configure_append(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("data", metavar="DATA", nargs="*", help="the data to append (default: standard input)")
    add_type_options(parser, batch=True)
    parser.add_argument("-e", "--escapes", action="store_true", help=r"expand \n, \r, \t and \\ in DATA, like echo -e")
    parser.add_argument("--lines", action="store_true", help="append each input line as one record, exactly once")
    parser.add_argument("--create", action="store_true", help="create the stream if it does not exist")
    parser.add_argument("--close", action="store_true", help="close the stream with this append")
    _add_lease_options(
        parser,
        "with --lines, hold a writer lease that expires this long after the command dies; "
        "with --create and --close, its expiry also closes the stream",
    )
    parser.add_argument("--seq", metavar="TEXT", help="writer sequence (Stream-Seq); must increase with each append")
    parser.add_argument("--if-match", metavar="OFFSET", help="append only if this is the stream's tail offset")
    _define(
        parser,
        _append,
        "Append DATA (joined by spaces) or standard input, and print the new tail offset.\n"
        "The data is stored unchanged: no newline is added, and a backslash is literal without --escapes.",
        "durable-streams append notes -e 'first line\\n'",
        'durable-streams append chat/1 --json \'{"say": "hi"}\'',
        "seq 100000 | durable-streams append numbers --lines --create",
        "make | durable-streams append build/1 --lines --create --close --lease 10s --final-message killed",
    )


def _configure_read(parser: CommandParser) -> None:
    add_path_argument(parser)
    _add_start_options(parser, START)
    parser.add_argument("--before", metavar="OFFSET", help="with -n, print the page that ends at this offset")
    parser.add_argument(
        "--limit",
        metavar="N",
        type=argtypes.positive_int,
        help="print one page, which ends after N messages or appends",
    )
    parser.add_argument("--live", action="store_true", help="keep printing new appends until the stream is closed")
    description = "Print the contents of a stream. JSON messages are printed one per line."
    _define(
        parser,
        _read,
        description,
        "durable-streams read notes",
        "durable-streams read chat/1 -n 50",
        "durable-streams read chat/1 --since 2030-01-01T14:00:00Z --limit 100",
        "durable-streams read chat/1 --live | jq .say",
    )


def _configure_logs(parser: CommandParser) -> None:
    add_path_argument(parser)
    text = "start with the last N lines, up to about 1 MiB (default: the whole log)"
    parser.add_argument("-n", "--lines", metavar="N", type=argtypes.non_negative_int, help=text)
    description = (
        "Print the log of a job's latest attempt, and follow it until the job ends.\n"
        "The log is printed unchanged. Each new status goes to standard error."
    )
    _define(parser, _logs, description, "durable-streams logs builds/1 -n 200", output=False)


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
    _define(
        parser,
        _tail,
        description,
        "durable-streams tail chat/1 | jq .say",
        "durable-streams tail chat/1 -n 10",
        "durable-streams tail notes --offset -1",
        "durable-streams tail --prefix runs/",
        "durable-streams tail --prefix runs/ --offset -1 -o json",
    )


def _configure_head(parser: CommandParser) -> None:
    add_path_argument(parser)
    _define(
        parser,
        _head,
        "Show the content type, offsets, expiry, writer lease and user metadata of a stream.",
        "durable-streams head chat/1",
    )


def _configure_metadata(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument(
        "metadata",
        metavar="JSON",
        nargs="?",
        type=_load_metadata,
        help="the new metadata: a JSON object, @FILE, or @- for standard input",
    )
    parser.add_argument("--if-match", metavar="VERSION", help="replace only if this is the current metadata version")
    _define(
        parser,
        _metadata,
        "Print the user metadata of a stream. With JSON, replace it as a whole and print the new version.\n"
        "The current version is in the output of -o json, and in that of head.",
        "durable-streams metadata chat/1",
        'durable-streams metadata chat/1 \'{"title": "Trip to Oslo"}\'',
        "durable-streams metadata chat/1 @new.json --if-match 1-0-19b5b1f0c00",
    )


def _configure_renew(parser: CommandParser) -> None:
    add_path_argument(parser)
    description = "Send one heartbeat for the writer lease of a stream that was created with --lease."
    _define(parser, _renew, description, "durable-streams renew job/1")


def _configure_trim(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("--before", metavar="OFFSET", required=True, help="the first offset to keep")
    description = "Permanently discard the data before an offset, and print the earliest retained offset."
    _define(parser, _trim, description, "durable-streams trim chat/1 --before 0000000000000001_0000000000000042")


def _configure_close(parser: CommandParser) -> None:
    add_path_argument(parser)
    _define(parser, _close, "Close a stream permanently to further appends.", "durable-streams close chat/1")


def _configure_delete(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument(
        "--forks-only",
        action="store_true",
        help="keep the stream, and instead delete and print what list --forks-of PATH shows",
    )
    description = "Delete a stream. Its data is kept for as long as a fork needs it."
    _define(
        parser,
        _delete,
        description,
        "durable-streams delete chat/1",
        "durable-streams delete chat/1 --forks-only",
        output=False,
    )


def _configure_fork(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("fork", metavar="FORK", type=argtypes.stream_path, help="the path of the new stream")
    parser.add_argument("--offset", metavar="OFFSET", help="the fork point (default: the tail of PATH)")
    parser.add_argument(
        "--sub-offset",
        metavar="N",
        type=argtypes.positive_int,
        default=0,
        help="also include the first N messages (JSON stream) or bytes after --offset",
    )
    _add_expiry_options(parser)
    add_metadata_option(parser)
    _define(
        parser,
        _fork,
        "Create the stream FORK, which shares the contents of PATH up to --offset and is independent after that.",
        "durable-streams fork chat/1 chat/1-retry --offset 0000000000000001_0000000000000042",
    )


def _configure_list(parser: CommandParser) -> None:
    parser.add_argument(
        "prefix",
        metavar="PREFIX",
        type=argtypes.path_prefix,
        nargs="?",
        default="",
        help="list only paths with this prefix",
    )
    parser.add_argument(
        "--after", metavar="PATH", default="", help="list only paths that follow this one in the chosen order"
    )
    parser.add_argument(
        "--descending",
        action="store_true",
        help="reverse the order; if IDs sort by time, the newest streams come first",
    )
    parser.add_argument(
        "--forks-of",
        metavar="PATH",
        type=argtypes.stream_path,
        help="list only the direct and indirect forks of this path, even if its stream is deleted",
    )
    parser.add_argument(
        "--limit", metavar="N", type=argtypes.positive_int, default=1000, help="list at most N streams (default 1000)"
    )
    parser.add_argument(
        "-l", "--long", action="store_true", help="add the size, creation time, last append time and user metadata"
    )
    parser.add_argument("--no-header", action="store_true", help="omit the header row of the table")
    _define(
        parser,
        _list,
        "List streams in path order.",
        "durable-streams list chat/",
        "durable-streams list runs/ --descending --limit 50",
        "durable-streams list --no-header | wc -l",
        "durable-streams list -o json | jq -r .path",
    )


# --- Commands


async def _create(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path, content_type=selected_content_type(options))
    result = await stream.create(
        ttl_s=options.ttl,
        expires_at_ms=options.expires_at,
        closed=options.closed,
        metadata=options.metadata,
        lease=_selected_lease(options, stream.content_type),
    )
    outcome = "already exists" if result.existed else "created"
    return _print_result(
        options,
        f"{outcome}: {options.path} ({result.content_type})",
        existed=result.existed,
        contentType=result.content_type,
        nextOffset=result.next_offset,
    )


async def _append(client: Client, options: argparse.Namespace) -> int:
    if options.escapes and not options.data:
        raise ValueError("--escapes requires DATA; standard input is stored unchanged")
    if options.lines and options.data:
        raise ValueError("--lines reads standard input and cannot be combined with DATA")
    if options.lines and (options.seq is not None or options.if_match is not None):
        raise ValueError("--lines makes multiple appends and cannot be combined with --seq or --if-match")
    if options.lines and options.batch_json:
        raise ValueError("--lines stores each line as one message and cannot be combined with --batch-json; use --json")
    if not options.lines and (options.lease is not None or options.final_message is not None):
        raise ValueError("--lease and --final-message require --lines, which appends while the input is being written")
    stream = client.stream(options.path, content_type=selected_content_type(options))
    if options.create:
        stream.content_type = stream.content_type or TEXT
    if options.lines:
        return await _append_lines(stream, options)
    if options.create:
        await stream.create()
    data = await _read_data(options)
    if not data and options.close:
        if options.seq is not None or options.if_match is not None:
            raise ValueError("--seq and --if-match require data, but the input is empty; the stream was not closed")
        return _print_append_result(options, await stream.close())
    if not is_json(await stream.get_content_type()):
        data = _expand_escapes(data) if options.escapes else data
    elif options.escapes:
        raise ValueError("--escapes cannot be used on a JSON stream, because JSON has its own escapes")
    else:
        data = _encode_json_body(data, options)
    result = await stream.append(data, stream_seq=options.seq, if_match=options.if_match, close=options.close)
    return _print_append_result(options, result)


def _encode_json_body(data: bytes, options: argparse.Namespace) -> bytes:
    if not options.data:
        data = decode_text(data, "standard input").encode()
    if options.batch_json:
        return data
    _check_json(data)
    return b"[%b]" % data  # Wrap the value so that an array is stored as one message.


async def _append_lines(stream: Stream, options: argparse.Namespace) -> int:
    content_type = await stream.get_content_type()
    lease = _selected_lease(options, content_type)
    if lease is not None and options.create and options.close:
        await stream.create(lease=lease)
        producer = stream.producer()
    else:
        if options.create:
            await stream.create()
        producer = stream.producer(lease=lease, renew_stream_lease=lease is None and await _has_stream_lease(stream))
    lines = split_lines(read_blocks(sys.stdin.buffer.fileno()))
    records = _parse_json_lines(lines) if is_json(content_type) else lines
    async with producer:
        await append_records(producer, records)
        if lease is not None and options.close:
            return _print_append_result(options, await producer.close_stream())
    result = await stream.close() if options.close else AppendResult((await stream.head()).offset)
    return _print_append_result(options, result)


async def _parse_json_lines(lines: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    number = 0
    async for line in lines:
        number += 1
        if message := parse_json_line(line, number, "standard input"):
            yield message


async def _has_stream_lease(stream: Stream) -> bool:
    try:
        return (await stream.head()).lease_duration_s is not None
    except PermissionDeniedError:  # The append scope alone is enough to append.
        return False


async def append_records(producer: Producer, records: AsyncIterator[bytes]) -> None:
    """Append each record exactly once, up to the first invalid one.

    Raises:
        ValueError: The first record is invalid. Nothing was stored.
        DurableStreamError: An append failed, or a later record is invalid. The message says how many precede it.
    """
    stored = 0
    input_error = None
    try:
        async for record in records:
            await producer.append(record)
            stored += 1
    except ValueError as error:
        input_error = error  # Flush the preceding records before reporting it.
    await producer.flush()
    if input_error is not None:
        if not stored:
            raise input_error
        raise DurableStreamError(
            f"{input_error}. The first {stored} record(s) were stored. "
            "To avoid duplicates, remove them from the input before you retry"
        )


async def _read(client: Client, options: argparse.Namespace) -> int:
    is_single_page = options.before is not None or options.limit is not None
    if options.live and is_single_page:
        raise ValueError("--before and --limit print one page and cannot be combined with --live")
    if options.before is not None and options.tail is None:
        raise ValueError("--before requires -n, the number of messages to print before that offset")
    if options.live:
        return await _follow(client, options, START)
    stream = client.stream(options.path)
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
            await asyncio.to_thread(_write, _format_event_json(event))
        elif isinstance(event, types.StreamData):
            label = printable(event.path).encode()
            lines = format_page_text(event.page).removesuffix(b"\n")
            await asyncio.to_thread(_write, b"".join(b"%b\t%b\n" % (label, line) for line in lines.split(b"\n")))
        elif isinstance(event, types.StreamFailed):
            sys.stderr.write(printable(f"cannot read {event.path}: {event.error}") + "\n")
    return common.EXIT_OK


async def _follow(client: Client, options: argparse.Namespace, default_offset: str) -> int:
    stream = client.stream(options.path)
    async with stream.consume(options.offset or default_offset, tail=options.tail, since=options.since) as pages:
        async for page in pages:
            await _print_page(page, options)
    return common.EXIT_OK


async def _logs(client: Client, options: argparse.Namespace) -> int:
    previous = ""
    async for update in client.stream(options.path).follow_log(lines=options.lines):
        await asyncio.to_thread(_write, update.data)
        if (status := _format_job(update)) != previous:
            sys.stderr.write(f"{status}\n")
            previous = status
    return common.EXIT_OK


async def _head(client: Client, options: argparse.Namespace) -> int:
    info = await client.stream(options.path).head()
    rows = {
        "contentType": info.content_type,
        "firstOffset": info.first_offset or None,
        "nextOffset": info.offset,
        "closed": info.closed,
        "ttlSeconds": info.ttl_s,
        "expiresAtMs": info.expires_at_ms,
        "leaseSeconds": info.lease_duration_s,
        "leaseExpired": info.lease_expired or None,
        "job": asdict(info.job) if info.job_marker_json else None,
        "metadata": SerializedJson(info.metadata_json.encode()),
        "metadataVersion": info.metadata_version or None,
    }
    width = max(map(len, rows))
    table = "\n".join(f"{name:<{width}}  {_format_value(value)}" for name, value in rows.items() if value is not None)
    return _print_result(options, table, **rows)


async def _metadata(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    if options.metadata is not None:
        version = await stream.replace_metadata(options.metadata, if_match=options.if_match)
        return _print_result(options, version, metadataVersion=version)
    if options.if_match is not None:
        raise ValueError("--if-match requires JSON, the new metadata")
    info = await stream.head()
    metadata = SerializedJson(info.metadata_json.encode())
    return _print_result(options, info.metadata_json, metadata=metadata, metadataVersion=info.metadata_version)


async def _trim(client: Client, options: argparse.Namespace) -> int:
    first_offset = await client.stream(options.path).trim(before=options.before)
    return _print_result(options, first_offset, firstOffset=first_offset)


async def _renew(client: Client, options: argparse.Namespace) -> int:
    duration_s = await client.stream(options.path).renew_lease()
    return _print_result(options, f"renewed: {options.path} ({duration_s:g} s)", leaseSeconds=duration_s)


async def _close(client: Client, options: argparse.Namespace) -> int:
    return _print_append_result(options, await client.stream(options.path).close())


async def _delete(client: Client, options: argparse.Namespace) -> int:
    if not options.forks_only:
        await client.stream(options.path).delete()
        return common.EXIT_OK
    async for fork in client.list(forks_of=options.path):
        if fork.path != options.path:  # A stream at a reused path can descend from its predecessor.
            with contextlib.suppress(StreamNotFoundError):
                await client.stream(fork.path).delete()
            print_lines(f"deleted: {fork.path}")
    return common.EXIT_OK


async def _fork(client: Client, options: argparse.Namespace) -> int:
    fork = await client.stream(options.path).fork(
        options.fork,
        offset=options.offset,
        sub_offset=options.sub_offset,
        ttl_s=options.ttl,
        expires_at_ms=options.expires_at,
        metadata=options.metadata,
    )
    return _print_result(
        options, f"created: {fork.path} ({fork.content_type})", path=fork.path, contentType=fork.content_type
    )


async def _list(client: Client, options: argparse.Namespace) -> int:
    remaining = options.limit
    columns = _LIST_COLUMNS if options.long else _LIST_COLUMNS[:4]
    table = [] if options.no_header else [columns]
    streams = client.list(
        options.prefix,
        after=options.after,
        descending=options.descending,
        limit=options.limit,
        forks_of=options.forks_of,
    )
    async for stream in streams:
        if options.output == "json":
            row = {
                "path": stream.path,
                "contentType": stream.content_type,
                "firstOffset": stream.first_offset,
                "nextOffset": stream.next_offset,
                "closed": stream.closed,
                "sizeBytes": stream.size_bytes,
                "createdAtMs": stream.created_at_ms,
                "lastAppendAtMs": stream.last_append_at_ms,
                "forkedFrom": stream.forked_from,
                "forkOffset": stream.fork_offset,
                "forkCount": stream.fork_count,
                "metadata": SerializedJson(stream.metadata_json.encode()),
                "metadataVersion": stream.metadata_version,
            }
            if stream.job_marker_json:
                row["job"] = asdict(stream.job)
            print_lines(_format_fields(row))
        else:
            table.append(_format_listed(stream)[: len(columns)])
        remaining -= 1
    if options.output == "table" and table:
        print_lines("\n".join(format_table_lines(table)))
    if not remaining:
        sys.stderr.write(f"there may be more streams: raise --limit, or continue with --after {stream.path!r}\n")
    elif remaining == options.limit and "*" in options.prefix:
        sys.stderr.write("no streams match: PREFIX is literal text, so * is not a wildcard\n")
    return common.EXIT_OK


# --- Input and output


def selected_content_type(options: argparse.Namespace) -> str | None:
    """Return the content type that the options select, if any."""
    return JSON if options.json or getattr(options, "batch_json", False) else options.content_type


def _selected_lease(options: argparse.Namespace, content_type: str | None) -> WriterLease | None:
    if options.final_message is None:
        return WriterLease(options.lease) if options.lease is not None else None
    if options.lease is None:
        raise ValueError("--final-message requires --lease")
    message = os.fsencode(options.final_message)
    if content_type is not None and is_json(content_type):
        _check_json(message)
        message = b"[%b]" % message
    return WriterLease(options.lease, message)


async def _read_data(options: argparse.Namespace) -> bytes:
    if options.data:
        return os.fsencode(" ".join(options.data))  # The original bytes, even if they are not UTF-8.
    if options.close and sys.stdin.isatty():
        return b""
    return b"".join([block async for block in read_blocks(sys.stdin.buffer.fileno())])


def _check_json(data: bytes) -> None:
    try:
        check_json(data, "DATA", any_depth=True)
    except ValueError as error:
        raise ValueError(f'{error}. Quote it for the shell, like \'{{"say": "hi"}}\'') from None


def parse_json_line(line: bytes, number: int, source: str) -> bytes:
    """Return the value on a line of JSON Lines, or no bytes if the line is blank. ``source`` names the input."""
    value = decode_text(line, f"line {number} of {source}").encode().strip()
    if not value:
        return b""
    try:
        check_json(value, f"line {number}", any_depth=True)
    except ValueError as error:
        raise ValueError(f"{error}. Put one complete JSON value on each line, and end it with LF or CRLF") from None
    return SerializedJson(value)


def _expand_escapes(data: bytes) -> bytes:
    r"""Replace ``\n``, ``\r``, ``\t`` and ``\\``. Raises ValueError for any other backslash."""
    if unknown := set(_BACKSLASH_SEQUENCE.findall(data)) - _ESCAPES.keys():
        raise ValueError(
            f"DATA has the unknown escape {min(unknown).decode(errors='replace')}; "
            "double each literal backslash, or omit --escapes"
        )
    return _BACKSLASH_SEQUENCE.sub(lambda match: _ESCAPES[match[0]], data)


async def split_lines(source: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Split a byte stream into lines, keeping the line terminators."""
    rest = b""
    async for block in source:
        complete, newline, rest = (rest + block).rpartition(b"\n")
        if newline:
            for line in complete.split(b"\n"):
                yield line + b"\n"
    if rest:
        yield rest


async def _print_page(page: Page, options: argparse.Namespace) -> None:
    """Write a page to standard output. The write runs in a thread because a slow reader may block it."""
    if page.bodies:
        await asyncio.to_thread(_write, _format_json(page) if options.output == "json" else format_page_text(page))


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def format_page_text(page: Page) -> bytes:
    """Return the data of a page, or for a JSON stream its messages, one per line."""
    if page.is_json:
        return b"".join(message + b"\n" for message in split_messages(page))
    return page.data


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
    return _format_fields({"path": event.path, **row}).encode() + b"\n"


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


def _print_append_result(options: argparse.Namespace, result: AppendResult) -> int:
    return _print_result(options, result.next_offset, nextOffset=result.next_offset, closed=result.closed)


def _print_result(options: argparse.Namespace, text: str, **fields: object) -> int:
    print_lines(_format_fields(fields) if options.output == "json" else text)
    return common.EXIT_OK


def _format_fields(fields: Mapping[str, object]) -> str:
    """Return the fields as a JSON object in ASCII. A ``SerializedJson`` value keeps the digits of its numbers."""
    members = []
    for name, value in fields.items():
        if isinstance(value, SerializedJson):
            text = json_text.reformat(value.decode(), ensure_ascii=True)
        else:
            text = json.dumps(value)
        members.append(f'"{name}": {text}')
    return "{" + ", ".join(members) + "}"


def _format_listed(stream: ListedStream) -> tuple[str, ...]:
    """Return a stream's cell for each of ``_LIST_COLUMNS``."""
    state = "closed" if stream.closed else "open"
    return (
        stream.path,
        stream.content_type,
        stream.job.status if stream.job_marker_json else state,
        stream.next_offset,
        str(stream.size_bytes),
        _format_time(stream.created_at_ms),
        _format_time(stream.last_append_at_ms) if stream.last_append_at_ms is not None else "-",
        _format_value(SerializedJson(stream.metadata_json.encode())),
    )


def _format_job(job: types.JobInfo) -> str:
    reason = f": {job.reason}" if job.reason else ""
    return printable(f"attempt {job.attempt}, {job.status}{reason}")


def _format_time(unix_ms: int) -> str:
    return f"{datetime.fromtimestamp(unix_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _format_value(value: object) -> str:
    if isinstance(value, SerializedJson):
        text = json_text.reformat(value.decode(), ensure_ascii=False)
        return text.encode(errors="backslashreplace").decode()  # A lone surrogate stays an escape.
    if isinstance(value, dict):
        return dump_json(value).decode()
    return str(value).lower() if isinstance(value, bool) else str(value)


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
