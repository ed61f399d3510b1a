"""Backups, restores and erasure keep their promises through generated sequences of operator actions."""

from pathlib import Path

import pytest

from tests.robustness.operator_actions.layouts import Layout
from tests.robustness.operator_actions.scenario import Scenario

pytestmark = pytest.mark.integration

SEEDS_PER_SEQUENCE = 20
"""A whole sequence takes minutes, so the default of ``--seeds`` gives only one for each layout."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "sequence_seed" in metafunc.fixturenames:
        one = metafunc.config.getoption("--seed")
        count = max(1, metafunc.config.getoption("--seeds") // SEEDS_PER_SEQUENCE)
        sequences = [
            pytest.param(layout, seed, id=f"{layout}-seed={seed}")
            for first, layout in enumerate(Layout)
            for seed in (range(first, first + count) if one is None else [one])
        ]
        metafunc.parametrize(("layout", "sequence_seed"), sequences)


def test_rules_hold_in_short_sequence(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, seed=9, layout=Layout.DIRECTORIES)
    scenario.run(scenario.list_actions()[:2])


@pytest.mark.nightly(part="bucket")
def test_rules_hold_in_long_sequence(tmp_path: Path, layout: Layout, sequence_seed: int) -> None:
    scenario = Scenario(tmp_path, sequence_seed, layout)
    scenario.run([*scenario.list_actions(), scenario.restore_every_backup])
