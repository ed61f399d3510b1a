"""Tests for clock skew detection."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft.clock_skew import APART_MS, Clocks

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
NOW_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("ahead_ms", "untrusted"),
    [
        ({}, False),
        ({N2: 0, N3: APART_MS}, False),
        ({N2: -3_600_000, N3: -3_600_000}, True),
        ({N2: 3_600_000, N3: 0}, False),
        ({N2: 3_600_000}, True),
        ({N2: 3_600_000, N3: None}, False),
        ({N4: 3_600_000}, False),
    ],
    ids=[
        "no reports",
        "all agree",
        "local clock is the outlier",
        "peer is the outlier",
        "only reporting peer disagrees",
        "unknown clock agrees",
        "non-voter is ignored",
    ],
)
def test_a_majority_has_the_same_time(ahead_ms: dict[NodeId, int | None], *, untrusted: bool) -> None:
    clocks = Clocks(N1)
    clocks.show(7, NOW_MS)
    for node, ahead in ahead_ms.items():
        clocks.heard(node, 0 if ahead is None else NOW_MS + ahead)
    assert clocks.is_doubted((N1, N2, N3), 7, NOW_MS) is untrusted


def test_a_clock_that_is_set_is_doubted_before_others_are_heard_again() -> None:
    clocks = Clocks(N1)
    clocks.show(7, NOW_MS)
    for node in (N2, N3):
        clocks.heard(node, NOW_MS)
    hour_ms = 3_600_000
    assert not clocks.is_doubted((N1, N2, N3), 7 + hour_ms, NOW_MS + hour_ms)
    assert clocks.is_doubted((N1, N2, N3), 107, NOW_MS + 100 + hour_ms)
