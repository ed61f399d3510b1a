"""Commands that manage streams: head, metadata, expire, renew, trim, close, delete, fork and list."""

import argparse
import contextlib
import sys
from dataclasses import asdict
from datetime import UTC, datetime

from durable_streams_client._internal import json_text
from durable_streams_client._internal.encoding import (
    SerializedJson,
    dump_json,
)
from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.output import format_table_lines, print_lines
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.stream_options import (
    add_expiry_options,
    add_metadata_option,
    add_path_argument,
    define_command,
    load_metadata,
)
from durable_streams_client.cli.stream_output import format_fields, print_append_result, print_result
from durable_streams_client.client import Client
from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.types import ListedStream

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


def register(root: CommandParser) -> None:
    """Add the commands that manage streams."""
    root.add_command("head", "show the state of a stream", _configure_head)
    root.add_command("metadata", "show or replace the user metadata of a stream", _configure_metadata)
    root.add_command("expire", "change or remove the lifetime of a stream", _configure_expire)
    root.add_command("renew", "renew the writer lease of a stream", _configure_renew)
    root.add_command("trim", "discard the data of a stream before an offset", _configure_trim)
    root.add_command("close", "close a stream to further appends", _configure_close)
    root.add_command("delete", "delete a stream", _configure_delete)
    root.add_command("fork", "fork a stream", _configure_fork)
    root.add_command("list", "list streams", _configure_list)


def _configure_head(parser: CommandParser) -> None:
    add_path_argument(parser)
    define_command(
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
        type=load_metadata,
        help="the new metadata: a JSON object, @FILE, or @- for standard input",
    )
    parser.add_argument("--if-match", metavar="VERSION", help="replace only if this is the current metadata version")
    define_command(
        parser,
        _metadata,
        "Print the user metadata of a stream. With JSON, replace it as a whole and print the new version.\n"
        "The current version is in the output of -o json, and in that of head.",
        "durable-streams metadata chat/1",
        'durable-streams metadata chat/1 \'{"title": "Trip to Oslo"}\'',
        "durable-streams metadata chat/1 @new.json --if-match 1-0-19b5b1f0c00",
    )


def _configure_expire(parser: CommandParser) -> None:
    add_path_argument(parser)
    add_expiry_options(parser, is_change=True)
    define_command(
        parser,
        _expire,
        "Replace the TTL or expiry time of a stream, even if it is closed. A TTL counts from now.",
        "durable-streams expire job/1 --ttl 7d",
        "durable-streams expire job/1 --never",
        output=False,
    )


def _configure_renew(parser: CommandParser) -> None:
    add_path_argument(parser)
    description = "Send one heartbeat for the writer lease of a stream that was created with --lease."
    define_command(parser, _renew, description, "durable-streams renew job/1")


def _configure_trim(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("--before", metavar="OFFSET", required=True, help="the first offset to keep")
    description = "Permanently discard the data before an offset, and print the earliest retained offset."
    define_command(parser, _trim, description, "durable-streams trim chat/1 --before 0000000000000001_0000000000000042")


def _configure_close(parser: CommandParser) -> None:
    add_path_argument(parser)
    define_command(parser, _close, "Close a stream permanently to further appends.", "durable-streams close chat/1")


def _configure_delete(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument(
        "--forks-only",
        action="store_true",
        help="keep the stream, and instead delete and print what list --forks-of PATH shows",
    )
    description = "Delete a stream. Its data is kept for as long as a fork needs it."
    define_command(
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
    add_expiry_options(parser)
    add_metadata_option(parser)
    define_command(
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
    define_command(
        parser,
        _list,
        "List streams in path order.",
        "durable-streams list chat/",
        "durable-streams list runs/ --descending --limit 50",
        "durable-streams list --no-header | wc -l",
        "durable-streams list -o json | jq -r .path",
    )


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
    return print_result(options, table, **rows)


async def _metadata(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    if options.metadata is not None:
        version = await stream.replace_metadata(options.metadata, if_match=options.if_match)
        return print_result(options, version, metadataVersion=version)
    if options.if_match is not None:
        raise ValueError("--if-match requires JSON, the new metadata")
    info = await stream.head()
    metadata = SerializedJson(info.metadata_json.encode())
    return print_result(options, info.metadata_json, metadata=metadata, metadataVersion=info.metadata_version)


async def _expire(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path)
    await stream.set_lifetime(ttl_s=options.ttl, expires_at_ms=options.expires_at, never=options.never)
    return common.EXIT_OK


async def _trim(client: Client, options: argparse.Namespace) -> int:
    first_offset = await client.stream(options.path).trim(before=options.before)
    return print_result(options, first_offset, firstOffset=first_offset)


async def _renew(client: Client, options: argparse.Namespace) -> int:
    duration_s = await client.stream(options.path).renew_lease()
    return print_result(options, f"renewed: {options.path} ({duration_s:g} s)", leaseSeconds=duration_s)


async def _close(client: Client, options: argparse.Namespace) -> int:
    return print_append_result(options, await client.stream(options.path).close())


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
    return print_result(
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
            print_lines(format_fields(row))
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


def _format_time(unix_ms: int) -> str:
    return f"{datetime.fromtimestamp(unix_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _format_value(value: object) -> str:
    if isinstance(value, SerializedJson):
        text = json_text.reformat(value.decode(), ensure_ascii=False)
        return text.encode(errors="backslashreplace").decode()  # A lone surrogate stays an escape.
    if isinstance(value, dict):
        return dump_json(value).decode()
    return str(value).lower() if isinstance(value, bool) else str(value)
