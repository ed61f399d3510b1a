"""Commands that write streams: create and append."""

import argparse
import os
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from functools import partial

from durable_streams_client._internal.encoding import (
    check_json,
)
from durable_streams_client._internal.lines import LineSplitter
from durable_streams_client.cli import argtypes
from durable_streams_client.cli.common import read_blocks
from durable_streams_client.cli.first_input import check_first_record
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.records import check_input_size, parse_json_line
from durable_streams_client.cli.stream_options import (
    add_expiry_options,
    add_metadata_option,
    add_path_argument,
    add_type_options,
    define_command,
    selected_content_type,
)
from durable_streams_client.cli.stream_output import print_append_result, print_result
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    InvalidJsonError,
    OffsetMismatchError,
    PermissionDeniedError,
    StreamNotFoundError,
    TooLargeError,
)
from durable_streams_client.streams.job_copy import MessageImporter
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import ZERO_OFFSET, AppendResult, WriterLease, is_json
from durable_streams_common.text_files import decode_text

TEXT = "text/plain"
_ESCAPES = {b"\\n": b"\n", b"\\r": b"\r", b"\\t": b"\t", b"\\\\": b"\\"}
_EMPTY_ARRAY = re.compile(rb"\s*\[\s*\]\s*")
_BACKSLASH_SEQUENCE = re.compile(rb"\\.?", re.DOTALL)


def register(root: CommandParser) -> None:
    """Add the commands that write streams."""
    root.add_command("create", "create a stream", _configure_create)
    root.add_command("append", "append to a stream", _configure_append, aliases=["write"])


def _add_lease_options(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--lease", metavar="TIME", type=argtypes.seconds, help=text)
    parser.add_argument("--final-message", metavar="DATA", help="append DATA, as one message, if --lease expires")


def _configure_create(parser: CommandParser) -> None:
    add_path_argument(parser)
    add_type_options(parser)
    add_expiry_options(parser)
    add_metadata_option(parser)
    _add_lease_options(parser, "close the stream after this much time without an append or a renewal")
    parser.add_argument("--closed", action="store_true", help="create the stream closed")
    description = (
        "Create a stream, or confirm that it exists with the same settings.\n"
        "A JSON stream (--json) holds messages; any other stream holds bytes."
    )
    define_command(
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
    define_command(
        parser,
        _append,
        "Append DATA (joined by spaces) or standard input, and print the new tail offset.\n"
        "The data is stored unchanged: no newline is added, and a backslash is literal without --escapes.",
        "durable-streams append notes -e 'first line\\n'",
        'durable-streams append chat/1 --json \'{"say": "hi"}\'',
        "seq 100000 | durable-streams append numbers --lines --create",
        "make | durable-streams append build/1 --lines --create --close --lease 10s --final-message killed",
    )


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
    return print_result(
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
        with explain_size_limit("A line, or a batch of lines, is one append. Use import"):
            return await _append_lines(client, stream, options)
    data = await _read_data(options)
    if not data and options.close:
        if options.seq is not None or options.if_match is not None:
            raise ValueError("--seq and --if-match require data, but the input is empty; the stream was not closed")
        if options.create:
            await stream.create()
        return print_append_result(options, await stream.close())
    if not is_json(await stream.get_content_type()):
        data = _expand_escapes(data) if options.escapes else data
    elif options.escapes:
        raise ValueError("--escapes cannot be used on a JSON stream, because JSON has its own escapes")
    else:
        data = _encode_json_body(data, options)
    with explain_size_limit("Nothing was stored. To store the input as several appends, use import"):
        return print_append_result(options, await _append_data(stream, data, options))


@contextmanager
def explain_size_limit(advice: str) -> Iterator[None]:
    """Add ``advice``, and the setting that raises the limit, to the error for an append that is too large."""
    try:
        yield
    except TooLargeError as error:
        if error.field not in ("body", ""):  # A proxy's response names no field.
            raise
        raise TooLargeError(f"{error}. {advice}, or raise the server's max-append-bytes", error.field) from None


async def _append_data(stream: Stream, data: bytes, options: argparse.Namespace) -> AppendResult:
    """Append ``data``. With ``--create``, create a missing stream only after the data has passed the checks."""
    append = partial(stream.append, data, stream_seq=options.seq, if_match=options.if_match, close=options.close)
    try:
        return await append()
    except StreamNotFoundError:
        if not options.create:
            raise
    if options.if_match not in (None, ZERO_OFFSET):
        raise OffsetMismatchError("the stream does not exist, so --if-match cannot match; omit it to create the stream")
    if options.batch_json:  # The server reports invalid JSON only if the stream exists.
        _check_json(data)
        if _EMPTY_ARRAY.fullmatch(data):
            raise InvalidJsonError("body is an empty array: there is nothing to append", "body")
    await stream.create()
    return await append()


def _encode_json_body(data: bytes, options: argparse.Namespace) -> bytes:
    if not options.data:
        data = decode_text(data, "standard input").encode()
    if options.batch_json:
        return data
    _check_json(data)
    return b"[%b]" % data  # Wrap the value so that an array is stored as one message.


async def _append_lines(client: Client, stream: Stream, options: argparse.Namespace) -> int:
    content_type = await stream.get_content_type()
    lease = _selected_lease(options, content_type)
    lines = _read_lines()
    records = _parse_json_lines(lines) if is_json(content_type) else lines
    if options.create:
        records = await check_first_record(client, stream, records, sys.stdin.buffer.fileno())
    if lease is not None and options.create and options.close:
        await stream.create(lease=lease)
        producer = stream.producer()
    else:
        if options.create:
            await stream.create()
        producer = stream.producer(lease=lease, renew_stream_lease=lease is None and await _has_stream_lease(stream))
    async with producer:
        await append_records(producer, records)
        if lease is not None and options.close:
            return print_append_result(options, await producer.close_stream())
    result = await stream.close() if options.close else AppendResult((await stream.head()).offset)
    return print_append_result(options, result)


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


async def append_records(producer: Producer | MessageImporter, records: AsyncIterator[bytes]) -> None:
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
    data = bytearray()
    async for block in read_blocks(sys.stdin.buffer.fileno()):
        data += block
        check_input_size(len(data), "standard input", "To store it as several appends, use --lines or import")
    return bytes(data)


def _check_json(data: bytes) -> None:
    try:
        check_json(data, "DATA", any_depth=True)
    except ValueError as error:
        raise ValueError(f'{error}. Quote it for the shell, like \'{{"say": "hi"}}\'') from None


def _expand_escapes(data: bytes) -> bytes:
    r"""Replace ``\n``, ``\r``, ``\t`` and ``\\``. Raises ValueError for any other backslash."""
    if unknown := set(_BACKSLASH_SEQUENCE.findall(data)) - _ESCAPES.keys():
        raise ValueError(
            f"DATA has the unknown escape {min(unknown).decode(errors='replace')}; "
            "double each literal backslash, or omit --escapes"
        )
    return _BACKSLASH_SEQUENCE.sub(lambda match: _ESCAPES[match[0]], data)


async def _read_lines() -> AsyncIterator[bytes]:
    """Yield the lines of standard input, with their terminators."""
    splitter = LineSplitter()
    line_count = 0
    advice = "Split it into shorter lines, or use import, which needs no newlines unless the stream is JSON"
    async for block in read_blocks(sys.stdin.buffer.fileno()):
        for line in splitter.feed(block):
            line_count += 1
            yield line + b"\n"
        check_input_size(splitter.unfinished_bytes, f"line {line_count + 1} of standard input", advice)
    if rest := splitter.finish():
        yield rest
