"""Streams as files: which bytes stand for which records. Pure.

``raw``: the data and nothing else; of a JSON stream, a message a line. ``jsonl``: a JSON value a line; of a JSON stream
its messages; of others an append each, as a string, or as ``{"base64": ...}`` where it is no text. ``delimited``: of
each record its length, in four bytes with the highest first, and the record.

``durable-streams export`` and ``import``: streams as files.
"""

import argparse
import asyncio
import base64
import binascii
import contextlib
import json
import struct
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path

from durable_streams_client._internal.encoding import messages_of
from durable_streams_client.cli import common
from durable_streams_client.cli.common import blocks
from durable_streams_client.cli.output import Progress
from durable_streams_client.cli.streams import add_type_options, type_of
from durable_streams_client.client import Client
from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.types import START, Page, is_json

FORMATS = ("raw", "jsonl", "delimited")
MAX_RECORD_BYTES = 64 * 1024 * 1024
"""No append is larger."""
_LENGTH = struct.Struct(">I")


def default_format(*, json_stream: bool) -> str:
    """What a file holds when nobody says."""
    return "jsonl" if json_stream else "raw"


def exported(page: Page, format_: str) -> bytes:
    """The bytes of a page.

    Raises:
        ValueError: appends cannot be told from each other, as over HTTP.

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
            f"over HTTP nobody can tell appends from each other, as {format_} does: use raw, or --target HOST:GRPC"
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
    """Records of a file, as its bytes come."""

    def __init__(self, format_: str, *, json_stream: bool) -> None:
        self._format = format_
        self._json_stream = json_stream
        self._rest = b""
        self._line = 0

    def feed(self, block: bytes) -> Iterator[bytes]:
        """Those that are whole with these bytes. Raises ValueError."""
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
        """Those that the end makes whole. Raises ValueError when the last one is not."""
        if self._rest and self._format == "delimited":
            raise ValueError(f"the file ends in the middle of a record, {len(self._rest)} bytes after the one before")
        rest, self._rest = self._rest, b""
        yield from self._of_line(rest)

    def _delimited(self) -> Iterator[bytes]:
        at = 0
        while at + _LENGTH.size <= len(self._rest):
            (size,) = _LENGTH.unpack_from(self._rest, at)
            if size > MAX_RECORD_BYTES:
                raise ValueError(f"a record of {size} bytes: is this a file of length-delimited records?")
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
                raise ValueError(f"line {self._line}: base64 is not base64") from None
        else:
            raise ValueError(
                f'line {self._line} is neither a string nor {{"base64": ...}}: is it a JSON stream (--json)?'
            )


_FORMAT_HELP = """\
formats:
  raw        the data and nothing else; of a JSON stream, a message a line
  jsonl      a JSON value a line: the messages of a JSON stream; else each append as a string, or {"base64": ...}
  delimited  of each message or append its length in four bytes, the highest first, and then itself
"""
_EXPORT = """\
Write what a stream holds into FILE, or to standard output. An interrupted export leaves FILE.part.

examples:
  durable-streams export chat/1 -f chat.jsonl
  durable-streams export numbers | gzip > numbers.gz
"""
_IMPORT = """\
Append what FILE holds, or what comes on standard input, to a stream, which is made if it is not there and its type is
given. Each record is stored exactly once, in order. Records are gathered into larger appends.

examples:
  durable-streams import chat/2 chat.jsonl --json
  durable-streams export chat/1 | durable-streams import chat/1 --json --target other:4438
"""


def run(command: str, argv: Sequence[str], environ: Mapping[str, str]) -> int:
    """Run ``export`` or ``import`` and return the exit code; ``argv`` is what comes after it."""
    parser = build(command)
    try:
        options = parser.parse_intermixed_args(list(argv))
        common.take_environment(parser, options, environ)
    except SystemExit as exit_:  # argparse has printed help (0) or its complaint (2)
        return common.EXIT_USAGE if exit_.code else common.EXIT_OK
    return common.run(_export if command == "export" else _import, options)


def build(command: str) -> argparse.ArgumentParser:
    """The parser of one command."""
    long, _, examples = (_EXPORT if command == "export" else _IMPORT).partition("\nexamples:")
    parser = argparse.ArgumentParser(
        prog=f"durable-streams {command}",
        description=long,
        epilog=f"{_FORMAT_HELP}\nexamples:{examples}\n{common.EXIT_CODES}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("path", metavar="PATH", help="of the stream")
    if command == "export":
        parser.add_argument(
            "-f", "--file", metavar="FILE", type=Path, help="what is written (default: standard output)"
        )
        parser.add_argument("--offset", metavar="OFFSET", default=START, help="where to begin (default -1, the start)")
    else:
        parser.add_argument("file", metavar="FILE", nargs="?", type=Path, help="what is read (default: standard input)")
        add_type_options(parser)
        parser.add_argument("--close", action="store_true", help="close the stream afterwards")
    parser.add_argument("--format", choices=FORMATS, help="(default: jsonl for a JSON stream, else raw)")
    common.add_common(parser)
    return parser


# -------------------------------------------------------------------------------------------------------------- export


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
    """Where an export goes: a file is there once it is whole."""
    if file is None:
        yield sys.stdout.buffer.write
        sys.stdout.buffer.flush()
        return
    part = file.with_name(file.name + ".part")
    with part.open("wb") as out:
        yield out.write
    part.replace(file)


# -------------------------------------------------------------------------------------------------------------- import


async def _import(client: Client, options: argparse.Namespace) -> int:
    stream = client.stream(options.path, content_type=type_of(options))
    if stream.content_type is not None:
        await stream.create()
    try:
        json_stream = is_json(await stream.known_type())
    except StreamNotFoundError:
        text = f"{options.path} is not there: to make it, say of which type it is, with --json or --content-type"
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
                broken = error  # What is before it is sent, and it is told how much that is.
    if broken is not None:
        if not stored:
            raise broken
        text = f"{broken}. The {stored} records before are stored: import only what follows them"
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
