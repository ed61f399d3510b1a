"""The file descriptor budget."""

import pytest

from durable_streams_cluster.common.limits import (
    MIN_CONNECTIONS,
    STORE_OPEN_FILES,
    FilePlan,
    Limits,
    max_lingering,
)


@pytest.mark.parametrize("connections", [64, 1_000, Limits().max_connections])
@pytest.mark.parametrize("in_memory", [False, True])
def test_connection_limit_shrinks_to_fit_descriptor_limit(in_memory: bool, connections: int) -> None:
    full_plan = FilePlan.for_connections(connections, in_memory=in_memory)
    assert full_plan.limited_to(full_plan.files) == full_plan
    previous = 0
    for files in range(full_plan.reserved + 2 * max_lingering(0), full_plan.files):
        plan = full_plan.limited_to(files)
        assert plan.files <= files
        assert previous <= plan.connections < connections
        assert files - plan.files <= max_lingering(files) // 8 + 1, "too many descriptors are left unused"
        previous = plan.connections
    assert full_plan.limited_to(full_plan.reserved).connections == full_plan.limited_to(0).connections == 0


def test_default_ulimit_of_1024_is_enough_to_start() -> None:
    assert FilePlan.for_connections(10_000, in_memory=False).limited_to(1024).connections > 2 * MIN_CONNECTIONS


def test_in_memory_store_reserves_no_sst_descriptors() -> None:
    on_disk, in_memory_plan = (FilePlan.for_connections(100, in_memory=in_memory) for in_memory in (False, True))
    assert on_disk.files - in_memory_plan.files == STORE_OPEN_FILES
