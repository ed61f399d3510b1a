"""Offset injection into Durable State events, which must leave all other bytes unchanged."""

import json
import tracemalloc

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api.event_offsets import inject_offset, inject_offsets
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.records import Record

OFFSET_JSON = b'"0000000000000001_0000000000000099"'
OFFSET_FIELD = '"offset":"0000000000000001_0000000000000099"'


@pytest.mark.parametrize(
    ("sent", "expected_headers"),
    [
        ('{"type":"u","value":1.0,"headers":{"operation":"insert"}}', f'{{"operation":"insert",{OFFSET_FIELD}}}'),
        ('{"headers":{"operation":"insert"},"value":1.0}', f'{{"operation":"insert",{OFFSET_FIELD}}}'),
        ('{"type":"u", "headers": {"operation":"insert"} }', f'{{"operation":"insert",{OFFSET_FIELD}}}'),
        ('{"headers":{"offset":"7","operation":"insert"}}', f'{{{OFFSET_FIELD},"operation":"insert"}}'),
        ('{"headers":{"control":"reset"}}', f'{{"control":"reset",{OFFSET_FIELD}}}'),
    ],
)
def test_injects_offset_into_event_headers(sent: str, expected_headers: str) -> None:
    before = sent.split("{", 2)[1]
    after = sent[sent.index("}", sent.index("operation") if "op" in sent else 0) + 1 :]
    result = inject_offset(sent.encode(), OFFSET_JSON).decode()
    assert result == "{" + before + expected_headers + after


HEADERS = '{"operation":"insert"}'
HEADERS_WITH_OFFSET = f'{{"operation":"insert",{OFFSET_FIELD}}}'


@pytest.mark.parametrize(
    "message",
    [
        '{"value":{"headers":DECOY},"headers":TARGET}',
        '{"value":{"headers":DECOY},"headers":TARGET,"a":1.0,"a":"\\u0061"}',
        '{"headers":TARGET,"value":{"headers":DECOY}}',
        '{"a":[DECOY,DECOY],"headers": TARGET ,"b":DECOY}',
        '{"headers":DECOY,"headers":TARGET}',
    ],
)
def test_ignores_copies_of_headers_elsewhere_in_event(message: str) -> None:
    sent = message.replace("TARGET", HEADERS).replace("DECOY", HEADERS)
    assert inject_offset(sent.encode(), OFFSET_JSON).decode() == message.replace("TARGET", HEADERS_WITH_OFFSET).replace(
        "DECOY", HEADERS
    )


def test_handles_deeply_nested_event() -> None:
    for depth in (500, 900, 990, 1_000, 3_000):
        body = b'{"headers":{"operation":"insert"},"value":' + b"[" * depth + b"]" * depth + b"}"
        assert b"[" * depth in inject_offset(body, OFFSET_JSON)
        assert b"[" * depth in render(make_page(body))


@pytest.mark.parametrize(
    "sent",
    [
        '{"headers":{"control":"reset","offset":"7"}}',
        '{"headers":{"operation":1}}',
        '{"headers":["operation"]}',
        '{"value":{"headers":{"operation":"insert"}}}',
        '["headers"]',
        '"\\ud83d\\"headers\\""',
    ],
)
def test_leaves_other_messages_unchanged(sent: str) -> None:
    assert inject_offset(sent.encode(), OFFSET_JSON).decode() == sent


def make_page(*bodies: bytes) -> Page:
    size = sum(map(len, bodies))
    cuts = [sum(map(len, bodies[: number + 1])) for number in range(len(bodies) - 1)]
    records = [Record(10 + size, b"".join(bodies), tuple(cuts))]
    bounds = Offset(2, 10), Offset(2, 10 + size)
    return Page(
        "s", "application/json", True, *bounds, records, True, False, None, None, {}, generation_starts=(Offset(2, 5),)
    )


def render(page: Page) -> bytes:
    for _ in inject_offsets(page):
        pass
    return page.content


def injected_offsets(page: Page) -> list[str | None]:
    return [event["headers"].get("offset") for event in json.loads(render(page))]


EVENT = b'{"headers":{"operation":"delete"}}'


def test_messages_of_one_append_share_its_offset() -> None:
    two = EVENT + b"," + EVENT
    first, second = (str(Offset(2, 10 + end)) for end in (len(EVENT), len(EVENT) + len(two)))
    assert injected_offsets(make_page(EVENT, two)) == [first, second, second]
    assert injected_offsets(replace(make_page(EVENT), generation_starts=())) == [None]


def test_offset_uses_generation_of_its_append() -> None:
    end = 10 + len(EVENT)
    page = replace(make_page(EVENT, EVENT), generation_starts=(Offset(1, 0), Offset(2, end)))
    assert injected_offsets(page) == [str(Offset(1, end)), str(Offset(2, end + len(EVENT)))]


def test_large_page_is_processed_in_slices() -> None:
    event = b'{"value":"' + b"x" * 1000 + b'","headers":{"operation":"insert"}}'
    assert 10 < sum(1 for _ in inject_offsets(make_page(*[event] * 1000))) < 20
    assert 10 < sum(1 for _ in inject_offsets(make_page(b",".join([event] * 1000)))) < 20, (
        "a single large append must be sliced too"
    )


def test_does_not_decode_huge_headers() -> None:
    """Regression: every nested list in ``headers.operation`` became an object, which blocked the node for seconds."""
    message = b'{"headers":{"operation":[%b0]}}' % (b"[[]]," * 50_000)
    tracemalloc.start()
    try:
        assert inject_offset(message, OFFSET_JSON) == message
        assert tracemalloc.get_traced_memory()[1] < 3 * len(message)
    finally:
        tracemalloc.stop()
