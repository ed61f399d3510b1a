import msgspec

from durable_streams_client.postgres.position import (
    MAX_POSITION_BYTES,
    SyncPosition,
    encode_bookkeeping,
    format_lsn,
    parse_lsn,
    position_key,
)
from durable_streams_client.state import Change, parse_events


def test_largest_position_is_change_event_within_bound() -> None:
    position = SyncPosition(2**63, 2**63, 2**64 - 1, 2**63)
    (event,) = parse_events(body := b"[%b]" % encode_bookkeeping(position_key("x" * 1000), position))
    assert isinstance(event, Change)
    assert msgspec.convert(event.value, SyncPosition) == position
    assert len(body) <= MAX_POSITION_BYTES


def test_lsn_round_trips() -> None:
    assert parse_lsn("1A/16B3748") == 0x1A_016B3748
    assert format_lsn(0x1A_016B3748) == "1A/16B3748"
