"""Offset injection into Durable State events, which must leave all other bytes unchanged."""

import json

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api.event_offsets import mark, marked
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.view import Record

AT = b'"0000000000000001_0000000000000099"'
OFFSET = '"offset":"0000000000000001_0000000000000099"'


@pytest.mark.parametrize(
    ("sent", "expected_headers"),
    [
        ('{"type":"u","value":1.0,"headers":{"operation":"insert"}}', f'{{"operation":"insert",{OFFSET}}}'),
        ('{"headers":{"operation":"insert"},"value":1.0}', f'{{"operation":"insert",{OFFSET}}}'),
        ('{"type":"u", "headers": {"operation":"insert"} }', f'{{"operation":"insert",{OFFSET}}}'),
        ('{"headers":{"offset":"7","operation":"insert"}}', f'{{{OFFSET},"operation":"insert"}}'),
        ('{"headers":{"control":"reset"}}', f'{{"control":"reset",{OFFSET}}}'),
    ],
)
def test_injects_offset_into_event_headers(sent: str, expected_headers: str) -> None:
    before, after = sent.split("{", 2)[1], sent[sent.index("}", sent.index("operation") if "op" in sent else 0) + 1 :]
    found = marked(sent.encode(), AT).decode()
    assert found == "{" + before + expected_headers + after


HEADERS = '{"operation":"insert"}'
TOLD = f'{{"operation":"insert",{OFFSET}}}'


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
def test_what_looks_like_them_is_left_alone(message: str) -> None:
    sent = message.replace("TARGET", HEADERS).replace("DECOY", HEADERS)
    assert marked(sent.encode(), AT).decode() == message.replace("TARGET", TOLD).replace("DECOY", HEADERS)


def test_what_is_nested_deeply_can_be_read() -> None:
    for depth in (500, 900, 990, 1_000, 3_000):
        body = b'{"headers":{"operation":"insert"},"value":' + b"[" * depth + b"]" * depth + b"}"
        assert b"[" * depth in marked(body, AT)
        assert b"[" * depth in mark_all(page(body))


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
def test_all_else_stays_as_it_was_sent(sent: str) -> None:
    assert marked(sent.encode(), AT).decode() == sent


def page(*bodies: bytes) -> Page:
    size = sum(map(len, bodies))
    cuts = [sum(map(len, bodies[: number + 1])) for number in range(len(bodies) - 1)]
    records = [Record(10 + size, b"".join(bodies), tuple(cuts))]
    at = Offset(2, 10), Offset(2, 10 + size)
    return Page("s", "application/json", True, *at, records, True, False, None, None, {}, eras=(Offset(2, 5),))


def mark_all(found: Page) -> bytes:
    for _ in mark(found):
        pass
    return found.content


def told(found: Page) -> list[str | None]:
    return [each["headers"].get("offset") for each in json.loads(mark_all(found))]


EVENT = b'{"headers":{"operation":"delete"}}'


def test_each_append_has_its_own_and_its_messages_share_it() -> None:
    two = EVENT + b"," + EVENT
    first, second = (str(Offset(2, 10 + end)) for end in (len(EVENT), len(EVENT) + len(two)))
    assert told(page(EVENT, two)) == [first, second, second]
    assert told(replace(page(EVENT), eras=())) == [None]


def test_each_generation_has_its_own() -> None:
    end = 10 + len(EVENT)
    found = replace(page(EVENT, EVENT), eras=(Offset(1, 0), Offset(2, end)))
    assert told(found) == [str(Offset(1, end)), str(Offset(2, end + len(EVENT)))]


def test_much_is_done_in_steps() -> None:
    event = b'{"value":"' + b"x" * 1000 + b'","headers":{"operation":"insert"}}'
    assert 10 < sum(1 for _ in mark(page(*[event] * 1000))) < 20
    assert 10 < sum(1 for _ in mark(page(b",".join([event] * 1000)))) < 20, "a single large append must be sliced too"
