"""Tests for the timeout on sending a page."""

import asyncio

import pytest

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.grpc_api.follow import FollowRegistry
from durable_streams_cluster.telemetry.metrics import Metrics

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits()


@pytest.mark.parametrize(("other_bytes", "is_sent"), [(0, True), (LIMITS.max_unsent_bytes // 2, False)])
async def test_largest_page_may_be_slow_unless_others_cause_pressure(other_bytes: int, is_sent: bool) -> None:
    """Regression: the page caused memory pressure by itself, so it had to arrive within one second."""
    budget = ResponseBudget(LIMITS)
    budget.unsent_bytes = other_bytes
    registry = FollowRegistry(LIMITS, Metrics(), budget)
    send = asyncio.sleep(2 * LIMITS.write_timeout_s)
    assert await registry.send_with_timeout(LIMITS.max_append_bytes, send) is is_sent
