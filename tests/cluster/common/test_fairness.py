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


def test_each_principal_leaves_a_quarter_of_the_rest() -> None:
    capacity = FairCapacity(Limit.WRITES, 64, LimitRegistry())
    assert [take_all(capacity, name) for name in "abcde"] == [48, 12, 3, 1, 0]
    capacity.release("a", 48)
    assert take_all(capacity, "e") == 36


def test_whole_capacity_is_available_without_authentication() -> None:
    assert take_all(FairCapacity(Limit.WRITES, 64, LimitRegistry()), None) == 64


def test_only_request_of_a_principal_may_exceed_its_share() -> None:
    capacity = FairCapacity(Limit.WRITES, 100, LimitRegistry())
    capacity.reserve("b", 5)
    with acting_as("a"), capacity.hold(50), capacity.hold(40, held=50):
        with pytest.raises(Overloaded, match="its share"):
            capacity.reserve("a")
        with pytest.raises(Overloaded, match=r"^too many writes"):
            capacity.reserve("a", 10, held=90)
    assert capacity.used == 5


def test_only_request_may_exceed_the_capacity() -> None:
    capacity = FairCapacity(Limit.WRITES, 100, LimitRegistry())
    capacity.reserve("a", 200)
    assert take_all(capacity, "b") == 0
