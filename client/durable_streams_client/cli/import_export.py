"""``durable-streams export`` and ``import``, and their file formats (see ``_FORMAT_HELP``)."""

import argparse
import asyncio
import base64
import binascii
import json
import os
import struct
import sys
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from typing import BinaryIO

from durable_streams_client._internal.encoding import SerializedJson, check_json, split_messages
from durable_streams_client._internal.lines import LineSplitter
from durable_streams_client.cli import common, path_types
from durable_streams_client.cli.common import read_blocks
from durable_streams_client.cli.first_input import JSON_ARRAY_BYTES, check_append_size, check_first_record
from durable_streams_client.cli.input_file import describe_input, open_input
from durable_streams_client.cli.output import ProgressBar
from durable_streams_client.cli.output_file import STANDARD_STREAM, is_same_output, is_standard_output, open_output
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.records import MAX_RECORD_BYTES, check_input_size, parse_json_line
from durable_streams_client.cli.stream_options import (
    PipedMetadata,
    add_expiry_options,
    add_metadata_option,
    add_path_argument,
    add_type_options,
    selected_content_type,
)
from durable_streams_client.cli.stream_writes import append_records, explain_size_limit
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError, StreamNotFoundError, TooLargeError
from durable_streams_client.streams.job_copy import MarkerWriter, MessageImporter, encode_expiry_marker
from durable_streams_client.streams.paging import read_pages
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.types import START, HeadResult, Page, is_json

FORMATS = ("raw", "jsonl", "delimited")
_LENGTH = struct.Struct(">I")

_FORMAT_HELP = """\
formats:
  raw        the data only; for a JSON stream, one message per line
  jsonl      one JSON value per line: each message of a JSON stream, or each append as a string or {"base64": ...}
  delimited  each message or append, preceded by its length as a 4-byte big-endian integer
"""
_EXPORT = "Write the contents of a stream to FILE or standard output. A regular file is replaced only on success."
_EXPORT_EXAMPLES = """\
examples:
  durable-streams export chat/1 -f chat.jsonl
  durable-streams export chat/1 -f chat.jsonl --metadata-file chat.json
  durable-streams export numbers | gzip > numbers.gz"""
_IMPORT = """\
Append the records in FILE or standard input to a stream. If a content type is given, a missing stream is created.
Each record is stored exactly once, in order. Records are batched into larger appends.
"""
_IMPORT_EXAMPLES = """\
examples:
  durable-streams import chat/2 chat.jsonl --json
  durable-streams import chat/2 chat.jsonl --json --metadata @chat.json"""


def register(root: CommandParser) -> None:
    """Add the ``export`` and ``import`` commands."""
    root.add_command("export", "write a stream to a file", _configure_export)
    root.add_command("import", "append the records in a file to a stream", _configure_import)


def _configure_export(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument(
        "-f",
        "--file",
        metavar="FILE",
        type=path_types.local_path,
        default=STANDARD_STREAM,
        help="output file (default -, standard output)",
    )
    parser.add_argument("--offset", metavar="OFFSET", default=START, help="where to start (default -1, the beginning)")
    parser.add_argument(
        "--metadata-file",
        metavar="FILE",
        type=path_types.local_path,
        help="write the user metadata to this file, for import --metadata",
    )
    _add_format_option(parser)
    common.define_client_command(parser, _export, _EXPORT, f"{_FORMAT_HELP}\n{_EXPORT_EXAMPLES}")


def _configure_import(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument(
        "file",
        metavar="FILE",
        nargs="?",
        type=path_types.local_path,
        default=STANDARD_STREAM,
        help="input file (default -, standard input)",
    )
    add_type_options(parser)
    add_expiry_options(parser)
    add_metadata_option(parser)
    parser.add_argument("--close", action="store_true", help="close the stream afterwards")
    _add_format_option(parser)
    common.define_client_command(parser, _import, _IMPORT, f"{_FORMAT_HELP}\n{_IMPORT_EXAMPLES}")


def _add_format_option(parser: CommandParser) -> None:
    parser.add_argument("--format", choices=FORMATS, help="file format (default: jsonl for a JSON stream, else raw)")


# --- File formats


def default_format(*, json_stream: bool) -> str:
    """Return the format to use when ``--format`` is not given."""
    return "jsonl" if json_stream else "raw"


def encode_page(page: Page, format_: str) -> bytes:
    """Encode the records of a page in the given file format.

    Raises:
        ValueError: The format needs append boundaries, and the page has none because it was read over HTTP.
    """
    if page.is_json:
        return _encode_messages(split_messages(page), format_)
    if format_ == "raw":
        return page.data
    if not page.stream_id:
        raise ValueError(
            f"format {format_} needs append boundaries, which HTTP does not preserve: use --format raw, or connect "
            "over gRPC with --target HOST:GRPC"
        )
    if format_ == "jsonl":
        return b"".join(
            json.dumps(_to_json_value(record), ensure_ascii=False).encode() + b"\n" for record in page.bodies
        )
    return b"".join(_LENGTH.pack(len(record)) + record for record in page.bodies)


def _encode_messages(messages: list[bytes], format_: str) -> bytes:
    if format_ == "delimited":
        return b"".join(_LENGTH.pack(len(message)) + message for message in messages)
    return b"".join(message + b"\n" for message in messages)


def _to_json_value(body: bytes) -> object:
    try:
        return body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}


class RecordDecoder:
    """An incremental decoder that splits the bytes of an import file into records."""

    def __init__(self, format_: str, *, json_stream: bool, source: str = "standard input") -> None:
        self._format = format_
        self._source = source
        self._is_json_stream = json_stream
        self._buffer = bytearray()
        """The unfinished record of the delimited format."""
        self._lines = LineSplitter()
        self._line_number = 0

    def feed(self, block: bytes) -> Iterator[bytes]:
        """Consume ``block`` and yield the records that it completes. Raises ValueError on malformed input."""
        if self._format == "raw" and not self._is_json_stream:
            if block:
                yield block
            return
        if self._format == "delimited":
            self._buffer += block
            yield from self._decode_delimited()
            return
        for line in self._lines.feed(block):
            yield from self._decode_line(line)
        name = f"line {self._line_number + 1} of {self._source}"
        check_input_size(self._lines.unfinished_bytes, name, "Split it into several values, one on each line")

    def finish(self) -> Iterator[bytes]:
        """Yield the last record at end of file. Raises ValueError if it is truncated or malformed."""
        if self._buffer:
            raise ValueError(
                f"truncated record: the file ends {len(self._buffer)} bytes after the last complete record"
            )
        yield from self._decode_line(self._lines.finish())

    def _decode_delimited(self) -> Iterator[bytes]:
        position = 0
        while position + _LENGTH.size <= len(self._buffer):
            (size,) = _LENGTH.unpack_from(self._buffer, position)
            if size > MAX_RECORD_BYTES:
                raise ValueError(f"record length {size} is too large; is the file in the delimited format?")
            end = position + _LENGTH.size + size
            if end > len(self._buffer):
                break
            if size:
                yield self._check_record(bytes(self._buffer[position + _LENGTH.size : end]))
            position = end
        del self._buffer[:position]

    def _check_record(self, record: bytes) -> bytes:
        if not self._is_json_stream:
            return record
        check_json(record, "the record", any_depth=True)
        return SerializedJson(record)

    def _decode_line(self, line: bytes) -> Iterator[bytes]:
        self._line_number += 1
        line = parse_json_line(line, self._line_number, self._source)
        if not line:
            return
        if self._is_json_stream:
            yield line
            return
        try:
            value = json.loads(line)
        except ValueError, RecursionError:  # A huge integer or a deep value, which is neither of the two forms.
            value = None
        if isinstance(value, str):
            try:
                yield value.encode()
            except UnicodeEncodeError:
                raise ValueError(
                    f'line {self._line_number} has a lone surrogate, which UTF-8 cannot encode; use {{"base64": ...}}'
                ) from None
        elif isinstance(value, dict) and value.keys() == {"base64"}:
            try:
                yield base64.b64decode(value["base64"], validate=True)
            except binascii.Error, TypeError, ValueError:
                raise ValueError(f"line {self._line_number}: invalid base64") from None
        else:
            raise ValueError(
                f'line {self._line_number} is neither a string nor {{"base64": ...}}; for a JSON stream, use --json'
            )


# --- Export


async def _export(client: Client, options: argparse.Namespace) -> int:
    if options.metadata_file is not None and is_same_output(options.metadata_file, options.file):
        raise ValueError(f"cannot export the records and the metadata both to {options.file}: pass another --file")
    stream = client.stream(options.path)
    info = await _head_exported_stream(client, options.path)
    format_ = options.format or default_format(json_stream=is_json(info.content_type))
    if options.metadata_file is not None:
        with open_output(options.metadata_file) as output:
            output.write(f"{info.metadata_json}\n".encode())
    elif info.metadata:
        sys.stderr.write("the stream's user metadata is not exported: to keep it, pass --metadata-file FILE\n")
    if option := _format_expiry_option(info):
        sys.stderr.write(f"the stream's lifetime is not exported: to keep it, pass {option} to import\n")
    shows_progress = sys.stderr.isatty() and not is_standard_output(options.file)
    with open_output(options.file) as output, ProgressBar(shows_progress) as progress:
        async for page in read_pages(stream, options.offset):
            data = encode_page(page, format_) if page.bodies else b""
            await asyncio.to_thread(output.write, data)
            remaining_bytes = page.lag_bytes
            progress.advance(
                len(data), None if remaining_bytes is None else progress.transferred_bytes + len(data) + remaining_bytes
            )
        if marker := encode_expiry_marker(info):
            await asyncio.to_thread(output.write, _encode_messages([marker], format_))
    return common.EXIT_OK


def _format_expiry_option(info: HeadResult) -> str | None:
    """Return the option that gives a new stream the same lifetime, or None if the stream has none."""
    if info.expires_at_ms is not None:
        expires_at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=info.expires_at_ms)
        return f"--expires-at {expires_at.isoformat(timespec='milliseconds')}"
    return f"--ttl {info.ttl_s}s" if info.ttl_s else None


async def _head_exported_stream(client: Client, path: str) -> HeadResult:
    """Return the metadata of the stream to export, or explain that ``path`` is a prefix or a pattern."""
    advice = "export takes one stream: find the paths with durable-streams list PREFIX, and export each one"
    if not path or path.endswith("/"):
        raise ValueError(f"{path!r} is a prefix, but {advice}")
    try:
        return await client.stream(path).head()
    except StreamNotFoundError:
        if "*" in path or await _has_streams(client, f"{path}/"):
            raise StreamNotFoundError(f"no stream at this path, which looks like a prefix; {advice}") from None
        raise


async def _has_streams(client: Client, prefix: str) -> bool:
    try:
        return bool([stream async for stream in client.list(prefix, limit=1)])
    except DurableStreamError:  # For example, the token lacks the list scope.
        return False


# --- Import


async def _import(client: Client, options: argparse.Namespace) -> int:
    if isinstance(options.metadata, PipedMetadata) and options.file == STANDARD_STREAM:
        raise ValueError("cannot read both the records and the metadata from standard input: pass a file for one")
    opened = await asyncio.to_thread(open_input, options.file)
    with opened as source, explain_size_limit("A record is never split. Make it smaller"):
        return await _import_from(source, client, options)


async def _find_batch_bytes(client: Client, path: str, total_bytes: int | None) -> int:
    """Return a size of appends that the server accepts. Its ``max-append-bytes`` may be less than a block."""
    batch_bytes = common.BLOCK_BYTES
    while True:
        size_bytes = batch_bytes if total_bytes is None else min(batch_bytes, total_bytes + JSON_ARRAY_BYTES)
        try:
            await check_append_size(client, path, size_bytes)
        except TooLargeError:
            batch_bytes = size_bytes // 2
        else:
            return batch_bytes


async def _import_from(source: BinaryIO, client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path, content_type=selected_content_type(options))
    should_create = stream.content_type is not None
    creation_options = {"--metadata": options.metadata, "--ttl": options.ttl, "--expires-at": options.expires_at}
    for name, value in creation_options.items():
        if not should_create and value is not None:
            raise ValueError(f"{name} applies when the stream is created, so it requires --json or --content-type")
    if not should_create:
        try:
            start = (await stream.head()).offset
        except StreamNotFoundError:
            message = f"stream {options.path} does not exist: to create it, pass --json or --content-type"
            return common.report_error(message, common.EXIT_NOT_FOUND)
    json_stream = is_json(await stream.get_content_type())
    format_ = options.format or default_format(json_stream=json_stream)
    decoder = RecordDecoder(format_, json_stream=json_stream, source=describe_input(options.file))
    total = os.fstat(source.fileno()).st_size or None  # A pipe has no size.
    batch_bytes = await _find_batch_bytes(client, options.path, total)

    async def read_records(progress: ProgressBar) -> AsyncIterator[bytes]:
        async for block in read_blocks(source.fileno()):
            for position in range(0, len(block), batch_bytes):  # Each block of raw data becomes one record.
                for record in decoder.feed(block[position : position + batch_bytes]):
                    yield record
            progress.advance(len(block), total)
        for record in decoder.finish():
            yield record

    with ProgressBar(sys.stderr.isatty()) as progress:
        records = read_records(progress)
        if should_create:
            records = await check_first_record(client, stream, records, source.fileno())
            created = await stream.create(
                ttl_s=options.ttl, expires_at_ms=options.expires_at, metadata=options.metadata
            )
            start = created.next_offset
        async with stream.producer(config=ProducerConfig(batch_bytes=batch_bytes - JSON_ARRAY_BYTES)) as producer:
            writer = MessageImporter(producer, MarkerWriter(stream, start)) if json_stream else producer
            await append_records(writer, records)
    if options.close:
        await stream.close()
    return common.EXIT_OK
