"""The check that a server holds nothing for clients that are gone. ``conftest.py`` runs it after each async test."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.grpc_api.disconnect import DisconnectGuard
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support.event_loops import VirtualTimeLoop

OUTLASTING_LIMITS = frozenset(
    {
        Limit.REQUEST_RATE,
        Limit.APPEND_RATE,
        Limit.AWARENESS_BYTES,
        Limit.SUBSCRIPTIONS,
        Limit.SUBSCRIPTIONS_PER_OWNER,
        Limit.LINKED_STREAMS,
        Limit.LINKED_PATH_BYTES,
        Limit.REVOKED_SUBJECTS,
    }
)
"""The limits on state that is meant to outlast the requests that have caused it."""
VIRTUAL_TIMEOUT_S = 60.0
"""The timeout in virtual time, which exceeds that of a write."""
REAL_TIMEOUT_S = 10.0

_is_in_request: ContextVar[bool] = ContextVar("is_in_request", default=False)


class LeakChecker:
    """The observer of the servers that one test creates in its own process."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._registries: list[LimitRegistry] = []
        self._open_requests: list[asyncio.Task[Any]] = []
        self._tasks_of_requests: set[asyncio.Task[Any]] = set()
        initialize = Metrics.__init__

        def initialize_and_record(metrics: Metrics, *args: Any) -> None:
            initialize(metrics, *args)
            self._registries.append(metrics.limit_registry)

        patch.setattr(Metrics, "__init__", initialize_and_record)
        patch.setattr(HttpApp, "__call__", self._track_requests(HttpApp.__call__))
        patch.setattr(DisconnectGuard, "serve", self._track_requests(DisconnectGuard.serve))

    def wrap(self, test: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        """Return a test that runs ``test`` and then the check."""

        @functools.wraps(test)
        async def run_and_check(*args: object, **kwargs: object) -> None:
            self._registries.clear()  # Hypothesis runs the test several times.
            self._tasks_of_requests.clear()
            asyncio.get_running_loop().set_task_factory(self._create_task)
            await test(*args, **kwargs)
            await self._check()

        return run_and_check

    async def _check(self) -> None:
        """Disconnect the remaining clients, and wait until every limit is unused and their tasks have ended."""
        release_page()  # The test's own task may have read a page.
        for task in self._open_requests:
            task.cancel()
        loop = asyncio.get_running_loop()
        timeout_s = VIRTUAL_TIMEOUT_S if isinstance(loop, VirtualTimeLoop) else REAL_TIMEOUT_S
        deadline_s = loop.time() + timeout_s
        while leaks := self._find_leaks():
            assert loop.time() < deadline_s, f"all clients are gone, but the server still holds: {', '.join(leaks)}"
            await asyncio.sleep(timeout_s / 500)

    def _find_leaks(self) -> list[str]:
        limits = [
            f"{usage.used:g} of {limit.label}"
            for registry in self._registries
            for limit, usage in registry.measure().items()
            if usage.used and limit not in OUTLASTING_LIMITS
        ]
        # A coroutine of an extension module, such as gRPC's, may have None as its name.
        names = {getattr(task.get_coro(), "__qualname__", None) or "?" for task in self._tasks_of_requests}
        return limits + [f"the task {name}" for name in sorted(names)]

    def _track_requests(self, serve: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(serve)
        async def serve_and_track(*args: Any) -> Any:
            task = asyncio.current_task()
            assert task is not None
            self._open_requests.append(task)
            was_in_request = _is_in_request.get()
            _is_in_request.set(True)
            try:
                return await serve(*args)
            finally:
                _is_in_request.set(was_in_request)
                self._open_requests.remove(task)

        return serve_and_track

    def _create_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        if _is_in_request.get():
            self._tasks_of_requests.add(task)
            task.add_done_callback(self._tasks_of_requests.discard)
        return task
