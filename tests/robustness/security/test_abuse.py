"""Every route and RPC under every misbehavior, on the leader of three nodes and through a gateway.

The requests come from the access table, and ``test_endpoint_coverage`` fails if an endpoint is missing from it.
A *case* applies one behavior to one row. To run only some rows, set ``ABUSE_ROWS`` to a regular expression.
After the cases, several principals attack each server together.
"""

import asyncio
import contextlib
import itertools
import os
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from durable_streams_client.admin import Admin
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.named_limits import Limit, LimitGroup
from tests.cluster.server.access_harness import OK, Tenant
from tests.cluster.server.test_access_table import STREAM, SUBSCRIPTION, Row, document, json_stream, proxied
from tests.robustness.security.abuse.behaviors import BEHAVIORS, LARGE_BYTES, Attacker, Behavior
from tests.robustness.security.abuse.collusion import fill_limits, stall_transfers
from tests.robustness.security.abuse.endpoints import JSON, CapturingTenant, Request, all_rows
from tests.robustness.security.abuse.probe import Sample
from tests.robustness.security.abuse.testbed import (
    SETTLE_INTERVAL_S,
    ProbedServer,
    SecondTenant,
    running_servers,
    upstream_server,
)
from tests.robustness.security.pathological import HttpRequest
from tests.support.server_process import LOOPBACK, free_ports

NOISE_BYTES = 1280 * KIB
"""A wave that adds more memory than this is followed by another, until a limit stops the growth or the case fails."""
TRANSIENT_S = 0.15
"""Growth that lasts less than this needs no further wave. gRPC takes 0.1 s to reject a slow request."""
MAX_HELD_BYTES = 40 * MIB
"""The memory that one case may add while its clients are connected. It covers the shares that one endpoint can fill."""
MAX_RETAINED_BYTES = 24 * MIB
"""The memory that one case may leave behind. It covers the caches that one endpoint can fill."""
MAX_CPU_S_PER_WAVE = 2.0
MAX_LATENCY_S = 2.0
MAX_IDLE_CPU_FRACTION = 0.1
RELEASE_TIMEOUT_S = 40.0
"""Time in which a server must release a limit or end a task after the clients are gone."""
LASTING_LIMITS = {
    Limit.REQUEST_RATE.label,
    Limit.APPEND_RATE.label,
    Limit.AWARENESS_BYTES.label,
    Limit.REVOKED_SUBJECTS.label,
}
"""The limits whose use outlasts the requests by design."""
SLOWLY_RELEASED_LIMITS = {
    Limit.UNFINISHED_GRPC_BYTES.label,
    Limit.LINK_LIVE_READS.label,
    *(limit.label for limit in Limit if limit.group is LimitGroup.SUBSCRIPTIONS),
}
"""Checked only at the end. Connections have framing, a gateway caches live reads, and the second tenant subscribes."""
CONNECTION_ALLOWANCES = {Limit.HTTP_CONNECTIONS.label: 2, Limit.GRPC_CONNECTIONS.label: 1}
"""The idle connections of the second tenant, and of the client that prepares the cases."""


class AbuseRun:
    """The cases, and the failures that they have caused."""

    def __init__(self, servers: Sequence[ProbedServer]) -> None:
        self._servers = servers
        self._tenant_ids = itertools.count()
        self._idle: dict[ProbedServer, Sample] = {}
        self._tolerated_use: dict[ProbedServer, Counter[str]] = {}
        self._peak_mb = dict.fromkeys(servers, 0.0)
        self.failures: list[str] = []
        self.measurements: dict[str, list[tuple[float, str]]] = {}

    async def record_idle_state(self) -> None:
        """Record the tasks of each server, and the limits that the gateway's links use."""
        await asyncio.sleep(1)
        for server in self._servers:
            self._idle[server] = await server.settle()
            self._tolerated_use[server] = Counter(self._idle[server].limits_used) + Counter(CONNECTION_ALLOWANCES)

    async def attack(self, server: ProbedServer, leader: ProbedServer, rows: Mapping[str, Row]) -> None:
        """Run every case on ``server``, while a second tenant uses it."""
        second_tenant = SecondTenant(server)
        stop = asyncio.Event()
        await second_tenant.set_up()
        monitor = asyncio.create_task(second_tenant.run(stop))
        try:
            for row_name, row in rows.items():
                for behavior_name, behavior in BEHAVIORS.items():
                    case = f"{server.name}: {row_name}: {behavior_name}"
                    started_s = time.monotonic()
                    await self._run_case(case, list(dict.fromkeys([server, leader])), row, behavior)
                    self._record("duration (s)", case, time.monotonic() - started_s)
                    self._check_second_tenant(case, second_tenant)
                    if row_name == "Admin.Purge":
                        # Wait for the compactions of the purge, whose buffers would count against the next case.
                        operator = Tenant(server.endpoint, "operator")
                        await Admin([leader.address("grpc")], RELEASE_TIMEOUT_S, operator.token).purge()
        finally:
            stop.set()
            await monitor
        self._check_second_tenant("after the last case", second_tenant)
        await self._run_collusion(server, second_tenant)
        await second_tenant.tear_down()

    async def _run_collusion(self, server: ProbedServer, second_tenant: SecondTenant) -> None:
        case = f"{server.name}: colluding principals"
        attacker = Attacker(server.ports["http"], server.ports["grpc"])
        try:
            await fill_limits(attacker, server)
            await second_tenant.run_once()
            await second_tenant.transfer_large()
            await stall_transfers(attacker, server)
            await second_tenant.transfer_large()
            await second_tenant.run_once()
        finally:
            await attacker.disconnect()
        self._check_second_tenant(case, second_tenant)
        await self._check_released(case, server)

    async def check_idle(self) -> None:
        """Check that each server has returned to its idle state. All clients must have disconnected."""
        for server in self._servers:
            idle = self._idle[server]
            tolerated = Counter(idle.limits_used)
            if tolerated[Limit.GRPC_CALLS.label]:  # The relay counts the framing of the gateway's links.
                tolerated[Limit.UNFINISHED_GRPC_BYTES.label] = MAX_HELD_BYTES
            if excess := await _wait_for_release(server, partial(_find_excess, tolerated, LASTING_LIMITS)):
                self.failures.append(f"afterwards, {server.name} has not released {excess}")
            if tasks := await _wait_for_release(server, partial(_find_added_tasks, idle)):
                self.failures.append(f"afterwards, {server.name} has tasks left: {tasks}")
        before = [await server.sample() for server in self._servers]
        await asyncio.sleep(2)
        for server, earlier in zip(self._servers, before, strict=True):
            now = await server.sample()
            self._record("idle CPU fraction", server.name, (now.cpu_s - earlier.cpu_s) / 2, MAX_IDLE_CPU_FRACTION)
            self._record("final heap growth (MiB)", server.name, (now.heap_bytes - self._idle[server].heap_bytes) / MIB)
            self._peak_mb[server] = max(self._peak_mb[server], server.read_peak_mb())

    def check_ceilings(self) -> None:
        """Check that no server has ever exceeded the ceiling that it prints."""
        for server, peak_mb in self._peak_mb.items():
            ceiling_mb = server.read_ceiling_mb()
            self._record("peak resident memory (MiB)", f"{server.name}, ceiling {ceiling_mb}", peak_mb, ceiling_mb)

    async def _run_case(self, case: str, servers: Sequence[ProbedServer], row: Row, behavior: Behavior) -> None:
        """Attack the first of ``servers``, and measure all of them."""
        target = servers[0]
        tenant = CapturingTenant(target.endpoint, f"t{next(self._tenant_ids)}")
        request = await _prepare(tenant, row, behavior, Tenant(target.endpoint, f"other-{tenant.name}"))
        attacker = Attacker(target.ports["http"], target.ports["grpc"])
        wave_count = 0
        before = latest = [await server.settle() for server in servers]

        async def measure() -> list[Sample]:
            nonlocal latest
            previous = latest
            latest = [await server.settle() for server in servers]
            if _growth_bytes(previous, latest) > NOISE_BYTES:
                await asyncio.sleep(TRANSIENT_S)
                latest = [await server.settle() for server in servers]
            return latest

        async def send_wave() -> list[Sample]:
            nonlocal wave_count
            wave_count += 1
            await behavior.send(attacker, request)
            return await measure()

        async def disconnect() -> list[Sample]:
            await attacker.disconnect()
            for server in servers:
                await self._check_released(case, server)
            return await measure()

        async def send_wave_and_disconnect() -> list[Sample]:
            await send_wave()
            return await disconnect()

        held_bytes = await _grow(before, await send_wave(), send_wave, MAX_HELD_BYTES)
        for server in servers:
            self._peak_mb[server] = max(self._peak_mb[server], server.read_peak_mb())
        after = await disconnect()
        cpu_s = max(now.cpu_s - then.cpu_s for then, now in zip(before, after, strict=True)) / wave_count
        retained_bytes = await _grow(before, after, send_wave_and_disconnect, MAX_RETAINED_BYTES)
        self._record("memory held (MiB)", case, held_bytes / MIB, MAX_HELD_BYTES / MIB)
        self._record("memory retained (MiB)", case, retained_bytes / MIB, MAX_RETAINED_BYTES / MIB)
        self._record("CPU time per wave (s)", case, cpu_s, MAX_CPU_S_PER_WAVE)
        if "subscription" in case.lower():  # Its dispatcher is a task that the tenant has asked for.
            await tenant.http(f"DELETE {SUBSCRIPTION}")

    async def _check_released(self, case: str, server: ProbedServer) -> None:
        tolerated = self._tolerated_use[server]
        find = partial(_find_excess, tolerated, LASTING_LIMITS | SLOWLY_RELEASED_LIMITS)
        if excess := await _wait_for_release(server, find):
            self.failures.append(f"{case}: {server.name} has not released {excess}")
            for name, value in excess.items():  # Do not blame the following cases.
                tolerated[name] += int(value)

    def _check_second_tenant(self, case: str, second_tenant: SecondTenant) -> None:
        for duration_s, operation, result in second_tenant.take_results():
            self._record("latency of the second tenant (s)", f"{case}: {operation}", duration_s, MAX_LATENCY_S)
            if result != OK:
                self.failures.append(f"{case}: the second tenant's {operation} failed: {result}")

    def _record(self, quantity: str, case: str, value: float, maximum: float = float("inf")) -> None:
        self.measurements.setdefault(quantity, []).append((value, case))
        if value > maximum:
            self.failures.append(f"{case}: {quantity} is {value:.2f}, above {maximum:g}")


async def _prepare(tenant: CapturingTenant, row: Row, behavior: Behavior, other: Tenant) -> Request:
    """Create what the row refers to, and return its request."""
    # SSE expands line feeds the most.
    small_payload = tenant.payload
    large_payload = b"\n" * (LARGE_BYTES - KIB)
    assert await tenant.http(f"PUT {STREAM}", content=large_payload if behavior.has_large_data else b"data") == OK
    if behavior.has_large_data and row.setup in (document, proxied):
        tenant.payload = large_payload
    assert row.setup is None or await row.setup(tenant) == OK
    if behavior.has_large_data and row.setup is json_stream:
        event = {"type": "t", "value": "x" * 900, "headers": {"operation": "insert"}}
        events = [{**event, "key": str(key)} for key in range(1000)]
        assert await tenant.http("POST /v1/stream/{t}/json", {"content-type": JSON}, json=events) == OK
    tenant.payload = b"x" * len(large_payload) if behavior.has_large_payload else small_payload
    tenant.credential_suffix = "x" if behavior.token == "forged" else ""
    request = await tenant.capture(row)
    tenant.credential_suffix = ""
    if behavior.token != "other":
        return request
    if isinstance(request, HttpRequest):
        return replace(request, headers={**request.headers, "authorization": other.bearer()})
    return replace(request, metadata={**request.metadata, "authorization": other.bearer()})


def _growth_bytes(before: Sequence[Sample], after: Sequence[Sample]) -> int:
    return max(now.heap_bytes - then.heap_bytes for then, now in zip(before, after, strict=True))


async def _grow(
    before: Sequence[Sample], first: Sequence[Sample], step: Callable[[], Awaitable[list[Sample]]], max_bytes: int
) -> int:
    """Repeat ``step`` while it adds at least half as much as the first, and return the growth. Stop above the limit."""
    previous_bytes = 0
    total_bytes = _growth_bytes(before, first)
    min_step_bytes = max(NOISE_BYTES, total_bytes // 2)
    while previous_bytes + min_step_bytes < total_bytes <= max_bytes:
        previous_bytes = total_bytes
        total_bytes = _growth_bytes(before, await step())
    return total_bytes


def _find_excess(tolerated: Counter[str], ignored: Collection[str], sample: Sample) -> Mapping[str, float]:
    return {name: used for name, used in sample.limits_used.items() if name not in ignored and used > tolerated[name]}


def _find_added_tasks(before: Sample, after: Sample) -> Mapping[str, float]:
    return Counter(after.tasks) - Counter(before.tasks)


async def _wait_for_release(server: ProbedServer, find: Callable[[Sample], Mapping[str, float]]) -> Mapping[str, float]:
    """Return what ``find`` finds in every sample for ``RELEASE_TIMEOUT_S``. Other work uses limits only briefly."""
    deadline_s = time.monotonic() + RELEASE_TIMEOUT_S
    found = find(await server.sample())
    while found and time.monotonic() < deadline_s:
        await asyncio.sleep(SETTLE_INTERVAL_S)
        found = {name: value for name, value in find(await server.sample()).items() if name in found}
    return found


def run_abuse(folder: Path, rows: Mapping[str, Row]) -> AbuseRun:
    """Run the cases of ``rows``, and add the failures of the whole run."""
    upstream_port = free_ports(1)[0]
    upstream_url = f"http://{LOOPBACK}:{upstream_port}"

    async def attack(run: AbuseRun) -> None:
        async with upstream_server(upstream_port), contextlib.AsyncExitStack() as stack:
            for server in servers:
                await stack.enter_async_context(server.probed())
            await run.record_idle_state()
            for server in (leader, gateway):
                async with server.connected(upstream_url):
                    await run.attack(server, leader, rows)
            await run.check_idle()

    with running_servers(folder, upstream_url) as (leader, gateway, followers):
        servers = [leader, gateway, *followers]
        term = leader.read_metric("raft_term")
        run = AbuseRun(servers)
        asyncio.run(attack(run))
        if any(node.read_metric("raft_term") != term for node in (leader, *followers)):
            run.failures.append("an election has occurred")
        run.check_ceilings()
    return run


@pytest.mark.nightly(part="security")
def test_no_endpoint_lets_a_tenant_take_the_service(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pattern = os.environ.get("ABUSE_ROWS", "")
    run = run_abuse(tmp_path, {name: row for name, row in all_rows().items() if re.search(pattern, name)})
    with capsys.disabled():
        for quantity, values in run.measurements.items():
            print(f"\n{quantity}, the highest of {len(values)}:")
            for value, case in sorted(values, reverse=True)[:8]:
                print(f"{value:8.2f}  {case}")
    assert not run.failures, "\n".join(run.failures)
