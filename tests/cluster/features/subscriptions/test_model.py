"""Tests of the records of a subscription's log, their replay and their encoding."""

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.types import Checkpoint, DeliveryFailure
from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.features.subscriptions.leases import SubscriptionLease, Wake
from durable_streams_cluster.features.subscriptions.model import (
    CanonicalSpec,
    Change,
    Definition,
    StoredCheckpoint,
    StreamState,
    Subscription,
    SubscriptionLink,
    decode,
    encode,
    extend,
    snapshot_records,
)
from durable_streams_cluster.streams.metadata import Generation

DEFINITION = Definition(
    CanonicalSpec("webhook", "a/*", webhook="https://worker.test/"),
    5,
    "http://here/v1/stream",
    CredentialRef("token a", "f"),
)
LINKS = st.dictionaries(
    st.sampled_from("abc"), st.none() | st.builds(SubscriptionLink, st.integers(0, 3), st.integers(0, 99))
)
LEASES = st.none() | st.builds(
    SubscriptionLease, st.integers(1, 9), st.none() | st.builds(Wake, st.just("w"), st.integers(0, 9))
)
CHANGES = st.lists(st.builds(Change, lease=LEASES, links=LINKS), max_size=9)


def replay(changes: Iterable[Change]) -> Subscription:
    subscription = Subscription("one")
    for change in changes:
        subscription.apply(change)
    return subscription


def state(changes: Iterable[Change]) -> tuple[object, ...]:
    subscription = replay(changes)
    return subscription.definition, subscription.lease, subscription.links


@given(CHANGES, st.data())
def test_snapshot_can_replace_log_prefix(changes: list[Change], data: st.DataObject) -> None:
    changes = [Change(True, DEFINITION), *changes]
    upto = data.draw(st.integers(1, len(changes)))
    prefix_state = replay(changes[:upto])
    read_count = data.draw(st.integers(0, upto))
    expected = state(changes)
    snapshot = list(snapshot_records(DEFINITION, prefix_state.lease, prefix_state.links))
    assert state([*snapshot, *changes[upto:]]) == expected
    assert state([*changes[:read_count], *snapshot, *changes[upto:]]) == expected, (
        "reader that had read part of the prefix"
    )


def test_large_snapshot_is_split_with_definition_last() -> None:
    links = {f"a/{number}": SubscriptionLink(number, 0) for number in range(5_000)}
    changes = list(snapshot_records(DEFINITION, SubscriptionLease(3), links))
    assert len(changes) == 3
    assert replay(changes[:2]).definition is None
    assert state(changes) == (DEFINITION, SubscriptionLease(3), links)
    assert state([Change(links={"old": SubscriptionLink(1, 1)}), *changes]) == (DEFINITION, SubscriptionLease(3), links)


def test_stored_format_is_stable() -> None:
    """Later versions must be able to read existing logs."""
    change = Change(
        True,
        DEFINITION,
        SubscriptionLease(2, Wake("w", 7, "Ada", 1), DeliveryFailure("no", 6)),
        {
            "a/b": SubscriptionLink(3, 4, True, 8, StoredCheckpoint(Checkpoint(1, 2, 3, "no", True, 4), 5, 6, 7)),
            "c": None,
        },
        "me",
    )
    text = (
        b'{"reset":true,"definition":{"spec":{"type":"webhook","pattern":"a/*","webhook":"https://worker.test/"},'
        b'"created_at_ms":5,"base_url":"http://here/v1/stream","credential":{"principal":"token a","fingerprint":"f"}},'
        b'"lease":{"generation":2,"wake":{"id":"w","due_ms":7,"holder":"Ada","attempts":1},'
        b'"last_error":{"message":"no","time_ms":6}},'
        b'"links":{"a/b":[3,4,true,8,[{"checksum":1,"processed":2,"failures":3,"error":"no","running":true,'
        b'"dead_letters":4},5,6,7]],"c":null},"write_id":"me"}'
    )
    assert encode(change) == text
    assert encode(extend(change)) == text, "feature level 2 reads a record that uses no addition"
    assert decode(text + b"," + encode(Change(write_id="you"))) == [extend(change), extend(Change(write_id="you"))]


@pytest.mark.parametrize(
    ("tail", "generations", "expected"),
    [
        pytest.param(90, [(5, 0)], 50, id="nothing lost"),
        pytest.param(90, [(5, 0), (900, 70)], 50, id="restored to after the cursor"),
        pytest.param(20, [(5, 0)], 20, id="restored to before the cursor"),
        pytest.param(90, [(5, 0), (900, 20)], 20, id="acknowledged positions reused"),
        pytest.param(90, [(900, 0)], 0, id="stream ID reused"),
    ],
)
def test_cursor_covers_no_data_of_a_later_generation(
    tail: int, generations: list[tuple[int, int]], expected: int
) -> None:
    stream = StreamState(7, 0, tail, 0, tuple(Generation(*generation) for generation in generations), False)
    assert stream.acked_position(SubscriptionLink(7, 50, generation=5)) == expected


def test_rejects_invalid_record() -> None:
    with pytest.raises(ValueError, match="lease"):
        decode(b'{"lease":5}')
