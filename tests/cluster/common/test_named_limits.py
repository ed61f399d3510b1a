"""The registry of limits."""

import pytest

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage


def test_limits_have_distinct_descriptions() -> None:
    """Enum would turn a member with the same value into an alias."""
    assert len({limit.description for limit in Limit.__members__.values()}) == len(Limit.__members__)


def test_reports_the_fullest_instance_of_a_limit() -> None:
    registry = LimitRegistry()
    registry.register(Limit.WRITES, lambda: Usage(50, 1000))
    link = FairCapacity(Limit.WRITES, 10, registry)
    assert registry.measure() == {Limit.WRITES: Usage(50, 1000)}
    with link.hold(2):
        assert registry.measure() == {Limit.WRITES: Usage(2, 10)}


def test_keeps_a_resource_only_while_it_is_in_use() -> None:
    registry = LimitRegistry()
    with FairCapacity(Limit.LINK_REQUESTS, 10, registry).hold():
        assert len(registry.resources_in_use) == 1
    assert not registry.resources_in_use
    assert registry.measure() == {Limit.LINK_REQUESTS: Usage(0, 10)}


@pytest.mark.parametrize("problem", ["", "busy"])
def test_error_names_its_limit(problem: str) -> None:
    assert str(Overloaded(Limit.PAGE_BYTES, problem)).endswith(" (limit: page_bytes)")
