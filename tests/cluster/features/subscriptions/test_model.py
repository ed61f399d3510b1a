"""Tests of the records of a subscription's log, their replay and their encoding."""

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.features.subscriptions.leases import Lease, Wake
from durable_streams_cluster.features.subscriptions.model import (
    Change,
    Link,
    Made,
    Subscription,
    Wanted,
    decode,
    encode,
    whole,
)

MADE = Made(Wanted("webhook", "a/*", webhook="https://worker.test/"), 5, "http://here/v1/stream")
LINKS = st.dictionaries(st.sampled_from("abc"), st.none() | st.builds(Link, st.integers(0, 3), st.integers(0, 99)))
LEASES = st.none() | st.builds(Lease, st.integers(1, 9), st.none() | st.builds(Wake, st.just("w"), st.integers(0, 9)))
CHANGES = st.lists(st.builds(Change, lease=LEASES, links=LINKS), max_size=9)


def fold(changes: Iterable[Change]) -> Subscription:
    found = Subscription("one")
    for each in changes:
        found.take(each)
    return found


def state(changes: Iterable[Change]) -> tuple[object, ...]:
    found = fold(changes)
    return found.definition, found.lease, found.links


@given(CHANGES, st.data())
def test_what_it_comes_to_may_stand_for_its_beginning(changes: list[Change], data: st.DataObject) -> None:
    changes = [Change(True, MADE), *changes]
    upto = data.draw(st.integers(1, len(changes)))
    written = fold(changes[:upto])
    again = data.draw(st.integers(0, upto))
    expected = state(changes)
    kept = list(whole(MADE, written.lease, written.links))
    assert state([*kept, *changes[upto:]]) == expected
    assert state([*changes[:again], *kept, *changes[upto:]]) == expected, "reader that had read part of the prefix"


def test_many_links_are_several_messages_and_it_is_there_with_the_last() -> None:
    links = {f"a/{number}": Link(number, 0) for number in range(5_000)}
    changes = list(whole(MADE, Lease(3), links, by="me"))
    assert len(changes) == 3
    assert all(each.by == "me" for each in changes)
    assert fold(changes[:2]).definition is None
    assert state(changes) == (MADE, Lease(3), links)
    assert state([Change(links={"old": Link(1, 1)}), *changes]) == (MADE, Lease(3), links)


def test_as_it_is_written() -> None:
    """Later versions must be able to read existing logs."""
    change = Change(True, MADE, Lease(2, Wake("w", 7, "Ada", 1), True), {"a/b": Link(3, 4, True), "c": None}, "me")
    text = (
        b'{"anew":true,"made":{"wanted":{"type":"webhook","pattern":"a/*","webhook":"https://worker.test/"},"at_ms":5,'
        b'"url":"http://here/v1/stream"},"lease":{"generation":2,"wake":{"id":"w","due_ms":7,"holder":"Ada","tries":1},'
        b'"failing":true},"links":{"a/b":[3,4,true],"c":null},"by":"me"}'
    )
    assert encode(change) == text
    assert decode(text + b"," + encode(Change(by="you"))) == [change, Change(by="you")]


def test_what_is_none_is_refused() -> None:
    with pytest.raises(ValueError, match="lease"):
        decode(b'{"lease":5}')
