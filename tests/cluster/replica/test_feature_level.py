"""Nodes of two builds: what is written, and when that changes."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.feature_level import OWNERS, SETTLES_MS, SILENT, Levels
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.transport.handshake import Identity, introduce, judge_dialer

N2, N3 = NodeId("n2"), NodeId("n3")
DAY = 86_400_000
OWNED = Create("a", None, None, None, False, b"", None, owner="x")


def leading(newest: int | None = SILENT, applied: int = 0, **told: int) -> Levels:
    levels = Levels(OWNERS, applied)
    for node, level in told.items():
        levels.heard(NodeId(node), level)
    levels.begin(newest)
    return levels


def test_a_cluster_that_begins_uses_all_that_it_knows() -> None:
    levels = leading(None, n2=OWNERS)
    levels.look([N2, N3], 200)
    assert levels.used == OWNERS
    mixed = leading(None, n2=OWNERS, n3=SILENT)
    mixed.look([N2, N3], 200)
    assert mixed.used == SILENT


def test_there_is_an_hour_to_go_back() -> None:
    levels = leading(n2=OWNERS, n3=SILENT)
    levels.look([N2, N3], DAY)
    levels.heard(N3, OWNERS)
    for passed, used in ((0, SILENT), (SETTLES_MS - 1, SILENT), (SETTLES_MS, OWNERS)):
        levels.look([N2, N3], 2 * DAY + passed)
        assert levels.used == used


def test_the_hour_begins_anew_when_somebody_goes_back() -> None:
    levels = leading(n2=OWNERS, n3=OWNERS)
    levels.look([N2, N3], DAY)
    levels.heard(N3, SILENT)
    levels.look([N2, N3], DAY + SETTLES_MS - 1)
    levels.heard(N3, OWNERS)
    levels.look([N2, N3], DAY + SETTLES_MS)
    assert levels.used == SILENT
    levels.look([N2, N3], DAY + 2 * SETTLES_MS)
    assert levels.used == OWNERS


def test_the_next_leader_goes_on_with_what_the_log_has_and_never_below() -> None:
    for levels in (leading(OWNERS, n2=OWNERS), leading(SILENT, applied=OWNERS), leading(OWNERS + 1)):
        assert levels.used == OWNERS
        levels.heard(N3, SILENT)  # It stops at the next entry.
        levels.look([N2, N3], DAY)
        assert levels.used == OWNERS


def test_what_somebody_does_not_know_is_left_out() -> None:
    old, new = leading(SILENT), leading(OWNERS)
    fitted = old.fit(OWNED)
    assert isinstance(fitted, Create)
    assert fitted.owner is None
    assert new.fit(OWNED) is OWNED
    assert old.fit(delete := Delete("a")) is delete


@pytest.mark.parametrize("level", [SILENT, OWNERS])
def test_the_greeting_tells_it(level: int) -> None:

    said = introduce(Identity("c-1", N2, 2, level=level), N3)
    assert judge_dialer(Identity("c-1", N3, 3), lambda _: None, said).level == level
