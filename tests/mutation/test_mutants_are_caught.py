"""Planted bugs are caught; ``make planted`` tries them all and prints a table."""

import secrets
from pathlib import Path

import pytest

from tests.mutation import catch, plant, scripts, table
from tests.simulation.__main__ import from_commit

pytestmark = pytest.mark.nightly(part="planted")

SOON = (
    "a_claim_is_written_whatever_came_before",
    "a_follower_answers_before_its_sync",
    "a_leader_counts_what_its_disk_does_not_hold",
    "a_read_does_not_wait_for_what_is_applied",
    "a_shorter_log_forgets_what_is_done",
    "a_snapshot_is_shown_before_it_is_whole",
    "a_snapshot_without_sessions",
    "applied_index_ahead_of_its_data",
    "applies_what_is_given_twice",
    "expires_by_a_local_clock",
    "producers_come_a_turn_later",
    "reads_what_is_here",
    "the_clock_of_a_new_leader_goes_back",
    "truncates_entries_that_match",
    "what_comes_while_somebody_works_is_forgotten",
)
"""Of those in a cluster: caught in ten seeds or fewer."""
TODAYS = SOON[from_commit() % len(SOON)]
"""One for each commit."""


@pytest.mark.parametrize(
    ("bug", "limit"), [("reply_before_flush", 150), ("producer_state_outside_the_batch", 150), (TODAYS, 200)]
)
def test_a_planted_bug_is_caught(tmp_path: Path, bug: str, limit: int, capsys: pytest.CaptureFixture[str]) -> None:
    seed = secrets.token_hex(3)
    caught = catch(bug, tmp_path / bug, seed, limit)
    with capsys.disabled():
        print(f"\n{bug}: seed {seed}, round or seed {caught.rounds}: {caught.what[:300]}")
    assert caught.rounds, f"seed {seed}: not caught in {limit}"


@pytest.mark.parametrize("bug", [bug for bug, script in table().items() if script])
def test_the_script_that_the_table_names_catches_it(tmp_path: Path, bug: str) -> None:
    """Seeds show these late or never, so nothing else would tell when a change of the code makes their script blind."""
    assert scripts(plant(bug, tmp_path / "source"), table()[bug]).what
