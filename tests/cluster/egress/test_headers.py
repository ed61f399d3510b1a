"""Filtering of forwarded headers."""

from durable_streams_cluster.egress.headers import back, onward, unchanged

GIVEN = [
    *((b"host", b"h"), (b"connection", b"close, X-Hop"), (b"x-hop", b"1"), (b"te", b"trailers"), (b"expect", b"x")),
    *((b"authorization", b"Bearer ours"), (b"upstream-url", b"u"), (b"upstream-method", b"m")),
    *((b"upstream-authorization", b"Bearer theirs"), (b"content-length", b"3"), (b"accept-encoding", b"gzip")),
    *((b"content-type", b"a/b"), (b"x-a", b"1"), (b"x-a", b"2"), (b"cookie", b"c=d")),
]
THROUGH = [(b"content-type", b"a/b"), (b"x-a", b"1"), (b"x-a", b"2"), (b"cookie", b"c=d")]


def test_the_secret_of_the_proxy_stays_here() -> None:
    assert onward(GIVEN) == [*THROUGH, (b"authorization", b"Bearer theirs")]
    assert onward([(b"authorization", b"Bearer ours")]) == []


def test_a_request_for_the_other_server_goes_on_as_it_is() -> None:
    assert [each for each in unchanged(GIVEN) if each not in THROUGH] == [
        (b"authorization", b"Bearer ours"),
        (b"upstream-url", b"u"),
        (b"upstream-method", b"m"),
        (b"upstream-authorization", b"Bearer theirs"),
    ]


def test_an_answer_comes_back_without_what_was_of_its_connection() -> None:
    length = (b"content-length", b"3")
    given = [length, (b"transfer-encoding", b"chunked"), (b"access-control-allow-origin", b"x"), (b"x-a", b"1")]
    assert back(given) == [length, (b"x-a", b"1")]
    assert back([*given, (b"content-encoding", b"gzip")]) == [(b"x-a", b"1")]  # The body was decompressed.
