"""Fuzz targets for the HTTP request decoders: they raise only ``BadRequest``, and accept only values within limits.

An input consists of a path or query, a line feed, header lines, an empty line, and the body.
"""

import json
import re
from dataclasses import replace
from datetime import date
from urllib.parse import quote, unquote_to_bytes

from durable_streams_cluster.api.interface import OffsetSentinel, Page, Since, Tail
from durable_streams_cluster.api.validation import MAX_LIST_LIMIT, MAX_READ_COUNT, BadRequest
from durable_streams_cluster.common.limits import (
    MAX_FINAL_MESSAGE_BYTES,
    MAX_LEASE_MS,
    MAX_METADATA_BYTES,
    MAX_SAFE_INTEGER,
    MAX_TTL_S,
    MIN_LEASE_MS,
    Limits,
)
from durable_streams_cluster.http_api import caching, codings, paths, requests, responses
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.headers import Headers, RawHeaders
from durable_streams_cluster.http_api.requests import ReadMode
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.streams import json_mode, offsets
from durable_streams_cluster.streams.commands import Command, Create
from durable_streams_cluster.streams.metadata import media_type
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import (
    Appended,
    Created,
    OffsetMismatch,
    SeqRegression,
    StreamClosed,
    TypeMismatch,
)
from tests.fuzz.data_provider import DataProvider
from tests.support.records import separate_records

LIMITS = replace(
    Limits(), max_path_bytes=64, max_content_type_bytes=40, max_producer_id_bytes=16, max_stream_seq_bytes=16
)
YEAR_10000_MS = 253_402_300_800_000
ROOT = b"/mounted"


def split_input(data: bytes) -> tuple[bytes, RawHeaders, bytes]:
    """Split an input into its first line, its headers and its body."""
    head, _, body = data.partition(b"\n\n")
    first, *lines = head.split(b"\n")
    pairs = (line.partition(b":") for line in lines)
    return first, [(name.lower(), value) for name, _, value in pairs], body


def assert_valid_headers(response: Response) -> None:
    """Assert that the response headers are valid. The HTTP server turns a control character in one into a 500."""
    for name, value in response.headers:
        assert re.fullmatch(rb"[a-z0-9-]+", name), name
        assert re.fullmatch(rb"[\t\x20-\x7e\x80-\xff]*", value), value


def assert_client_error(error: BadRequest) -> None:
    """Assert that the error becomes a valid 4xx response with a code, a field and a message."""
    response = responses.bad_request(error)
    assert_valid_headers(response)
    assert response.status in (400, 404, 406, 414), response.status
    details = json.loads(response.body)["error"]
    assert details["code"]
    assert details["field"]
    assert details["message"]


def index_headers(raw: RawHeaders) -> Headers:
    """Index the headers by name, and assert that no single-valued header was accepted twice."""
    headers = h.index(raw)
    names = [name for name, _ in raw]
    assert all(names.count(name) < 2 for name in h.SINGLE_VALUED)
    return headers


def assert_storable(command: Command) -> None:
    """Assert that an accepted command round-trips through the log encoding."""
    proposal = Proposal(Origin(), command)
    assert codecs.decode_proposals(codecs.encode_proposals([proposal])) == [proposal]


def check_user_metadata(stored: str | None, sent: bytes) -> None:
    """Assert that accepted user metadata is the same JSON object as was sent, and fits into a header."""
    if stored is not None:
        assert re.fullmatch(r"\{[ -~]*\}", stored)
        assert len(stored) <= MAX_METADATA_BYTES
        assert json.loads(stored) == json.loads(sent)


def check_append(data: bytes) -> None:
    path, raw, body = split_input(data)
    try:
        headers = index_headers(raw)
        name = paths.stream_path(path, LIMITS.max_path_bytes)
        command = requests.decode_append(name, headers, body, LIMITS)
    except BadRequest as error:
        assert_client_error(error)
        return
    assert_storable(command)
    assert command.body or command.close or command.release_lease, "accepted an empty append"
    assert bool(command.body) == bool(body)
    check_content_type(command.content_type, command.body, body)
    assert command.stream_seq is None or 0 < len(command.stream_seq) <= LIMITS.max_stream_seq_bytes
    if command.producer is not None:
        assert 0 < len(command.producer.id) <= LIMITS.max_producer_id_bytes
        assert 0 <= command.producer.epoch <= MAX_SAFE_INTEGER
        assert 0 <= command.producer.seq <= MAX_SAFE_INTEGER
    assert command.if_match is not None or b"stream-expected-offset" not in headers, "ignored a condition"
    for outcome in (
        Appended(Offset(1, 2), True),
        Appended(Offset(1, 2), False, MAX_SAFE_INTEGER, 0),
        OffsetMismatch(command.if_match or START),
        StreamClosed(Offset(1, 2)),
        TypeMismatch(command.content_type or "a/b"),
        SeqRegression(command.stream_seq or b"\0"),
    ):
        assert_valid_headers(responses.from_outcome(outcome, append=command))


def check_content_type(content_type: str | None, body: bytes, request_body: bytes) -> None:
    if content_type is None:
        return
    assert len(content_type) <= LIMITS.max_content_type_bytes
    assert content_type.isascii()
    assert "/" in content_type
    if media_type(content_type) == "application/json":
        assert body == (json_mode.to_record(request_body) if request_body else b"")
    else:
        assert body == request_body


def check_create(data: bytes) -> None:
    path, raw, body = split_input(data)
    root = ROOT if path[:1] == b"." else b""
    try:
        headers = index_headers(raw)
        name = paths.stream_path(path[len(root[:1]) :], LIMITS.max_path_bytes)
        fork = requests.decode_fork(headers, [root], LIMITS)
        command = requests.decode_create(name, headers, body, fork, "application/json" if fork else None, None, LIMITS)
    except BadRequest as error:
        assert_client_error(error)
        return
    assert_storable(command)
    check_expiry(command)
    check_user_metadata(command.user_metadata, headers.get(b"stream-metadata", b""))
    if command.body:
        check_content_type(command.content_type, command.body, body)
    if command.fork is not None:
        check_path(command.fork.source)
        assert 0 <= command.fork.sub_offset <= MAX_SAFE_INTEGER
        if command.fork.offset is not None:
            assert offsets.parse(str(command.fork.offset)) == command.fork.offset
    content_type = command.content_type or "application/octet-stream"
    outcome = Created(False, content_type, START, command.closed, command.ttl_s, command.expires_at_ms)
    assert_valid_headers(responses.from_outcome(outcome, b"/v1/stream/" + quote(name).encode()))


def check_renew_lease(data: bytes) -> None:
    _, raw, body = split_input(data)
    try:
        command = requests.decode_renew_lease("s", {b"stream-lease": b"renew", **index_headers(raw)}, body, LIMITS)
    except BadRequest as error:
        assert_client_error(error)
        return
    assert command.duration_ms is None or (command.holder and MIN_LEASE_MS <= command.duration_ms <= MAX_LEASE_MS)
    assert len(command.final_message or b"") <= MAX_FINAL_MESSAGE_BYTES
    if body:
        check_content_type(command.content_type, command.final_message or b"", body)


def check_expiry(command: Create) -> None:
    assert command.ttl_s is None or command.expires_at_ms is None
    assert command.ttl_s is None or 0 <= command.ttl_s <= MAX_TTL_S
    if command.expires_at_ms is not None:
        assert 0 <= command.expires_at_ms < YEAR_10000_MS
        formatted = h.format_time(command.expires_at_ms).encode()
        assert h.expires_at({b"stream-expires-at": formatted}) == command.expires_at_ms


def check_read(data: bytes) -> None:
    query, raw, _ = split_input(data)
    try:
        request = requests.decode_read(query, index_headers(raw))
        codings.negotiate(request.accept_encoding, len(data))
    except BadRequest as error:
        assert_client_error(error)
        return
    assert request.live is ReadMode.CATCH_UP or re.search(b"offset|tail|since", unquote_to_bytes(query))
    assert request.limit is None or 1 <= request.limit <= MAX_READ_COUNT
    if isinstance(request.at, Offset):
        assert offsets.parse(str(request.at)) == request.at
        last_event_id = dict(raw).get(b"last-event-id") if request.live is ReadMode.SSE else None
        assert str(request.at).encode() in (last_event_id or unquote_to_bytes(query))
    elif isinstance(request.at, Tail):
        assert 0 <= request.at.count <= MAX_READ_COUNT
        assert request.at.before is None or request.live is ReadMode.CATCH_UP
    else:
        assert isinstance(request.at, Since | OffsetSentinel)
    cursor = caching.cursor(request.cursor, 1_750_000_000_000)
    assert cursor.isascii()
    assert cursor.isdigit()


def check_list(data: bytes) -> None:
    """Check that a listing covers exactly the paths that start with the prefix and sort after ``after``."""
    try:
        request = requests.decode_list(data)
    except BadRequest as error:
        assert_client_error(error)
        return
    assert 1 <= request.limit <= MAX_LIST_LIMIT
    low, high = keys.listing_range(request.prefix, request.after)
    for path in {
        request.prefix or "b",
        request.after or "b",
        request.prefix + "a",
        request.after + "a",
        request.after + "0",
        *SAMPLE_PATHS,
    }:
        is_listed = low <= keys.listing(path, 0) < high
        assert is_listed == (path.startswith(request.prefix) and path.encode() > request.after.encode()), path


SAMPLE_PATHS = ("a", "a/b", "a0", "b", "\u00e9", "\U0001f600", "~")


def check_path(path: str) -> None:
    """Check that an accepted path is canonical, and that different percent-encodings of it decode to the same path."""
    encoded = path.encode()
    assert 0 < len(encoded) <= LIMITS.max_path_bytes
    assert not re.search(r"[\x00-\x1f\x7f]", path)
    assert not {"", ".", ".."} & set(path.split("/"))
    assert path != "__ds"
    assert not path.startswith("__ds/")
    fully_escaped = "".join(f"%{byte:02x}" for byte in encoded)
    for spelling in (quote(path), quote(path, safe=""), fully_escaped, fully_escaped.upper()):
        assert paths.stream_path(spelling.encode(), LIMITS.max_path_bytes) == path
        assert paths.source_path(paths.PREFIX + spelling.encode(), [b""], LIMITS.max_path_bytes) == path
        assert paths.source_path(ROOT + paths.PREFIX + spelling.encode(), [ROOT], LIMITS.max_path_bytes) == path


def check_paths(data: bytes) -> None:
    try:
        path = paths.stream_path(data, LIMITS.max_path_bytes)
    except BadRequest as error:
        assert_client_error(error)
    else:
        check_path(path)
        assert b"%" not in re.sub(rb"%[0-9A-Fa-f]{2}", b"", data)
    try:
        source = paths.source_path(data, [ROOT], LIMITS.max_path_bytes)
    except BadRequest as error:
        assert_client_error(error)
    else:
        check_path(source)
        assert paths.PREFIX in data


def check_headers(data: bytes) -> None:
    """Check one header parser. The first byte selects the parser, and the rest is the header value."""
    selector = data[:1]
    value = data[1:]
    try:
        match selector[0] % 8 if selector else 0:
            case 0:
                check_integer(value)
            case 1:
                check_expires_at(value)
            case 2:
                content_type = h.content_type({b"content-type": value}, LIMITS)
                assert content_type is None or (
                    content_type.isascii() and content_type == content_type.strip() and "/" in content_type
                )
            case 3:
                check_offset(value)
            case 4:
                closed = h.is_closed({b"stream-closed": value})
                assert closed == (value.strip(b" \t\n\r\v\f").lower() == b"true")
            case 5:
                check_if_match(value)
            case 6:
                seq = h.stream_seq({b"stream-seq": value}, LIMITS)
                assert seq == value
            case _:
                producer = h.producer(
                    {b"producer-id": value, b"producer-epoch": value[:3], b"producer-seq": value[-3:]}, LIMITS
                )
                assert producer is not None
                assert producer.id.encode("latin-1") == value
    except BadRequest as error:
        assert_client_error(error)


def check_integer(value: bytes) -> None:
    is_canonical = value.isdigit() and (value == b"0" or value[:1] != b"0") and len(value) < 20
    try:
        actual = h.integer({b"n": value}, b"n", "N", 1_000)
    except BadRequest:
        assert not is_canonical or int(value) > 1_000
        raise
    assert is_canonical
    assert actual == int(value)


def check_expires_at(value: bytes) -> None:
    match = re.fullmatch(
        rb"(\d{4})-(\d\d)-(\d\d)[Tt](\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(?:[Zz]|([+-])(\d\d):(\d\d))", value
    )
    expected = unix_ms(*match.groups()) if match is not None else None
    try:
        actual = h.expires_at({b"stream-expires-at": value})
    except BadRequest:
        assert expected is None, value
        raise
    assert actual == expected, value


def unix_ms(*groups: bytes | None) -> int | None:
    """Convert the regex groups of an RFC 3339 timestamp to Unix milliseconds, or return ``None`` if it is invalid."""
    year, month, day, hour, minute, second = (int(group or b"") for group in groups[:6])
    fraction, sign, zone_hour, zone_minute = groups[6:]
    try:
        days = date(year, month, day).toordinal() - date(1970, 1, 1).toordinal()
    except ValueError:
        return None
    zone = int(zone_hour or b"0") * 60 + int(zone_minute or b"0")
    if hour > 23 or minute > 59 or second > 59 or int(zone_minute or b"0") > 59 or zone >= 24 * 60:
        return None
    zone = -zone if sign == b"-" else zone
    seconds = ((days * 24 + hour) * 60 + minute - zone) * 60 + second
    milliseconds = seconds * 1000 + int((fraction or b"").ljust(3, b"0")[:3])
    return milliseconds if 0 <= seconds * 1000 < YEAR_10000_MS else None


def check_offset(value: bytes) -> None:
    actual = h.fork_offset({b"stream-fork-offset": value})
    if value == b"now":
        assert actual is None
    elif value == b"-1":
        assert actual == START
    else:
        assert str(actual).encode() == value


def check_if_match(value: bytes) -> None:
    actual = h.if_match({b"if-match": value})
    assert value == b"*" if actual is None else str(actual).encode() in (value, value[1:-1])


def check_caching(data: bytes) -> None:
    """Check that cursors advance, that an ETag matches only its own page, and that ``max-age`` respects expiry."""
    provider = DataProvider(data)
    wall_ms = provider.integer(2**48)
    position = provider.byte()
    client_cursor = provider.text()
    current = int(caching.cursor(None, wall_ms, position))
    cursor = caching.cursor(client_cursor, wall_ms, position)
    assert cursor.isascii()
    assert cursor.isdigit()
    assert int(cursor) >= current
    if re.fullmatch("[0-9]{1,100}", client_cursor):
        assert int(cursor) > int(client_cursor) or int(client_cursor) < current == int(cursor)
    assert int(caching.advance_cursor(cursor, provider.integer(2**48))) >= int(cursor)
    page = draw_page(provider)
    tag = caching.etag(page)
    if_none_match = provider.chunk()
    assert caching.matches(tag, tag)
    assert caching.matches(b'"x", W/' + tag + b" ,", tag)
    assert not caching.matches(None, tag)
    assert caching.matches(if_none_match, tag) == (if_none_match.strip() == b"*" or tag in [*split_tags(if_none_match)])
    other = draw_page(provider)
    page_key, other_key = (
        (
            candidate.stream_id,
            candidate.start,
            candidate.next,
            candidate.closed,
            candidate.closed or candidate.up_to_date,
        )
        for candidate in (page, other)
    )
    same = page_key == other_key
    assert caching.matches(tag, caching.etag(other)) == same
    shared = provider.boolean()
    request = requests.decode_read(b"", {} if shared else {b"cookie": b"a=b"})
    cache_control = caching.cache_control(page, request, wall_ms, cache_all_pages=True)
    assert shared or b"public" not in cache_control
    age = re.search(rb"max-age=([0-9]+)", cache_control)
    if age is not None:
        assert page.bodies
        assert page.ttl_s is None or page.ttl_s >= 360 or int(age[1]) <= page.ttl_s
        assert page.expires_at_ms is None or int(age[1]) <= max(0, page.expires_at_ms - wall_ms) // 1000


def split_tags(header: bytes) -> list[bytes]:
    return [tag.strip().removeprefix(b"W/") for tag in header.split(b",")]


def draw_page(provider: DataProvider) -> Page:
    ttl_s = provider.optional(lambda: provider.integer(MAX_TTL_S))
    expires_at_ms = provider.optional(lambda: provider.integer(YEAR_10000_MS - 1)) if ttl_s is None else None
    start, end = (
        Offset(provider.integer(offsets.MAX_OFFSET_PART), provider.integer(offsets.MAX_OFFSET_PART)) for _ in range(2)
    )
    name = f"{provider.byte() % 3}-{provider.byte() % 3}"
    records = separate_records(b"x") if provider.boolean() else []
    return Page(
        name, "text/plain", False, start, end, records, provider.boolean(), provider.boolean(), ttl_s, expires_at_ms, {}
    )
