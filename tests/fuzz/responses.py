"""A strict parser for the HTTP responses on one connection. It fails on anything that the server should not send."""

import re
from dataclasses import dataclass, field

KNOWN_HEADERS = frozenset(
    b"access-control-allow-headers access-control-allow-methods access-control-allow-origin access-control-max-age "
    b"access-control-expose-headers allow cache-control connection content-length content-security-policy content-type "
    b"cross-origin-resource-policy date etag location producer-epoch producer-expected-seq producer-received-seq "
    b"producer-seq retry-after stream-closed stream-cursor stream-expires-at stream-first-offset stream-next-offset "
    b"stream-metadata stream-metadata-version stream-lease-duration stream-lease-expired stream-id stream-job-marker "
    b"stream-sse-data-encoding stream-ttl stream-up-to-date transfer-encoding vary x-accel-buffering "
    b"stream-at-start stream-start-offset x-content-type-options".split()
)
"""Every header that the server sends. Any other header indicates header injection."""

_STATUS = re.compile(rb"HTTP/1\.1 ([1-5][0-9]{2}) [A-Za-z' -]*")
_VALUE = re.compile(rb"[\x21-\x7e\x80-\xff](?:[\t\x20-\x7e\x80-\xff]*[\x21-\x7e\x80-\xff])?")


@dataclass
class Response:
    status: int
    headers: dict[bytes, bytes]
    body: bytes = b""
    complete: bool = True
    until_close: bool = False
    is_head_response: bool = False
    interim: list[int] = field(default_factory=list)


def parse_responses(sent: bytes, methods: list[str]) -> list[Response]:
    """Parse the responses in ``sent``. The last one may be truncated.

    ``methods`` holds the method of each request that reached the application, one per response. One extra response may
    follow, which rejects the next request. It has no body if that request was a HEAD.
    """
    responses: list[Response] = []
    rest = sent
    while rest:
        method = (
            methods[len(responses)] if len(responses) < len(methods) else "HEAD" if rest.endswith(b"\r\n\r\n") else ""
        )
        response, rest = _parse_response(rest, method)
        responses.append(response)
        assert len(responses) <= len(methods) + 1, "more responses than requests"
    return responses


def _parse_response(data: bytes, method: str) -> tuple[Response, bytes]:
    interim: list[int] = []
    while True:
        head, end, rest = data.partition(b"\r\n\r\n")
        first, *lines = head.split(b"\r\n")
        match = _STATUS.fullmatch(first)
        assert match, f"invalid status line: {first!r}"
        status = int(match[1])
        assert end, "the response head is truncated"
        if status >= 200:
            break
        assert (status, lines) == (100, []), "an interim response must be a 100 without headers"
        interim.append(status)
        data = rest
        if not data:
            return Response(100, {}, complete=False, interim=interim), b""
    response = Response(status, _parse_headers(lines), interim=interim)
    return response, _parse_body(response, rest, method)


def _parse_headers(lines: list[bytes]) -> dict[bytes, bytes]:
    headers: dict[bytes, bytes] = {}
    for line in lines:
        name, colon, value = line.partition(b": ")
        assert colon
        assert name in KNOWN_HEADERS, f"unexpected header: {line!r}"
        assert name not in headers, f"duplicate header: {line!r}"
        assert _VALUE.fullmatch(value), line
        headers[name] = value
    return headers


def _parse_body(response: Response, rest: bytes, method: str) -> bytes:
    """Consume the body from ``rest`` (RFC 9112 6.3) and return the remaining bytes."""
    headers = response.headers
    length = headers.get(b"content-length")
    coding = headers.get(b"transfer-encoding")
    assert length is None or coding is None, "both Content-Length and Transfer-Encoding are set"
    if response.status in (204, 304):
        assert coding is None
        assert length is None, "a 204 or 304 response must not have Content-Length"
        return rest
    if method == "HEAD":
        response.is_head_response = True
        return rest
    if length is not None:
        size = int(length)
        response.body = rest[:size]
        response.complete = len(rest) >= size
        return rest[size:]
    if coding is None:
        response.body = rest
        response.until_close = True
        return b""
    assert coding == b"chunked"
    return _parse_chunks(response, rest)


def _parse_chunks(response: Response, rest: bytes) -> bytes:
    while True:
        line, end, after = rest.partition(b"\r\n")
        if not end:
            response.complete = False
            assert re.fullmatch(rb"[0-9a-f]*\r?", line)
            return b""
        assert re.fullmatch(rb"0|[1-9a-f][0-9a-f]*", line), f"invalid chunk size: {line!r}"
        size = int(line, 16)
        response.body += after[:size]
        if len(after) < size + 2:
            response.complete = False
            return b""
        assert after[size : size + 2] == b"\r\n", "the chunk does not end with CRLF"
        rest = after[size + 2 :]
        if size == 0:
            return rest
