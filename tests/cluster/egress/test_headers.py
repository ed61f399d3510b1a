"""Filtering of forwarded headers."""

from durable_streams_cluster.egress.headers import passthrough_request_headers, proxy_request_headers, response_headers

REQUEST_HEADERS = [
    *((b"host", b"h"), (b"connection", b"close, X-Hop"), (b"x-hop", b"1"), (b"te", b"trailers"), (b"expect", b"x")),
    *((b"authorization", b"Bearer ours"), (b"upstream-url", b"u"), (b"upstream-method", b"m")),
    *((b"upstream-authorization", b"Bearer theirs"), (b"content-length", b"3"), (b"accept-encoding", b"gzip")),
    *((b"content-type", b"a/b"), (b"x-a", b"1"), (b"x-a", b"2"), (b"cookie", b"c=d")),
]
FORWARDED = [(b"content-type", b"a/b"), (b"x-a", b"1"), (b"x-a", b"2")]


def test_does_not_forward_proxy_secret() -> None:
    assert proxy_request_headers(REQUEST_HEADERS) == [*FORWARDED, (b"authorization", b"Bearer theirs")]
    assert proxy_request_headers([(b"authorization", b"Bearer ours")]) == []


def test_passthrough_keeps_authorization() -> None:
    assert [header for header in passthrough_request_headers(REQUEST_HEADERS) if header not in FORWARDED] == [
        (b"authorization", b"Bearer ours"),
        (b"upstream-url", b"u"),
        (b"upstream-method", b"m"),
        (b"upstream-authorization", b"Bearer theirs"),
    ]


def test_response_drops_hop_by_hop_headers_cookies_credentials_and_malformed_headers() -> None:
    kept = [(b"content-length", b"3"), (b"x-a", b"1"), (b"x-a", b"\xe4")]
    dropped = [
        *((b"transfer-encoding", b"chunked"), (b"connection", b"X-Hop"), (b"connection", b"a, x-b")),
        *((b"x-hop", b"1"), (b"x-b", b"1"), (b"set-cookie", b"a=b"), (b"x-api-key", b"sk")),
        *((b"x-c", b"a\r\nb: c"), (b"x d", b"1")),
    ]
    assert response_headers([*dropped, *kept]) == kept
