import msgspec
import pytest
from msgspec.structs import replace

from durable_streams_client.postgres.position import (
    MAX_POSITION_BYTES,
    IdleMark,
    Position,
    SourceState,
    find_gap,
    format_lsn,
    parse_lsn,
)
from durable_streams_client.state import Change, parse_events

POSITION = Position("system", "fingerprint", 100)


@pytest.mark.parametrize(("mark", "slot_lsn"), [(None, 90), (None, 100), (IdleMark(POSITION, 150), 150)])
def test_resumes_if_stream_covers_slot(mark: IdleMark | None, slot_lsn: int) -> None:
    assert find_gap(POSITION, mark, SourceState("system", 200, slot_lsn)) is None


@pytest.mark.parametrize(
    ("position", "mark", "state", "reason"),
    [
        (replace(POSITION, is_snapshot=True), None, SourceState("system", 200, 100), "interrupted"),
        (POSITION, None, SourceState("other", 200, 100), "database system"),
        (POSITION, None, SourceState("system", 200, None), "missing"),
        (POSITION, None, SourceState("system", 200, 101), "slot is ahead"),
        (POSITION, IdleMark(POSITION, 150), SourceState("system", 200, 151), "slot is ahead"),
        (POSITION, IdleMark(replace(POSITION, lsn=120), 150), SourceState("system", 200, 150), "slot is ahead"),
        (POSITION, None, SourceState("system", 99, 90), "stream is ahead"),
    ],
)
def test_names_gap(position: Position, mark: IdleMark | None, state: SourceState, reason: str) -> None:
    assert reason in (find_gap(position, mark, state) or "")


def test_largest_position_is_change_event_within_bound() -> None:
    position = Position(f"{2**64}/{2**32}/{2**32}", "f" * 16, 2**64, 2**64, is_snapshot=True)
    (event,) = parse_events(body := b"[%b]" % position.encode())
    assert isinstance(event, Change)
    assert msgspec.convert(event.value, Position) == position
    assert len(body) <= MAX_POSITION_BYTES


def test_lsn_round_trips() -> None:
    assert parse_lsn("1A/16B3748") == 0x1A_016B3748
    assert format_lsn(0x1A_016B3748) == "1A/16B3748"
