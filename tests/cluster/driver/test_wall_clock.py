"""``WallClock`` follows drift and backward jumps at once, and delays forward jumps."""

from durable_streams_cluster.driver.wall_clock import JUMP_MS, PATIENCE_MS, WallClock

START = 1_750_000_000_000


def test_it_is_what_the_machine_shows_while_both_clocks_run() -> None:
    wall = WallClock(0, START)
    drift = 0
    for steady_ms in range(0, 3_600_000, 7_000):
        drift += 3
        assert wall.believe(steady_ms, START + steady_ms + drift) == START + steady_ms + drift
        assert not wall.doubted


def test_a_step_back_is_followed_at_once_and_undone_at_once() -> None:
    wall = WallClock(0, START)
    assert wall.believe(1_000, START - 3_600_000) == START - 3_600_000
    assert wall.believe(PATIENCE_MS, START + PATIENCE_MS) == START + PATIENCE_MS
    assert not wall.doubted


def test_after_a_step_back_that_stays_the_way_forth_is_a_step() -> None:
    wall = WallClock(0, START)
    hour = 3_600_000
    for steady_ms in range(0, PATIENCE_MS + 2_000, 1_000):
        assert wall.believe(steady_ms, START - hour + steady_ms) == START - hour + steady_ms
    later = PATIENCE_MS + 3_000
    assert wall.believe(later, START + later) == START - hour + later
    assert wall.doubted


def test_a_step_forward_waits_and_is_forgotten_when_it_is_taken_back() -> None:
    wall = WallClock(0, START)
    assert wall.believe(10, START + 10 + JUMP_MS + 1) == START + 10
    assert wall.believe(PATIENCE_MS, START + 86_400_000) == START + PATIENCE_MS
    assert wall.believe(PATIENCE_MS + 5, START + PATIENCE_MS + 5) == START + PATIENCE_MS + 5
    assert not wall.doubted
    again = 2 * PATIENCE_MS
    assert wall.believe(again, START + 86_400_000) == START + again, "the grace period should restart"


def test_a_step_forward_that_stays_is_believed_in_the_end() -> None:
    wall = WallClock(0, START)
    for steady_ms in range(0, PATIENCE_MS, 1_000):
        assert wall.believe(steady_ms, START + 86_400_000 + steady_ms) == START + steady_ms
    assert wall.believe(PATIENCE_MS, START + 86_400_000 + PATIENCE_MS) == START + 86_400_000 + PATIENCE_MS
    assert not wall.doubted


def test_a_second_step_forward_is_doubted_for_as_long_as_the_first() -> None:
    wall = WallClock(0, START)
    year, almost = 365 * 86_400_000, PATIENCE_MS - 1_000
    assert wall.believe(0, START + 60_000) == START
    assert wall.believe(almost, START + almost + year) == START + almost
    assert wall.believe(PATIENCE_MS, START + PATIENCE_MS + year) == START + PATIENCE_MS
    last = almost + PATIENCE_MS - 1
    assert wall.believe(last, START + last + year) == START + last
    assert wall.believe(last + 1, START + last + 1 + year) == START + last + 1 + year
