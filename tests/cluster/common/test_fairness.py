"""The shares of a fair capacity."""

from contextlib import suppress

import pytest

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from tests.support.principals import acting_as


def take_all(capacity: FairCapacity, principal: str | None) -> int:
    before = capacity.used
    with suppress(Overloaded):
        while True:
            capacity.reserve(principal)
    return capacity.used - before


def test_each_principal_leaves_a_quarter_of_the_rest_and_the_reserve() -> None:
    capacity = FairCapacity(Limit.WRITES, 1024, LimitRegistry())
    assert [take_all(capacity, name) for name in "abcde"] == [768, 128, 9, 9, 9]
    capacity.release("a", 768)
    assert take_all(capacity, "e") == 649


@pytest.mark.parametrize(("size", "min_allowance", "allowance"), [(64, 1, 1), (11_200, 1, 100), (11_200, 150, 150)])
def test_eight_colluding_principals_leave_a_full_allowance(size: int, min_allowance: int, allowance: int) -> None:
    capacity = FairCapacity(Limit.WRITES, size, LimitRegistry(), min_allowance=min_allowance)
    for name in "abcdefgh":
        take_all(capacity, name)
    assert take_all(capacity, "victim") == allowance


def test_thirty_colluding_principals_leave_a_part_of_an_allowance() -> None:
    capacity = FairCapacity(Limit.WRITES, 10_000, LimitRegistry())
    for number in range(30):
        take_all(capacity, f"colluder{number}")
    assert take_all(capacity, "victim") > 0


def test_only_request_exceeds_the_share_by_at_most_the_maximum() -> None:
    capacity = FairCapacity(Limit.WRITES, 100, LimitRegistry(), max_excess=10)
    with pytest.raises(Overloaded, match="its share"):
        capacity.reserve("a", 86)
    capacity.reserve("a", 85)


def test_whole_capacity_is_available_without_authentication() -> None:
    assert take_all(FairCapacity(Limit.WRITES, 64, LimitRegistry()), None) == 64


def test_only_request_of_a_principal_may_exceed_its_share() -> None:
    capacity = FairCapacity(Limit.WRITES, 100, LimitRegistry())
    capacity.reserve("b", 5)
    with acting_as("a"), capacity.hold(50), capacity.hold(30, held=50):
        with pytest.raises(Overloaded, match="its share"):
            capacity.reserve("a")
        with pytest.raises(Overloaded, match=r"^too many writes"):
            capacity.reserve("a", 16, held=80)
    assert capacity.used == 5


def test_only_request_may_exceed_the_capacity() -> None:
    capacity = FairCapacity(Limit.WRITES, 100, LimitRegistry())
    capacity.reserve("a", 200)
    assert take_all(capacity, "b") == 0
