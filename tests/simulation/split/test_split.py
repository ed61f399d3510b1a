"""A split changes no response, and leaves nothing behind once all streams are deleted."""

import logging
from collections import Counter
from collections.abc import Iterator

import pytest

from durable_streams_cluster.features.state import compactor
from durable_streams_cluster.service import pins
from durable_streams_cluster.streams import packing
from tests.simulation.split.scenario import Scenario
from tests.simulation.split.workload import BINARY, JSON, TEXT
from tests.support.virtual_time_node import simulate

QUICK_SEEDS = {(1, 2, 4): 3, (1, 3): 2, (2, 6): 1}
"""The successive shard counts of each scenario, and its seed in the integration tier."""
REQUIRED_COVERAGE = (
    "duplicate batch",
    "fork with a sub-offset",
    "installed snapshot",
    "repeated Stream-Seq",
    *(f"separated fork of {content_type}" for content_type in (BINARY, JSON, TEXT)),
)
"""The features that have no counter until they occur. All other counters must be positive too."""


@pytest.fixture(autouse=True)
def eager_background_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make compaction, packing and the audit of pins start within seconds, and on small streams."""
    monkeypatch.setattr(compactor, "MIN_EVENT_AGE_MS", 0)
    monkeypatch.setattr(packing, "MIN_PACK_BYTES", 1)
    monkeypatch.setattr(pins, "AUDIT_DELAY_MS", 4_000)


@pytest.fixture(autouse=True)
def no_logged_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail the test if a background task has failed, which its supervisor only logs."""
    yield
    assert not [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.ERROR]


@pytest.mark.slow
def test_split_preserves_every_feature() -> None:
    coverage = Counter(dict.fromkeys(REQUIRED_COVERAGE, 0))
    for shard_counts, seed in QUICK_SEEDS.items():
        scenario = Scenario(shard_counts, seed)
        simulate(scenario.run)
        coverage.update(scenario.coverage)
    missing = [feature for feature, count in coverage.items() if not count]
    assert not missing, f"the seeds no longer cover {missing}: choose other QUICK_SEEDS"


@pytest.mark.nightly(part="sharding")
@pytest.mark.loop("virtual")
@pytest.mark.parametrize("shard_counts", QUICK_SEEDS, ids=lambda counts: "-to-".join(map(str, counts)))
async def test_split_preserves_random_state(shard_counts: tuple[int, ...], seed: int) -> None:
    await Scenario(shard_counts, seed).run()
