"""Memory accounting and timeouts for responses that gRPC is sending."""

import asyncio
from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.grpc_api.relay import current_connection
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_cluster.resources.backpressure import ResponseBudget

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits()
BUDGET_BYTES = LIMITS.max_unsent_bytes
TIMEOUT_S = LIMITS.write_timeout_s


async def test_timeout_includes_transfer_time() -> None:
    sender = ResponseSender(ResponseBudget(LIMITS), TIMEOUT_S)
    assert await sender.send_with_timeout(BUDGET_BYTES, asyncio.sleep(2 * TIMEOUT_S))


@pytest.mark.parametrize(
    ("principal", "unsent", "is_sent"),
    [
        ("heavy", {"heavy": BUDGET_BYTES}, True),
        ("heavy", {"heavy": 2 * BUDGET_BYTES}, False),
        ("other", {"heavy": 100 * BUDGET_BYTES, "other": BUDGET_BYTES}, True),
        ("a", dict.fromkeys("abcd", BUDGET_BYTES), False),
        (None, {None: 2 * BUDGET_BYTES}, False),
    ],
)
async def test_disconnects_only_the_principals_that_exceed_the_budget(
    principal: str | None, unsent: dict[str | None, int], is_sent: bool
) -> None:
    budget = ResponseBudget(LIMITS)
    connection = Mock()
    for name, size in unsent.items():
        budget.charge(name, size)
    current_principal.set(principal)
    current_connection.set(connection)
    write = asyncio.create_task(asyncio.sleep(TIMEOUT_S / 2))
    assert await ResponseSender(budget, TIMEOUT_S).send_with_timeout(KIB, write) is is_sent
    assert connection.abort.called is not is_sent
    await write


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_abandoned_send_is_charged_until_it_ends(is_cancelled: bool) -> None:
    budget = ResponseBudget(LIMITS)
    connection = Mock()
    write = asyncio.Future[None]()
    current_connection.set(connection)
    caller = asyncio.create_task(ResponseSender(budget, TIMEOUT_S).send_with_timeout(KIB, write))
    await asyncio.sleep(0)
    if is_cancelled:
        caller.cancel()
    await asyncio.sleep(2 * TIMEOUT_S)
    assert caller.done()
    assert connection.abort.called
    assert budget.unsent_bytes == KIB
    write.set_exception(ConnectionError())
    await asyncio.sleep(0)
    assert budget.unsent_bytes == 0
