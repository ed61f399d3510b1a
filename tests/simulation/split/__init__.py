"""The generated test of the offline split; see docs/testing/sharded-simulation.md#generated-splits."""

import pytest

pytest.register_assert_rewrite(
    *(f"{__name__}.{module}" for module in ("deployment", "feature_workloads", "scenario", "stores", "stream_workload"))
)
