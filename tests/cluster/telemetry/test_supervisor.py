"""Supervision of background tasks."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Overloaded, StorageError
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.service.background import BackgroundTasks
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize("is_leader_task", [False, True])
@pytest.mark.parametrize(
    ("error", "outcome"), [(KeyError("bug"), "failed"), (Overloaded(Limit.WRITES, "busy"), "postponed")]
)
async def test_counts_logs_and_restarts_failing_task(
    caplog: pytest.LogCaptureFixture, error: Exception, outcome: str, is_leader_task: bool
) -> None:
    caplog.set_level("INFO")
    world = await start_node()
    errors = [error] * 3
    recovered = asyncio.Event()

    async def flaky() -> None:
        if errors:
            raise errors.pop()
        recovered.set()

    tasks = {"flaky": flaky}
    background = BackgroundTasks(
        world.driver.group,
        world.streams,
        end_live_reads=lambda: None,
        tasks={} if is_leader_task else tasks,
        leader_tasks=tasks if is_leader_task else {},
    )
    running = asyncio.ensure_future(background.run())
    await asyncio.wait_for(recovered.wait(), 60)
    assert not world.fatal
    assert f'background_task_errors_total{{outcome="{outcome}",task="flaky"}} 3' in world.metrics.render().decode()
    assert caplog.messages.count(f"background task {outcome}") == 3
    running.cancel()


async def test_storage_error_stops_node() -> None:
    world = await start_node()
    error = StorageError("cannot read")
    with world.driver.supervisor.report_errors("task"):
        raise error
    assert world.fatal == [error]
