"""Every kind of gRPC client continues with exact data after a fault behind a proxy.

A row of the table is a route and a scenario. The routes of one scenario run concurrently and share its servers.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import pytest

from tests.e2e.grpc_proxies.deployment import Deployment, running_deployment
from tests.e2e.grpc_proxies.proxies import Edits, HaProxy, Nginx, Proxy, Traefik
from tests.e2e.grpc_proxies.workload import Workload, cancel, running_workload

pytestmark = pytest.mark.integration
nightly = pytest.mark.nightly(part="grpc-proxies")

RECOVERY_TIMEOUT_S = 60
IDLE_S = 70
"""Longer than the default timeout of every proxy."""

ROUTES: dict[str, tuple[type[Proxy], Edits]] = {
    "nginx-default": (Nginx, Nginx.DEFAULT_TIMEOUTS),
    "nginx-unlimited": (Nginx, {}),
    "haproxy-default": (HaProxy, HaProxy.DEFAULT_TIMEOUTS),
    "haproxy-unlimited": (HaProxy, {}),
    "traefik-default": (Traefik, Traefik.DEFAULT_TIMEOUTS),
    "traefik-unlimited": (Traefik, {}),
}
"""The proxies by their read timeouts. The documented configurations have unlimited ones."""


@pytest.mark.parametrize(
    ("routes", "backend", "inject_fault"),
    [
        pytest.param(["nginx-default"], "gateway", Deployment.crash_backend, id="gateway-crash-behind-nginx"),
        pytest.param(list(ROUTES), "gateway", Deployment.crash_backend, id="gateway-crash", marks=nightly),
        pytest.param(list(ROUTES), "node", Deployment.crash_backend, id="node-crash", marks=nightly),
        pytest.param(list(ROUTES), "gateway", Deployment.restart_backend, id="gateway-restart", marks=nightly),
        pytest.param(list(ROUTES), "node", Deployment.restart_backend, id="node-restart", marks=nightly),
        pytest.param(list(ROUTES), "gateway", Deployment.freeze_backend, id="gateway-freeze", marks=nightly),
        pytest.param(list(ROUTES), "node", Deployment.restart_proxies, id="proxy-restart", marks=nightly),
    ],
)
async def test_clients_continue_after_fault(
    tmp_path: Path, routes: Sequence[str], backend: str, inject_fault: Callable[[Deployment], None]
) -> None:
    async with (
        running_deployment(tmp_path, has_gateway=backend == "gateway") as deployment,
        running_workloads(deployment, routes) as workloads,
    ):
        deadline_s = compute_deadline_s()
        async with contextlib.AsyncExitStack() as writers:
            for workload in workloads:
                writers.push_async_callback(cancel, asyncio.create_task(workload.write_continuously()))
            await asyncio.to_thread(inject_fault, deployment)
        await check_all(workloads, deadline_s)


@nightly
async def test_clients_continue_after_idling_beyond_default_timeouts(tmp_path: Path) -> None:
    async with (
        running_deployment(tmp_path, has_gateway=True) as deployment,
        running_workloads(deployment, list(ROUTES)) as workloads,
    ):
        await asyncio.sleep(IDLE_S)
        await check_all(workloads, compute_deadline_s())
        assert [workload.name for workload in workloads if workload.has_lost_lease] == []


@contextlib.asynccontextmanager
async def running_workloads(deployment: Deployment, routes: Sequence[str]) -> AsyncIterator[list[Workload]]:
    """Start a proxy and a workload for each route, and wait until every client has its calls open."""
    async with contextlib.AsyncExitStack() as stack:
        workloads = []
        for route in routes:
            target = await deployment.add_proxy(route, *ROUTES[route])
            workloads.append(await stack.enter_async_context(running_workload(route, target, deployment.node_target)))
        await check_all(workloads, compute_deadline_s())
        yield workloads


def compute_deadline_s() -> float:
    return asyncio.get_running_loop().time() + RECOVERY_TIMEOUT_S


async def check_all(workloads: Sequence[Workload], deadline_s: float) -> None:
    results = await asyncio.gather(*(workload.check(deadline_s) for workload in workloads))
    problems = [problem for result in results for problem in result]
    assert not problems, "\n".join(problems)
