"""Tests for clock skew detection."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft.clock_skew import MAX_SKEW_MS, ClockSkewDetector

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
NOW_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("ahead_ms", "untrusted"),
    [
        ({}, False),
        ({N2: 0, N3: MAX_SKEW_MS}, False),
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
def test_clock_is_untrusted_if_disputed_without_majority(
    ahead_ms: dict[NodeId, int | None], *, untrusted: bool
) -> None:
    detector = ClockSkewDetector(N1)
    detector.record_local(7, NOW_MS)
    for node, ahead in ahead_ms.items():
        detector.record_peer(node, 0 if ahead is None else NOW_MS + ahead)
    assert detector.is_untrusted((N1, N2, N3), 7, NOW_MS) is untrusted


def test_clock_jump_is_detected_before_next_heartbeat() -> None:
    detector = ClockSkewDetector(N1)
    detector.record_local(7, NOW_MS)
    for node in (N2, N3):
        detector.record_peer(node, NOW_MS)
    hour_ms = 3_600_000
    assert not detector.is_untrusted((N1, N2, N3), 7 + hour_ms, NOW_MS + hour_ms)
    assert detector.is_untrusted((N1, N2, N3), 107, NOW_MS + 100 + hour_ms)
