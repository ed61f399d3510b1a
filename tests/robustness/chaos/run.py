"""One chaos run: start a cluster and a workload, inject faults of one kind, and check the result."""

import asyncio
import dataclasses
import json
import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path

from tests.robustness.chaos.cluster import Cluster
from tests.robustness.chaos.context import RECOVERY_APPENDS, FaultContext
from tests.robustness.chaos.kinds import FaultKind, Injector
from tests.robustness.chaos.monitor import Injection, Monitor
from tests.robustness.chaos.supervisor import Supervisor
from tests.robustness.chaos.workload import Workload
from tests.support.history.checker import check
from tests.support.history.records import Op, dump

VIOLATION_COLUMNS = {
    "is stored twice": "duplicated",
    "but is stored before it": "reordered",
    "but the previous delivery ended at": "reordered",
}
"""Fragments of the checker's messages and their table columns. Any other violation is counted as lost."""
COLUMNS = (
    "kind", "nodes", "faults", "operations", "reads", "forks", "acknowledged", "unknown", "rejected", "lost",
    "duplicated", "reordered", "other", "rate", "in flight", "pause, ms: median", "maximum",
)  # fmt: skip


@dataclasses.dataclass
class RunResult:
    """The result of one run."""

    kind: str
    nodes: int
    ops: list[Op]
    injections: list[Injection]
    history_violations: list[str]
    """Violations that the history checker found."""
    other_violations: list[str]
    """Violations that the clients and the harness found."""
    timing_violations: list[str] = dataclasses.field(default_factory=list)
    """Missed timing bounds. On a shared machine, other processes can cause these."""

    def row(self) -> list[str]:
        """Return the values for ``COLUMNS``."""
        appends = [op for op in self.ops if op.writes]
        outcomes = {key: sum(op.outcome == key for op in appends) for key in ("acked", "unknown", "rejected")}
        counts = {"lost": 0, "duplicated": 0, "reordered": 0}
        for message in self.history_violations:
            counts[next((column for fragment, column in VIOLATION_COLUMNS.items() if fragment in message), "lost")] += 1
        outages = [fault.outage_ms for fault in self.injections]
        return [
            *(self.kind, str(self.nodes), str(len(self.injections)), str(len(self.ops))),
            str(sum(op.kind in {"read", "live"} and op.outcome == "acked" for op in self.ops)),
            str(len({op.path for op in self.ops if op.source and op.outcome == "acked"})),
            *(str(outcomes[key]) for key in ("acked", "unknown", "rejected")),
            *(str(counts[key]) for key in ("lost", "duplicated", "reordered")),
            str(len(self.other_violations) + len(self.timing_violations)),
            f"{statistics.median([fault.rate_before for fault in self.injections] or [0]):.0f}/s",
            f"{statistics.median([fault.in_flight for fault in self.injections] or [0]):.0f}",
            f"{statistics.median(outages or [0]):.0f}",
            f"{max(outages, default=0):.0f}",
        ]

    def __str__(self) -> str:
        return f"| {' | '.join(self.row())} |"


HEADER = f"| {' | '.join(COLUMNS)} |\n|{'---|' * len(COLUMNS)}"


async def run(
    name: str,
    kind: FaultKind,
    nodes: int,
    folder: Path,
    seed: str,
    *,
    shards: int = 1,
    seconds: float = 0.0,
    times: int = 0,
    quick: bool = False,
    log: Callable[[str], None] = print,
) -> RunResult:
    """Inject faults of one kind for ``seconds`` seconds, or ``times`` times, and write the history to ``folder``.

    Each of the ``shards`` shards has ``nodes`` members. With ``quick``, the run waits for fewer appends between faults
    and does not wait for a minimum rate.
    """
    rng = random.Random(f"{seed}/{name}/{nodes}")
    monitor = Monitor(shards)
    env = kind.environment(folder, nodes, shards) if shards > 1 else kind.environment(folder, nodes)
    cluster = Cluster(env.nodes, monitor.now)
    ctx = FaultContext(cluster, monitor, rng, env)
    if quick:
        ctx.recovery_appends = RECOVERY_APPENDS // 4
        ctx.rate_attempts = 1
    stopped = asyncio.Event()
    other_violations: list[str] = []
    workload: Workload | None = None
    supervisor_task: asyncio.Task[None] | None = None
    try:
        env.set_up()
        await cluster.start()
        ctx.workload = workload = Workload([*env.nodes, *env.spares], monitor, seed, kind.producers)
        watch_task = asyncio.create_task(cluster.watch(stopped))
        if kind.supervised:
            ctx.supervisor = Supervisor(cluster)
            supervisor_task = asyncio.create_task(ctx.supervisor.run(stopped))
        await workload.start(kind.headers, kind.bulk_bytes)
        await monitor.wait_for_acks(ctx.recovery_appends)
        monitor.reset_rate()
        await monitor.wait_for_acks(ctx.recovery_appends)
        await _inject_faults(kind, ctx, workload, seconds, times, log)
        await workload.finish()
        stopped.set()
        await watch_task
        if supervisor_task is not None:
            await supervisor_task
        other_violations += workload.violations
        await _stop_cluster(cluster, other_violations)
    except (AssertionError, TimeoutError) as error:
        other_violations.append(f"{type(error).__name__}: {error}")
        other_violations += workload.client_violations() if workload is not None else []
    finally:
        stopped.set()
        if workload is not None:
            await workload.cancel()
        if supervisor_task is not None:
            supervisor_task.cancel()
        cluster.kill_all()
        env.tear_down()
        (folder / "history.jsonl").write_bytes(dump(monitor.recorder.ops))
        faults = [dataclasses.asdict(fault) for fault in monitor.injections]
        (folder / "faults.jsonl").write_text("".join(f"{json.dumps(fault)}\n" for fault in faults))
    history_violations = await asyncio.to_thread(check, monitor.recorder.ops)
    other_violations += [
        *ctx.violations,
        *(ctx.supervisor.violations if ctx.supervisor is not None else ()),
        *_check_leader_changes(kind, monitor.injections),
        *_check_disconnects(monitor),
    ]
    return RunResult(
        name,
        nodes * shards,
        monitor.recorder.ops,
        monitor.injections,
        history_violations,
        other_violations,
        _check_timing(kind, monitor.injections),
    )


async def _inject_faults(
    kind: FaultKind, ctx: FaultContext, workload: Workload, seconds: float, times: int, log: Callable[[str], None]
) -> None:
    queue: list[Injector] = []
    deadline = time.monotonic() + seconds
    count = 0
    while (count < times) if times else (time.monotonic() < deadline):
        if not queue:  # Draw without replacement, so that each fault occurs exactly in proportion to its weight.
            queue = [injector for injector, weight in kind.injectors.items() for _ in range(weight)]
            ctx.rng.shuffle(queue)
        await queue.pop()(ctx)
        count += 1
        workload.check_running()
        last = ctx.monitor.injections[-1]
        log(
            f"{count}: {last.kind} ({', '.join(last.targets)}){' ' + last.note if last.note else ''}: "
            f"{last.rate_before:.0f}/s before, {last.rate_during:.0f}/s during, {last.in_flight} in flight; "
            f"next append after {last.first_ack_ms or 0:.0f} ms, longest pause {last.outage_ms:.0f} ms, "
            f"slowest append {last.max_latency_ms:.0f} ms, {last.leader_changes} leader changes"
        )


def _check_timing(kind: FaultKind, injections: list[Injection]) -> list[str]:
    violations = []
    for number, fault in enumerate(injections, 1):
        if fault.first_ack_ms is None or fault.outage_ms > kind.max_outage_s * 1000:
            violations.append(
                f"{_describe_fault(number, fault)}: no append was acknowledged for {fault.outage_ms:.0f} ms"
            )
        if kind.transparent and fault.max_latency_ms > 2 * kind.max_outage_s * 1000:
            violations.append(f"{_describe_fault(number, fault)}: an append took {fault.max_latency_ms:.0f} ms")
    return violations


def _check_leader_changes(kind: FaultKind, injections: list[Injection]) -> list[str]:
    return [
        f"{_describe_fault(number, fault)}: {fault.leader_changes} leader changes"
        for number, fault in enumerate(injections, 1)
        if kind.max_leader_changes is not None and fault.leader_changes > kind.max_leader_changes
    ]


def _describe_fault(number: int, injection: Injection) -> str:
    return f"fault {number}, {injection.kind} ({', '.join(injection.targets)})"


def _check_disconnects(monitor: Monitor) -> list[str]:
    """Report live reads that broke on nodes that no fault targeted. Live reads must survive leader changes."""
    violations = []
    for time_s, node, reason in monitor.disconnects:
        earlier_faults = [fault for fault in monitor.injections if fault.at <= time_s]
        if not earlier_faults or node not in earlier_faults[-1].targets:
            violations.append(f"live read on unaffected node {node} was disconnected at {time_s:.1f} s: {reason}")
    return violations


async def _stop_cluster(cluster: Cluster, other_violations: list[str]) -> None:
    for code, node in zip(
        await asyncio.gather(*(asyncio.to_thread(node.stop) for node in cluster.nodes)), cluster.nodes, strict=True
    ):
        if code:
            other_violations.append(f"{node.name} exited with code {code}")
