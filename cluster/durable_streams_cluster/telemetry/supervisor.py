"""Supervision of background tasks, whose errors no request would otherwise report."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager

from durable_streams_cluster.common.errors import ClusterError, OverQuota, StorageError
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.telemetry.metrics import Metrics

log = logging.getLogger(__name__)

RESTART_DELAY_S = 1.0
"""Pause before a failed task is started again."""

Task = Callable[[], Awaitable[object]]


class Supervisor:
    """The error policy of all background work: log the error, count it, and continue.

    Only a storage error is fatal, because the state of the data is then unknown. Any other error may be caused by
    replicated data. If it stopped the node, it would stop each new leader in turn.

    A task name is a metric label, so it must be a constant.
    """

    def __init__(self, metrics: Metrics, on_storage_error: Callable[[StorageError], None] | None = None) -> None:
        """Create a supervisor. ``on_storage_error`` stops the node; it is None if the tasks do not use a store."""
        self._metrics = metrics
        self._on_storage_error = on_storage_error

    async def run(self, name: str, task: Task) -> None:
        """Run ``task`` until it returns or is cancelled, and start it again whenever it fails."""
        current_principal.set(None)  # A request may have triggered the start, but the task does not serve it.
        while True:
            with self.report_errors(name):
                await task()
                return
            await asyncio.sleep(RESTART_DELAY_S)

    async def run_all(self, tasks: Mapping[str, Task]) -> None:
        """Run the named tasks concurrently, each as in :meth:`run`."""
        await asyncio.gather(*(self.run(name, task) for name, task in tasks.items()))

    @contextmanager
    def report_errors(self, name: str, **fields: object) -> Iterator[None]:
        """Report and suppress an error in one unit of work, so that the task can continue with the next."""
        try:
            yield
        except Exception as error:
            self.report(name, error, **fields)

    def report(self, name: str, error: BaseException, **fields: object) -> None:
        """Handle an error of the task ``name``. ``fields`` identify the unit of work in the log."""
        fields = {"task": name, **fields, "error": str(error)}
        if isinstance(error, StorageError) and self._on_storage_error is not None:
            self._on_storage_error(error)
        elif _can_postpone(error):
            self._metrics.background_task_errors[name, "postponed"] += 1
            log.info("background task postponed", extra={"fields": fields})
        else:
            self._metrics.background_task_errors[name, "failed"] += 1
            log.error("background task failed", exc_info=error, extra={"fields": fields})


def _can_postpone(error: BaseException) -> bool:
    """Return whether a task only has to wait. An owner's exhausted quota is not a fault of the server."""
    if isinstance(error, OverQuota):
        return True
    return isinstance(error, ClusterError) and (error.retryable or error.maybe_applied)
