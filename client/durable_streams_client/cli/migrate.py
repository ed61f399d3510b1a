"""``durable-streams migrate``, which copies streams from another Durable Streams server.

The command stores no checkpoint. Each run verifies that the target holds a prefix of the source, and appends the rest.
The protocol has no stream IDs, so only this comparison can detect a recreated source. Each append is conditional on the
target's tail offset, so neither a concurrent run nor a delayed request of a killed one can duplicate data.
Yjs documents are copied differently; see ``migrate_yjs``.
"""

import argparse
import asyncio
import contextlib
import json
import re
import shlex
import sys
from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from durable_streams_client import errors
from durable_streams_client._internal import json_text
from durable_streams_client._internal.encoding import split_messages, validate_token
from durable_streams_client._internal.urls import redact_url
from durable_streams_client.cli import common, migrate_yjs, path_types
from durable_streams_client.cli.import_export import encode_page
from durable_streams_client.cli.input_file import read_input_text
from durable_streams_client.cli.migrate_properties import copy_properties, expires_after, is_past_expiry_time
from durable_streams_client.cli.output import ProgressBar, print_lines, printable
from durable_streams_client.cli.output_file import STANDARD_STREAM
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.client import Client, create_http_transport
from durable_streams_client.streams.job_copy import (
    ENCODED_ATTEMPT_KEY,
    MarkerWriter,
    encode_expiry_marker,
    find_marker_attempt,
)
from durable_streams_client.streams.paging import read_pages
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.http.codec import quote_path
from durable_streams_client.transport.session import Session
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, CreateResult, HeadResult, Offset, is_json

APPEND_BYTES = 64 * 1024
CONCURRENT_STREAMS = 8
_UNESCAPED_CHARACTERS = "%!'()*$&+,:;=@[]|^"
"""The characters of a path that are sent to the source unchanged.

The reference server does not decode paths, so ``run:1`` and ``run%3A1`` are different streams there.
"""
_FEATURE_STATE = re.compile(r"/v1/proxy/|.*/v1/stream/__ds/")
"""The URL paths of data that would not work as an ordinary stream."""
_REST_OF_LINE = re.compile(rb"[^\n]*\n")
_REST_OF_CHARACTER = re.compile(rb".[\x80-\xbf]{0,3}", re.DOTALL)
_DESCRIPTION = """\
Copy streams from another Durable Streams server, with their content type, expiry and closed state.
Yjs documents are copied too, if --target is a URL.
Run the command again to resume, or to copy new data. It never overwrites or duplicates messages.
It copies a changed lifetime and changed metadata, unless the copy has a longer lifetime or additional keys.
Offsets change. For each stream, the command prints the source's tail offset and the offset that replaces it.
"""
_EXAMPLES = """\
examples:
  durable-streams migrate http://old:4437/v1/stream chat/1 chat/2
  durable-streams migrate http://old:4438/v1/yjs/demo/docs plan --target http://new:4437
  durable-streams migrate https://old.example.com/v1/stream --paths-from paths.txt --source-token-file token.txt"""


class _CopyResult(NamedTuple):
    """The result for one stream. ``is_aligned`` is false if the copy has kept its own lifetime and metadata."""

    record: dict[str, object]
    is_aligned: bool = True


def register(root: CommandParser) -> None:
    """Add the ``migrate`` command."""
    root.add_command("migrate", "copy streams from another server", _configure)


def _configure(parser: CommandParser) -> None:
    parser.add_argument("source", metavar="URL", help="the source, which serves each stream at URL/PATH")
    parser.add_argument("paths", metavar="PATH", nargs="*", help="the streams to copy, encoded as in the source's URLs")
    parser.add_argument(
        "--paths-from",
        metavar="FILE",
        type=path_types.local_path,
        help="a file with one path per line, or - for standard input",
    )
    parser.add_argument(
        "--source-token-file",
        metavar="FILE",
        type=path_types.local_path,
        help="a file with the source's bearer token, or - for standard input",
    )
    parser.add_argument(
        "--source-ca",
        metavar="FILE",
        type=path_types.local_path,
        help="the source's CA (default: the system's trust store)",
    )
    parser.add_argument("--align", action="store_true", help="also shorten a copy's lifetime and remove metadata keys")
    common.add_output_option(parser)
    common.define_client_command(parser, _migrate, _DESCRIPTION, _EXAMPLES)


def _open_source(options: argparse.Namespace) -> Session:
    url = options.source.rstrip("/")
    if not url.startswith(("http://", "https://")):
        raise ValueError(f"the source must be a URL, such as http://old:4437/v1/stream, not {redact_url(url)!r}")
    if not urlsplit(url).path:
        url += "/."  # The transport would otherwise add /v1/stream.
    token = None
    if options.source_token_file:
        token = read_input_text(options.source_token_file).strip()
        validate_token(token)
    tls = Tls(options.source_ca) if options.source_ca else None
    transport = create_http_transport(url, token, None, tls, unescaped=_UNESCAPED_CHARACTERS, follow_redirects=True)
    return Session(lambda: transport, options.timeout)


def _list_paths(options: argparse.Namespace) -> dict[str, str]:
    """Return the source path for each target path. Raises ValueError if two source paths have the same target."""
    listed = read_input_text(options.paths_from).split("\n") if options.paths_from else []
    paths: dict[str, str] = {}
    for path in filter(None, [*options.paths, *listed]):
        try:
            target_path = unquote(path, errors="strict")
        except UnicodeDecodeError:
            raise ValueError(f"{path} is not percent-encoded UTF-8; write a percent sign as %25") from None
        if paths.setdefault(target_path, path) != path:
            raise ValueError(f"{paths[target_path]} and {path} are one stream on the target; list only one of them")
    if not paths:
        raise ValueError("the protocol cannot list streams: pass their paths as arguments or with --paths-from FILE")
    return paths


async def _head_source(stream: Stream, base_url: str) -> HeadResult:
    with _label_source_errors(), contextlib.suppress(errors.StreamNotFoundError):
        return await stream.head()
    url = f"{redact_url(base_url).rstrip('/')}/{quote_path(stream.path, _UNESCAPED_CHARACTERS)}"
    raise ValueError(
        f"the source has no such stream at {url}; check the URL and its percent-encoding, or remove the path from "
        "the list"
    )


async def _migrate(client: Client, options: argparse.Namespace) -> int:
    if options.paths_from == options.source_token_file == STANDARD_STREAM:
        raise ValueError("cannot read both the paths and the source's token from standard input: pass a file for one")
    paths = _list_paths(options)
    pending = iter(paths.items())
    copied = 0
    expired = 0
    unaligned_paths: list[str] = []

    async def copy_pending(source: Session, progress: ProgressBar) -> None:
        nonlocal copied, expired
        for target_path, path in pending:
            try:
                result = await _copy(Stream(source, path, None), client.stream(target_path), options, progress)
            except (errors.DurableStreamError, ValueError) as error:
                progress.clear()
                common.report_error(": ".join([path, *getattr(error, "__notes__", ()), str(error)]), common.EXIT_FAILED)
                if isinstance(error, errors.UnavailableError | errors.AuthenticationError):
                    return  # The remaining streams would fail in the same way.
                continue
            progress.clear()
            if result is None:
                expired += 1
                sys.stderr.write(f"{printable(path)}: skipped, because the source has expired\n")
                continue
            copied += 1
            if not result.is_aligned:
                unaligned_paths.append(path)
            text = "{path}: {copiedBytes} new bytes; offset {sourceOffset} is now {offset}".format_map(result.record)
            print_lines(json.dumps(result.record) if options.output == "json" else text)

    async with contextlib.aclosing(_open_source(options)) as source:
        with ProgressBar(sys.stderr.isatty()) as progress:
            await asyncio.gather(*(copy_pending(source, progress) for _ in range(CONCURRENT_STREAMS)))
    sys.stderr.write(f"copied {copied} of {len(paths)} streams; the source's offsets are not valid on the target\n")
    code = common.EXIT_OK
    if copied + expired < len(paths):
        code = common.report_error("fix the errors above, and run the command again to resume", common.EXIT_FAILED)
    if unaligned_paths:
        code = _report_unaligned(sorted(unaligned_paths), options)
    return code


def _report_unaligned(paths: list[str], options: argparse.Namespace) -> int:
    """List the copies that have kept their lifetime and metadata, and return the exit code."""
    code = common.report_error(
        "these copies have a longer lifetime than the source or additional metadata keys, so only data was copied:",
        common.EXIT_FAILED,
    )
    token_advice = " with the same token" if isinstance(options.token, str) else ""
    lines = [
        *(f"  {path}" for path in paths),
        f"someone may have kept them; to give them the source's lifetime and metadata, run this{token_advice}:",
        f"  {_format_align_command(paths, options)}",
    ]
    for line in lines:
        sys.stderr.write(f"{printable(line)}\n")
    return code


def _format_align_command(paths: list[str], options: argparse.Namespace) -> str:
    """Return the command that aligns these copies. It has no token, because the output may be logged."""
    values = {
        "--target": ",".join(map(redact_url, options.target)),
        "--ca": options.ca,
        "--cert": options.cert,
        "--key": options.key,
        "--source-token-file": options.source_token_file,
        "--source-ca": options.source_ca,
    }
    command = ["durable-streams", "migrate", "--align"]
    for name, value in values.items():
        if value:
            command += [name, str(value)]
    if any(path.startswith("-") for path in paths):
        command.append("--")
    command += [redact_url(options.source), *paths]
    return shlex.join(command)


async def _copy(
    source: Stream, target: Stream, options: argparse.Namespace, progress: ProgressBar
) -> _CopyResult | None:
    """Copy a stream or a Yjs document. Return None if the stream and its copy have expired meanwhile."""
    url_path = f"{unquote(urlsplit(options.source).path).rstrip('/')}/{target.path}"
    if _FEATURE_STATE.match(url_path):
        raise ValueError(
            "subscriptions, proxy recordings and other internal state cannot be copied; remove the path from the list"
        )
    document = migrate_yjs.find_document(url_path)
    info = await _head_source(source, options.source)
    if document is not None:
        return _CopyResult(await _copy_document(source, info, document, target.path, options, progress))
    try:
        return await _StreamCopier(source, target, progress, align=options.align).copy(info)
    except errors.StreamNotFoundError, errors.BadRequestError, ValueError:
        if not await _has_expired(source, info):
            raise
    with contextlib.suppress(errors.StreamNotFoundError):
        if expires_after(await target.head(), info):
            raise ValueError(
                "the source has expired, and its longer-lived copy may be incomplete; remove the path from the list"
            )
    return None


async def _has_expired(source: Stream, info: HeadResult) -> bool:
    """Return whether the source has reached its expiry time. Someone may have extended the one in ``info``."""
    if not is_past_expiry_time(info):
        return False
    with _label_source_errors(), contextlib.suppress(errors.StreamNotFoundError):
        return is_past_expiry_time(await source.head())
    return True


async def _copy_document(
    source: Stream, info: HeadResult, document: str, path: str, options: argparse.Namespace, progress: ProgressBar
) -> dict[str, object]:
    """Copy a Yjs document to the target's Yjs API, and return the record to print for ``path``."""
    url = migrate_yjs.build_api_url(options.target[0])
    with _label_source_errors():
        pages = [page async for page in read_pages(source)]
    _check_complete(pages[-1].next_offset, info)
    data = b"".join(page.data for page in pages)
    progress.advance(len(data), None)
    async with Client(url, token=options.token, tls=options.tls, timeout_s=options.timeout) as yjs:
        copy = yjs.stream(document, content_type=migrate_yjs.CONTENT_TYPE)
        try:
            await copy.head()
        except errors.StreamNotFoundError:
            await _create_like(copy, info)
        copied_bytes = await migrate_yjs.append_missing_updates(copy, data)
        offset = (await copy.head()).offset
    return _build_record(path, copied_bytes, pages[-1].next_offset, offset)


async def _create_like(target: Stream, source: HeadResult) -> CreateResult:
    return await target.create(
        content_type=source.content_type,
        ttl_s=source.ttl_s if source.expires_at_ms is None else None,
        expires_at_ms=source.expires_at_ms,
        metadata=source.metadata_json.encode() if source.metadata else None,
    )


def _check_complete(end: Offset, source: HeadResult) -> None:
    if end < source.offset:
        raise ValueError("the source's data ends before its tail offset; a cache may have served an old response")


def _build_record(path: str, copied_bytes: int, source_offset: Offset, offset: Offset) -> dict[str, object]:
    return {"path": path, "copiedBytes": copied_bytes, "sourceOffset": source_offset, "offset": offset}


class _StreamCopier:
    """The copier of one stream. It buffers the source in the ``raw`` export format, which has no page boundaries."""

    def __init__(self, source: Stream, target: Stream, progress: ProgressBar, *, align: bool) -> None:
        self._target = target
        self._align = align
        self._is_aligned = True
        self._progress = progress
        self._source = source
        self._pages = read_pages(source)
        self._buffer = bytearray()
        self._source_offset = START
        self._is_source_closed = False
        self._expiry_line = b""

    async def copy(self, info: HeadResult) -> _CopyResult:
        """Bring the target up to date. ``info`` describes the source."""
        try:
            offset = await self._verify_target(info)
        except errors.StreamNotFoundError:
            if self._source_offset != START:
                raise  # The target was deleted during the comparison.
            offset = await self._create_target(info)
        else:
            await self._copy_properties(info)
        json_stream = is_json(info.content_type)
        markers = MarkerWriter(self._target, offset)
        copied_bytes = 0
        while data := await self._read_source(APPEND_BYTES, _REST_OF_LINE if json_stream else _REST_OF_CHARACTER):
            for part, attempt in _split_at_markers(data) if json_stream else [(data, None)]:
                if attempt is None:
                    offset = await self._append(part, offset, json_stream=json_stream)
                else:
                    offset = (await markers.append(part, attempt, offset)).next_offset
            copied_bytes += len(data)
        _check_complete(self._source_offset, info)
        if (info.closed or self._is_source_closed) and (await self._target.close()).next_offset != offset:
            raise _conflict("was changed by another writer")
        record = _build_record(self._target.path, copied_bytes, self._source_offset, offset)
        return _CopyResult(record, self._is_aligned)

    async def _create_target(self, source: HeadResult) -> Offset:
        """Create the target, and return its tail offset. Another run may create it first, and append to it."""
        try:
            created = await _create_like(self._target, source)
        except errors.StreamExistsError:  # The other run may have seen another lifetime or other metadata.
            with contextlib.suppress(errors.StreamNotFoundError):
                offset = await self._verify_target(source)
                await self._copy_properties(source)
                return offset
            raise
        offset = await self._verify_target(source) if created.existed else created.next_offset
        # The lifetime of a new stream differs if its prefix has a default TTL.
        if created.existed or (created.ttl_s, created.expires_at_ms) != (source.ttl_s, source.expires_at_ms):
            await self._copy_properties(source)
        return offset

    async def _copy_properties(self, source: HeadResult) -> None:
        self._is_aligned = await copy_properties(self._target, source, force=self._align)

    async def _append(self, data: bytes, offset: Offset, *, json_stream: bool) -> Offset:
        body = b"[%b]" % data[:-1].replace(b"\n", b",") if json_stream else data
        try:
            return (await self._target.append(body, if_match=offset)).next_offset
        except errors.TooLargeError as error:
            raise ValueError(
                f"{error}; raise max-append-bytes to at least {len(body)} on the target's nodes and gateways "
                "(the maximum is 64MiB), or remove the path from the list"
            ) from None

    async def _verify_target(self, source: HeadResult) -> Offset:
        """Consume the part of the source that the target already has, and return the target's tail offset."""
        target = await self._target.head()
        if target.content_type.lower() != source.content_type.lower():
            raise _conflict(f"has the content type {target.content_type}, but the source has {source.content_type}")
        if target.closed and not source.closed:
            raise _conflict("is closed, but the source is open")
        if target.first_offset.strip("0_"):
            raise _conflict("has been trimmed, so it cannot be compared with the source")
        async for page in read_pages(self._target):
            for record in split_messages(page) if page.is_json else page.bodies:
                if page.is_json:
                    is_equal = _is_same_message((await self._read_source(1, _REST_OF_LINE))[:-1], record)
                else:
                    is_equal = await self._read_source(len(record)) == record
                if not is_equal:
                    raise _conflict("has other data: it has another writer, or the source was recreated or trimmed")
        if target.closed and self._buffer == self._expiry_line:
            self._buffer.clear()  # The target has all messages of the source, and cannot accept another one.
        return page.next_offset

    async def _read_source(self, size: int, rest: re.Pattern[bytes] | None = None) -> bytes:
        """Consume ``size`` bytes, or fewer at the tail. ``rest`` completes the unit that contains the last byte."""
        with _label_source_errors():
            while len(self._buffer) < size and (page := await anext(self._pages, None)):
                self._buffer += encode_page(page, "raw")
                self._source_offset = page.next_offset
                self._is_source_closed = page.closed
                if page.closed and page.is_json and (marker := encode_expiry_marker(await self._source.head())):
                    self._expiry_line = marker + b"\n"
                    self._buffer += self._expiry_line
        if rest and (match := rest.match(self._buffer, size - 1)):
            size = match.end()
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._progress.advance(len(data), None)
        return data


def _split_at_markers(lines: bytes) -> Iterator[tuple[bytes, int | None]]:
    """Yield each marker of a job with its attempt, and the runs of other lines with None."""
    start = 0
    if ENCODED_ATTEMPT_KEY in lines:
        for line in _REST_OF_LINE.finditer(lines):
            marker = line[0][:-1]
            attempt = find_marker_attempt(marker)
            if attempt is None:
                continue
            if start < line.start():
                yield lines[start : line.start()], None
            yield marker, attempt
            start = line.end()
    if start < len(lines):
        yield lines[start:], None


def _is_same_message(source: bytes, target: bytes) -> bool:
    """Compare JSON messages. Ignore ``headers.offset``, which each server sets in Durable State events."""

    def normalize(message: bytes) -> object:
        text = json_text.minify(message.decode())
        members = json_text.split_members(text) if text.startswith("{") else {}
        if not members.get("headers", "").startswith("{"):
            return text
        headers = json_text.split_members(members.pop("headers"))
        headers.pop("offset", None)
        return members, headers

    return source == target or (b'"headers"' in source and normalize(source) == normalize(target))


def _conflict(reason: str) -> ValueError:
    return ValueError(f"the target stream {reason}; to replace it, delete it with durable-streams delete")


@contextlib.contextmanager
def _label_source_errors() -> Iterator[None]:
    try:
        yield
    except errors.StreamNotFoundError:
        raise ValueError(
            "the source stream expired or was deleted during the copy; remove the path from the list"
        ) from None
    except errors.DurableStreamError as error:
        error.add_note("cannot read the source (see --source-token-file and --source-ca)")
        raise
