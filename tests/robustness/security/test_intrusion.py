"""Intrusion attempts and connection floods against a node with authentication enabled."""

import asyncio
from pathlib import Path

import pytest

from tests.robustness.security import floods
from tests.robustness.security.__main__ import PAGE, table
from tests.robustness.security.target import Target
from tests.support.server_process import until

pytestmark = pytest.mark.nightly(part="security")

MOST_MB = 96
"""Maximum growth of resident memory over all attacks, in megabytes."""


def test_nobody_gets_in_and_each_is_told_what_the_page_says(tmp_path: Path) -> None:
    with Target(tmp_path).running() as target:
        before = target.server.resident_mb()
        found = table(target)
        assert found in PAGE.read_text(), found
        assert target.server.resident_mb() - before < MOST_MB


def test_crowds_that_say_half_of_something_or_nothing(tmp_path: Path) -> None:
    with Target(tmp_path).running() as target:
        before = target.server.resident_mb()
        asyncio.run(floods.half_open(target, 100_000))
        assert not target.unharmed()
        assert asyncio.run(floods.idle(target, 10_000)) > 9_000
        # The node releases memory after the last connection of a flood closes, which it may not have noticed yet.
        until(lambda: target.server.resident_mb() - before < 2 * MOST_MB, "memory was not released after the flood")
        assert not target.unharmed()
