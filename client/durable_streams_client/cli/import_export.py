"""``durable-streams export`` and ``import``, and their file formats (see ``_FORMAT_HELP``)."""

import argparse
import asyncio
import base64
import binascii
import contextlib
import json
import struct
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

from durable_streams_client._internal.encoding import messages_of
from durable_streams_client.cli import common
from durable_streams_client.cli.common import blocks
from durable_streams_client.cli.output import Progress
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.streams import add_path_argument, add_type_options, type_of
from durable_streams_client.client import Client
from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.types import START, Page, is_json

FORMATS = ("raw", "jsonl", "delimited")
MAX_RECORD_BYTES = 64 * 1024 * 1024
"""An upper bound on the size of one append."""
_LENGTH = struct.Struct(">I")

_FORMAT_HELP = """\
formats:
  raw        the data only; for a JSON stream, one message per line
  jsonl      one JSON value per line: each message of a JSON stream, or each append as a string or {"base64": ...}
  delimited  each message or append, preceded by its length as a 4-byte big-endian integer
"""
_EXPORT = "Write the contents of a stream to FILE or standard output. An interrupted export leaves FILE.part."
_EXPORT_EXAMPLES = """\
examples:
  durable-streams export chat/1 -f chat.jsonl
  durable-streams export numbers | gzip > numbers.gz"""
_IMPORT = """\
Append the records in FILE or standard input to a stream. If a content type is given, a missing stream is created.
Each record is stored exactly once, in order. Records are batched into larger appends.
"""
_IMPORT_EXAMPLES = """\
examples:
  durable-streams import chat/2 chat.jsonl --json
  durable-streams export chat/1 | durable-streams import chat/1 --json --target other:4438"""


def register(root: CommandParser) -> None:
    """Add the ``export`` and ``import`` commands."""
    root.add_command("export", "write a stream to a file", _configure_export)
    root.add_command("import", "append the records in a file to a stream", _configure_import)


def _configure_export(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("-f", "--file", metavar="FILE", type=Path, help="output file (default: standard output)")
    parser.add_argument("--offset", metavar="OFFSET", default=START, help="where to start (default -1, the beginning)")
    _add_format_option(parser)
    common.define_client_command(parser, _export, _EXPORT, f"{_FORMAT_HELP}\n{_EXPORT_EXAMPLES}")


def _configure_import(parser: CommandParser) -> None:
    add_path_argument(parser)
    parser.add_argument("file", metavar="FILE", nargs="?", type=Path, help="input file (default: standard input)")
    add_type_options(parser)
    parser.add_argument("--close", action="store_true", help="close the stream afterwards")
    _add_format_option(parser)
    common.define_client_command(parser, _import, _IMPORT, f"{_FORMAT_HELP}\n{_IMPORT_EXAMPLES}")


def _add_format_option(parser: CommandParser) -> None:
    parser.add_argument("--format", choices=FORMATS, help="file format (default: jsonl for a JSON stream, else raw)")


# --- File formats


def default_format(*, json_stream: bool) -> str:
    """Return the format to use when ``--format`` is not given."""
    return "jsonl" if json_stream else "raw"


def exported(page: Page, format_: str) -> bytes:
    """Encode the records of a page in the given file format.

    Raises:
        ValueError: The format needs append boundaries, and the page has none because it was read over HTTP.
    """
    if page.is_json:
        records = messages_of(page)
        if format_ == "delimited":
            return b"".join(_LENGTH.pack(len(each)) + each for each in records)
        return b"".join(each + b"\n" for each in records)
    if format_ == "raw":
        return page.data
    if not page.stream:
        raise ValueError(
            f"format {format_} needs append boundaries, which HTTP does not preserve: use --format raw, or connect "
            "over gRPC with --target HOST:GRPC"
        )
    if format_ == "jsonl":
        return b"".join(json.dumps(_value(each), ensure_ascii=False).encode() + b"\n" for each in page.bodies)
    return b"".join(_LENGTH.pack(len(each)) + each for each in page.bodies)


def _value(body: bytes) -> object:
    try:
        return body.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(body).decode()}


class Importer:
    """An incremental decoder that splits the bytes of an import file into records."""

    def __init__(self, format_: str, *, json_stream: bool) -> None:
        self._format = format_
        self._json_stream = json_stream
        self._rest = b""
        self._line = 0

    def feed(self, block: bytes) -> Iterator[bytes]:
        """Consume ``block`` and yield the records that it completes. Raises ValueError on malformed input."""
        if self._format == "raw" and not self._json_stream:
            if block:
                yield block
            return
        self._rest += block
        if self._format == "delimited":
            yield from self._delimited()
            return
        *lines, self._rest = self._rest.split(b"\n")
        for line in lines:
            yield from self._of_line(line)
        if len(self._rest) > MAX_RECORD_BYTES:
            raise ValueError(f"line {self._line + 1} is longer than {MAX_RECORD_BYTES} bytes")

    def end(self) -> Iterator[bytes]:
        """Yield the last record at end of file. Raises ValueError if it is truncated or malformed."""
        if self._rest and self._format == "delimited":
            raise ValueError(f"truncated record: the file ends {len(self._rest)} bytes after the last complete record")
        rest, self._rest = self._rest, b""
        yield from self._of_line(rest)

    def _delimited(self) -> Iterator[bytes]:
        at = 0
        while at + _LENGTH.size <= len(self._rest):
            (size,) = _LENGTH.unpack_from(self._rest, at)
            if size > MAX_RECORD_BYTES:
                raise ValueError(f"record length {size} is too large; is the file in the delimited format?")
            end = at + _LENGTH.size + size
            if end > len(self._rest):
                break
            if size:
                yield self._rest[at + _LENGTH.size : end]
            at = end
        self._rest = self._rest[at:]

    def _of_line(self, line: bytes) -> Iterator[bytes]:
        self._line += 1
        line = line.strip()
        if not line:
            return
        try:
            value = json.loads(line)
        except ValueError as error:
            raise ValueError(f"line {self._line} is not JSON: {error}") from None
        if self._json_stream:
            yield line
        elif isinstance(value, str):
            yield value.encode()
        elif isinstance(value, dict) and value.keys() == {"base64"}:
            try:
                yield base64.b64decode(value["base64"], validate=True)
            except (binascii.Error, TypeError, ValueError):
                raise ValueError(f"line {self._line}: invalid base64") from None
        else:
            raise ValueError(
                f'line {self._line} is neither a string nor {{"base64": ...}}; for a JSON stream, use --json'
            )


# --- Export


async def _export(client: Client, options: argparse.Namespace) -> int:
    stream, offset = client.stream(options.path), options.offset
    format_ = options.format or default_format(json_stream=is_json(await stream.known_type()))
    with _output(options.file) as write, Progress(sys.stderr.isatty() and options.file is not None) as progress:
        while True:
            page = await stream.read(offset)
            data = exported(page, format_) if page.bodies else b""
            await asyncio.to_thread(write, data)
            left = page.lag_bytes
            progress.moved(len(data), None if left is None else progress.done + len(data) + left)
            offset = page.next_offset
            if page.up_to_date:
                return common.EXIT_OK


@contextlib.contextmanager
def _output(file: Path | None) -> Iterator[Callable[[bytes], object]]:
    """Yield a function that writes to ``file`` or standard output. The file appears only when it is complete."""
    if file is None:
        yield sys.stdout.buffer.write
        sys.stdout.buffer.flush()
        return
    part = file.with_name(file.name + ".part")
    with part.open("wb") as out:
        yield out.write
    part.replace(file)


# --- Import


async def _import(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path, content_type=type_of(options))
    if stream.content_type is not None:
        await stream.create()
    try:
        json_stream = is_json(await stream.known_type())
    except StreamNotFoundError:
        text = f"stream {options.path} does not exist: to create it, pass --json or --content-type"
        return common.failed(text, common.EXIT_MISSING)
    importer = Importer(options.format or default_format(json_stream=json_stream), json_stream=json_stream)
    total = options.file.stat().st_size if options.file is not None else None
    stored, broken = 0, None
    with Progress(sys.stderr.isatty()) as progress:
        async with stream.producer() as producer:
            try:
                async for block in _blocks(options.file):
                    for record in importer.feed(block):
                        await producer.append(record)
                        stored += 1
                    progress.moved(len(block), total)
                for record in importer.end():
                    await producer.append(record)
                    stored += 1
            except ValueError as error:
                broken = error  # Flush the preceding records, then report how many were stored.
    if broken is not None:
        if not stored:
            raise broken
        text = f"{broken}. The first {stored} record(s) were stored: import only the rest"
        return common.failed(text, common.EXIT_FAILED)
    if options.close:
        await stream.close()
    return common.EXIT_OK


async def _blocks(file: Path | None) -> AsyncIterator[bytes]:
    if file is None:
        async for block in blocks(sys.stdin.buffer.fileno()):
            yield block
        return
    with await asyncio.to_thread(file.open, "rb") as source:
        async for block in blocks(source.fileno()):
            yield block
