"""Decoding of HTTP errors without a code, which come from proxies, other servers and HEAD requests."""

from typing import Any

import pytest

from durable_streams_client import errors as e
from durable_streams_client.transport.http.codec import Response, decode_error

CLOSED = {"stream-closed": "True", "stream-next-offset": "7"}
GAP = {"producer-expected-seq": "3", "producer-received-seq": "5"}


def decode(
    status: int,
    method: str,
    *request_headers: str,
    headers: dict[str, str] | None = None,
    body: bytes = b"",
    path: str = "/v1/stream/s",
) -> e.DurableStreamError:
    return decode_error(
        Response(status, headers or {}, body), method, path, [(name.encode(), b"x") for name in request_headers]
    )


@pytest.mark.parametrize(
    ("error", "kind", "fields"),
    [
        (decode(400, "GET"), e.BadRequestError, {}),
        (decode(404, "HEAD"), e.StreamNotFoundError, {}),
        (decode(404, "PUT"), e.StreamNotFoundError, {}),
        (decode(404, "PUT", "stream-forked-from"), e.ForkSourceError, {"code": "source_not_found"}),
        (decode(409, "PUT", headers=CLOSED), e.StreamExistsError, {}),
        (decode(409, "POST", headers=CLOSED | GAP), e.StreamClosedError, {"offset": "7"}),
        (decode(409, "POST", headers=GAP), e.SequenceGapError, {"expected_seq": 3, "received_seq": 5}),
        (decode(409, "POST", "stream-seq"), e.SeqConflictError, {}),
        (decode(409, "POST", "content-type"), e.ContentTypeMismatchError, {"content_type": ""}),
        (decode(403, "POST", headers={"producer-epoch": "9"}), e.ProducerFencedError, {"epoch": 9}),
        (decode(403, "POST"), e.PermissionDeniedError, {}),
        (decode(410, "GET", headers={"stream-first-offset": "4"}), e.RetentionGoneError, {"offset": "4"}),
        (decode(410, "GET", body=b'{"error": {"code": "OFFSET_EXPIRED", "message": ""}}'), e.RetentionGoneError, {}),
        (decode(410, "HEAD"), e.StreamDeletedError, {}),
        (decode(410, "POST"), e.StreamDeletedError, {}),
        (decode(410, "DELETE"), e.StreamDeletedError, {}),
        (decode(429, "POST", headers={"retry-after": "3"}), e.OverloadedError, {"retry_after_s": 3.0}),
        (decode(405, "POST"), e.DurableStreamError, {}),
        (decode(501, "POST"), e.DurableStreamError, {"maybe_applied": False}),
        (decode(503, "GET"), e.UnavailableError, {}),
        (decode(503, "POST"), e.OutcomeUnknownError, {}),
    ],
)
def test_infers_error_from_status_headers_and_request(
    error: e.DurableStreamError, kind: type[e.DurableStreamError], fields: dict[str, Any]
) -> None:
    assert type(error) is kind
    assert {name: getattr(error, name) for name in fields} == fields


def test_message_quotes_request_and_first_body_line() -> None:
    text = {"content-type": "text/plain; charset=utf-8"}
    prefix = "the server responded 404 to GET /v1/stream/a%20b?offset=-1"
    for headers, body, expected in (
        (text, b"Stream not found\nat all", f"{prefix}: Stream not found"),
        (text, b"x" * 900, f"{prefix}: {'x' * 200}"),
        (text, b"\x1b[2J", prefix),
        (text, b"\xff", f"{prefix}: \ufffd"),
        ({"content-type": "text/html"}, b"<html>", prefix),
        ({}, b"[" * 100_000, prefix),
    ):
        assert str(decode(404, "GET", headers=headers, body=body, path="/v1/stream/a%20b?offset=-1")) == expected


def test_unknown_code_falls_back_to_status_only() -> None:
    body = b'{"error": {"code": "newer", "message": "error text"}}'
    assert type(decode(409, "POST", body=body)) is e.DurableStreamError
    assert str(decode(409, "POST", body=body)) == "error text"
    assert type(decode(413, "POST", body=body)) is e.TooLargeError
