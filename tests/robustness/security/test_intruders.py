"""A node that knows who asks, and those who try to get in all the same."""

import asyncio
from pathlib import Path

import pytest

from tests.robustness.security import crowds
from tests.robustness.security.__main__ import PAGE, table
from tests.robustness.security.target import Target
from tests.support.server_process import until

pytestmark = pytest.mark.nightly(part="security")

MOST_MB = 96
"""What all of them together may cost, in resident memory."""


def test_nobody_gets_in_and_each_is_told_what_the_page_says(tmp_path: Path) -> None:
    with Target(tmp_path).running() as it:
        before = it.server.resident_mb()
        found = table(it)
        assert found in PAGE.read_text(), found
        assert it.server.resident_mb() - before < MOST_MB


def test_crowds_that_say_half_of_something_or_nothing(tmp_path: Path) -> None:
    with Target(tmp_path).running() as it:
        before = it.server.resident_mb()
        asyncio.run(crowds.half_open(it, 100_000))
        assert not it.unharmed()
        assert asyncio.run(crowds.idle(it, 10_000)) > 9_000
        # A node returns memory when the last of a crowd has left, which it may have yet to see.
        until(lambda: it.server.resident_mb() - before < 2 * MOST_MB, "the crowd left, its memory stayed")
        assert not it.unharmed()
