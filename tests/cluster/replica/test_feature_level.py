"""Feature level negotiation between nodes that run different builds."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.feature_level import ROLLBACK_WINDOW_MS, Levels
from durable_streams_cluster.transport.handshake import Identity, introduce, judge_dialer

N2, N3 = NodeId("n2"), NodeId("n3")
DAY = 86_400_000
OLD, NEW = 1, 2


def leading(newest: int | None = OLD, applied: int = 0, **told: int) -> Levels:
    levels = Levels(NEW, applied)
    for node, level in told.items():
        levels.heard(NodeId(node), level)
    levels.begin(newest)
    return levels


def test_a_cluster_that_begins_uses_all_that_it_knows() -> None:
    levels = leading(None, n2=NEW)
    levels.look([N2, N3], 200)
    assert levels.used == NEW
    mixed = leading(None, n2=NEW, n3=OLD)
    mixed.look([N2, N3], 200)
    assert mixed.used == OLD


def test_there_is_an_hour_to_go_back() -> None:
    levels = leading(n2=NEW, n3=OLD)
    levels.look([N2, N3], DAY)
    levels.heard(N3, NEW)
    for passed, used in ((0, OLD), (ROLLBACK_WINDOW_MS - 1, OLD), (ROLLBACK_WINDOW_MS, NEW)):
        levels.look([N2, N3], 2 * DAY + passed)
        assert levels.used == used


def test_the_hour_begins_anew_when_somebody_goes_back() -> None:
    levels = leading(n2=NEW, n3=NEW)
    levels.look([N2, N3], DAY)
    levels.heard(N3, OLD)
    levels.look([N2, N3], DAY + ROLLBACK_WINDOW_MS - 1)
    levels.heard(N3, NEW)
    levels.look([N2, N3], DAY + ROLLBACK_WINDOW_MS)
    assert levels.used == OLD
    levels.look([N2, N3], DAY + 2 * ROLLBACK_WINDOW_MS)
    assert levels.used == NEW


def test_the_next_leader_goes_on_with_what_the_log_has_and_never_below() -> None:
    for levels in (leading(NEW, n2=NEW), leading(OLD, applied=NEW), leading(NEW + 1)):
        assert levels.used == NEW
        levels.heard(N3, OLD)  # n3 will stop at the next entry.
        levels.look([N2, N3], DAY)
        assert levels.used == NEW


@pytest.mark.parametrize("level", [OLD, NEW])
def test_the_greeting_tells_it(level: int) -> None:
    said = introduce(Identity("c-1", N2, 2, level=level), N3)
    assert judge_dialer(Identity("c-1", N3, 3), lambda _: None, said).level == level
