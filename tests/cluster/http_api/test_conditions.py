"""Conditions and filters that a route does not evaluate."""

import pytest

from tests.cluster.features.yjs.test_auth import DOC, AuthenticatedYjsApp
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

STREAM = "/v1/stream/s"
AWARENESS = f"{DOC}?awareness=default"
METHODS = ("PUT", "POST", "GET", "HEAD", "DELETE")
READS = {f"{method} {url}" for method in ("GET", "HEAD") for url in (STREAM, DOC, AWARENESS)}
REQUESTS = [f"{method} {url}" for method in METHODS for url in (STREAM, AWARENESS, DOC)]
OFFSET = f"{9:016d}_{9:016d}"


async def find_accepted(header: str = "x-unknown: 1", parameter: str = "") -> set[str]:
    """Send each of ``REQUESTS`` with a header and a query parameter, and return those that do not get 400."""
    server = AuthenticatedYjsApp(await start_node())
    for url in (STREAM, DOC):
        assert (await server.request(f"PUT {url}", "all:*")).status == 201
    accepted = set()
    for line in REQUESTS:
        query = f"{'&' if '?' in line else '?'}{parameter}" if parameter else ""
        text = f"{line}{query}\ncontent-type: application/octet-stream\n{header}\n\n\\x02\\0\\0"
        if (await server.request(text, "all:*")).status != 400:
            accepted.add(line)
    return accepted


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (f"stream-expected-offset: {OFFSET}", {f"POST {STREAM}"}),
        (f"if-match: {OFFSET}", {f"POST {STREAM}"}),
        ("if-match: *", {line for line in REQUESTS if not line.startswith("PUT")}),
        ("if-none-match: *", READS | {f"{method} {STREAM}" for method in METHODS}),
        ('if-none-match: "tag"', READS),
        ("if-unmodified-since: Sat, 01 Jan 2000 00:00:00 GMT", READS),
        ("stream-expected-id: 1", {f"POST {STREAM}", f"POST {DOC}"}),
        ("stream-record-match: 1", set()),
        ("stream-incarnation: 1", set()),
        ("x-unknown: 1", set(REQUESTS)),
    ],
)
async def test_accepts_condition_only_where_it_is_evaluated(header: str, expected: set[str]) -> None:
    assert await find_accepted(header) == expected


@pytest.mark.parametrize("parameter", ["key=a", "key", "a=1&%6bey=a"])
async def test_rejects_key_filter(parameter: str) -> None:
    assert await find_accepted(parameter=parameter) == set()


@pytest.mark.parametrize(
    "parameter", ["where=a", "columns=a", "params={}", "params[1]=a", "where%5Ba%5D=1", "subset__where=a", "%77here"]
)
async def test_rejects_row_and_column_filters(parameter: str) -> None:
    assert await find_accepted(parameter=parameter) == set()


@pytest.mark.parametrize("query", ["offset=-1", "offset=-1&live=long-poll", "offset=now&live=sse", "view=state"])
async def test_explains_rejected_filter_in_every_read_mode(query: str) -> None:
    server = AuthenticatedYjsApp(await start_node())
    await server.request(f"PUT {STREAM}", "all:*")
    response = await server.request(f"GET {STREAM}?{query}&where=org%3D1", "all:*")
    assert response.status == 400
    assert b"does not filter rows or columns" in response.body
    assert b"one stream per tenant" in response.body


@pytest.mark.parametrize("parameter", ["monkey=key", "up_to", "a_where=columns", "where_a"])
async def test_rejects_unknown_parameter_only_on_delete(parameter: str) -> None:
    assert await find_accepted(parameter=parameter) == {line for line in REQUESTS if not line.startswith("DELETE")}
