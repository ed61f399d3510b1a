"""``WallClock`` follows drift and backward jumps at once, and delays forward jumps."""

from durable_streams_cluster.driver.wall_clock import GRACE_PERIOD_MS, JUMP_THRESHOLD_MS, WallClock

START = 1_750_000_000_000


def test_follows_drift() -> None:
    wall = WallClock(0, START)
    drift = 0
    for monotonic_ms in range(0, 3_600_000, 7_000):
        drift += 3
        assert wall.trusted_ms(monotonic_ms, START + monotonic_ms + drift) == START + monotonic_ms + drift
        assert not wall.is_untrusted


def test_backward_jump_and_its_correction_apply_immediately() -> None:
    wall = WallClock(0, START)
    assert wall.trusted_ms(1_000, START - 3_600_000) == START - 3_600_000
    assert wall.trusted_ms(GRACE_PERIOD_MS, START + GRACE_PERIOD_MS) == START + GRACE_PERIOD_MS
    assert not wall.is_untrusted


def test_late_correction_of_backward_jump_is_untrusted() -> None:
    wall = WallClock(0, START)
    hour = 3_600_000
    for monotonic_ms in range(0, GRACE_PERIOD_MS + 2_000, 1_000):
        assert wall.trusted_ms(monotonic_ms, START - hour + monotonic_ms) == START - hour + monotonic_ms
    later = GRACE_PERIOD_MS + 3_000
    assert wall.trusted_ms(later, START + later) == START - hour + later
    assert wall.is_untrusted


def test_reverted_forward_jump_is_ignored() -> None:
    wall = WallClock(0, START)
    assert wall.trusted_ms(10, START + 10 + JUMP_THRESHOLD_MS + 1) == START + 10
    assert wall.trusted_ms(GRACE_PERIOD_MS, START + 86_400_000) == START + GRACE_PERIOD_MS
    assert wall.trusted_ms(GRACE_PERIOD_MS + 5, START + GRACE_PERIOD_MS + 5) == START + GRACE_PERIOD_MS + 5
    assert not wall.is_untrusted
    second_jump_ms = 2 * GRACE_PERIOD_MS
    assert wall.trusted_ms(second_jump_ms, START + 86_400_000) == START + second_jump_ms, (
        "the grace period should restart"
    )


def test_forward_jump_is_trusted_after_grace_period() -> None:
    wall = WallClock(0, START)
    for monotonic_ms in range(0, GRACE_PERIOD_MS, 1_000):
        assert wall.trusted_ms(monotonic_ms, START + 86_400_000 + monotonic_ms) == START + monotonic_ms
    assert (
        wall.trusted_ms(GRACE_PERIOD_MS, START + 86_400_000 + GRACE_PERIOD_MS) == START + 86_400_000 + GRACE_PERIOD_MS
    )
    assert not wall.is_untrusted


def test_second_forward_jump_restarts_grace_period() -> None:
    wall = WallClock(0, START)
    year = 365 * 86_400_000
    almost = GRACE_PERIOD_MS - 1_000
    assert wall.trusted_ms(0, START + 60_000) == START
    assert wall.trusted_ms(almost, START + almost + year) == START + almost
    assert wall.trusted_ms(GRACE_PERIOD_MS, START + GRACE_PERIOD_MS + year) == START + GRACE_PERIOD_MS
    last = almost + GRACE_PERIOD_MS - 1
    assert wall.trusted_ms(last, START + last + year) == START + last
    assert wall.trusted_ms(last + 1, START + last + 1 + year) == START + last + 1 + year
