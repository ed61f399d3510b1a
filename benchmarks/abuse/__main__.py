"""Measure a node's memory, client latency and rejections before, during and after each attack.

Each attack targets a newly started node with the same data, so that memory which malloc retains from one attack cannot
hide the cost of the next. Latency ratios compare values from the same run. All traffic uses loopback. An attack ends
early if the node's memory grows by more than --ceiling.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.abuse import scenarios as s
from benchmarks.abuse.monitor import MemorySampler, scrape_rejections
from benchmarks.loadgen import pipelined
from tests.support.raw_http import Connection, RequestError
from tests.support.server_process import LOOPBACK, ROOT, Server, running

TEXT, BINARY = "text/plain", "application/octet-stream"
RECOVERY_FACTOR = 1.5
"""The node has recovered when its append p99 is at most this multiple of the baseline p99."""


class HelperProcess:
    """A helper process that reads lines on standard input and responds with lines of JSON."""

    def __init__(self, module: str, *args: str) -> None:
        command = [sys.executable, "-m", f"benchmarks.abuse.{module}", *args]
        self.process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def receive(self) -> Any:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"{self.process.args!r} exited with status {self.process.wait(20)}")
        return json.loads(line)

    def request_report(self) -> Any:
        self.send("report")
        return self.receive()

    def finish(self) -> Any:
        """Close the process's input, wait for it to exit, and return its final report."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        text = self.process.stdout.read()
        self.process.stdout.close()
        self.process.wait(30)
        return json.loads(text) if text else {}

    def kill(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(10)


class HotStreamWriter(threading.Thread):
    """A thread that appends to the hot stream at a constant rate before, during and after the attack."""

    def __init__(self, port: int, size: int, rate: float) -> None:
        super().__init__(daemon=True)
        self.port, self.body, self.rate = port, b"w" * size, rate
        self.stop_event = threading.Event()

    def run(self) -> None:
        asyncio.run(self._write())

    async def _write(self) -> None:
        with contextlib.closing(Connection(LOOPBACK, self.port)) as connection:
            while not await asyncio.to_thread(self.stop_event.wait, 1 / self.rate):
                with contextlib.suppress(RequestError):
                    await connection.request("POST", f"/v1/stream/{s.HOT}", {"content-type": TEXT}, self.body)

    def stop(self) -> None:
        self.stop_event.set()
        self.join()


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.abuse", description=__doc__)
    parser.add_argument(
        "--readers", type=int, default=500, help="number of hostile readers; there are twice as many half-open requests"
    )
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of each attack (default 15)")
    parser.add_argument("--quiet", type=float, default=6.0, help="seconds of baseline before each attack (default 6)")
    parser.add_argument(
        "--ceiling", type=float, default=2000.0, help="memory growth in MB that aborts an attack (default 2000)"
    )
    parser.add_argument("--only", nargs="+", help="run only these attacks")
    parser.add_argument("--out", type=Path, help="write all results to this JSON file")
    return parser.parse_args()


async def create_streams(port: int, *paths: str) -> None:
    """Create empty streams."""
    with contextlib.closing(Connection(LOOPBACK, port)) as connection:
        for path in paths:
            headers = {"content-type": BINARY if path == s.LARGE else TEXT}
            assert (await connection.request("PUT", f"/v1/stream/{path}", headers)).status == 201


async def fill_streams(port: int) -> str:
    """Create and fill the streams. Return the generation prefix of their offsets."""
    await create_streams(port, s.PAGES, s.SMALL, s.LARGE, s.HOT, s.CONTROL)
    for path, content_type, appends, size in (
        (s.PAGES, TEXT, s.PAGE_APPENDS, s.PAGE_BYTES),
        (s.SMALL, TEXT, s.SMALL_APPENDS, s.SMALL_BYTES),
        (s.LARGE, BINARY, s.LARGE_APPENDS, s.LARGE_BYTES),
    ):
        request = pipelined.encode_request("POST", f"/v1/stream/{path}", content_type, b"." * size)
        depth = 1 if path == s.LARGE else pipelined.PIPELINE_DEPTH
        await pipelined.send(port, [request] * appends, 1, pipelined.Progress(), depth)
    with contextlib.closing(Connection(LOOPBACK, port)) as connection:
        return (await connection.request("HEAD", f"/v1/stream/{s.LARGE}")).offset.partition("_")[0]


async def warm_caches(port: int) -> None:
    """Read all data once, so that the storage caches do not grow during the attack."""
    with contextlib.closing(Connection(LOOPBACK, port)) as connection:
        for path in (s.PAGES, s.SMALL, s.LARGE):
            offset, done = s.START, False
            while not done:
                response = await connection.request("GET", f"/v1/stream/{path}?offset={offset}&paged=true")
                assert response.status == 200, response.status
                offset, done = response.offset, response.up_to_date


@dataclasses.dataclass
class AttackResult:
    name: str
    baseline: dict[str, Any]
    attack: dict[str, Any]
    after: dict[str, Any]
    start_mb: float
    growth_mb: float
    end_mb: float
    after_mb: float
    kernel_mb: float
    aborted: bool
    rejections: dict[str, float]
    attackers: dict[str, dict[str, int]]
    recovery_s: float


def run_attack(server: Server, name: str, groups: list[s.Group], options: argparse.Namespace) -> AttackResult:
    port = server.ports["http"]
    assert server.process is not None
    children: list[HelperProcess] = []
    writer = HotStreamWriter(port, *s.HOT_STREAM_LOAD.get(name, (100, 1)))
    memory = MemorySampler(server.process.pid, 1e9)
    try:
        writer.start()
        memory.start()
        control = HelperProcess("control_client", str(port), s.CONTROL, s.HOT)
        children.append(control)
        time.sleep(1.5)
        control.request_report()
        time.sleep(options.quiet)
        baseline = control.request_report()
        memory.reset_peaks()
        start_mb = memory.current_mb
        kernel = memory.kernel_mb
        memory.ceiling_mb = start_mb + options.ceiling
        rejections_before = scrape_rejections(server)
        attackers = HelperProcess("attackers", str(port))
        children.append(attackers)
        attackers.send(json.dumps({"groups": groups, "ramp_s": 2.0}))
        aborted = memory.ceiling_exceeded.wait(options.seconds)
        end_mb = memory.current_mb
        attacker_counts = attackers.finish()
        attack_end_s = time.monotonic()
        attack = control.request_report()
        rejections = {key: count - rejections_before.get(key, 0) for key, count in scrape_rejections(server).items()}
        peak, kernel_peak = memory.peak_mb, memory.kernel_peak_mb
        after, recovery = wait_for_recovery(control, baseline, attack_end_s)
        memory.sample()
        result = AttackResult(
            name,
            baseline,
            attack,
            after,
            start_mb,
            peak - start_mb,
            end_mb - start_mb,
            memory.current_mb - start_mb,
            kernel_peak - kernel,
            aborted,
            rejections,
            attacker_counts,
            recovery,
        )
        control.finish()
        return result
    finally:
        writer.stop()
        memory.stop()
        for child in children:
            child.kill()


def wait_for_recovery(
    control: HelperProcess, baseline: dict[str, Any], attack_end_s: float
) -> tuple[dict[str, Any], float]:
    """Poll twice a second until append latency recovers. Return the last report and the elapsed seconds."""
    while True:
        time.sleep(0.5)
        after = control.request_report()
        elapsed_s = time.monotonic() - attack_end_s
        has_recovered = "append" in after and after["append"]["p99"] <= RECOVERY_FACTOR * baseline["append"]["p99"]
        if has_recovered or elapsed_s > 15:
            return after, elapsed_s


def print_results(results: list[AttackResult]) -> None:
    headings = [
        "attack",
        "growth MB",
        "end",
        "after",
        "kernel",
        "append p50",
        "p99",
        "read p50",
        "p99",
        "delivery p50",
        "p99",
        "max ms",
        "recovery s",
    ]
    print("\n" + " ".join(f"{heading:>11}" for heading in headings))
    for result in results:
        cells = [
            result.name,
            f"{result.growth_mb:.0f}{'+' if result.aborted else ''}",
            f"{result.end_mb:.0f}",
            f"{result.after_mb:.0f}",
            f"{result.kernel_mb:.0f}",
        ]
        for kind in ("append", "read", "delivery"):
            for percentile in ("p50", "p99"):
                has_samples = kind in result.attack and kind in result.baseline
                cells.append(
                    f"{result.attack[kind][percentile] / result.baseline[kind][percentile]:.2f}x"
                    if has_samples
                    else "-"
                )
        worst = [result.attack[kind]["max"] for kind in ("append", "read", "delivery") if kind in result.attack]
        cells.append(f"{max(worst, default=0):.0f}")
        cells.append(f"{result.recovery_s:.1f}")
        print(" ".join(f"{cell:>11}" for cell in cells))
    print()
    for result in results:
        baseline_ms = {
            kind: f"{result.baseline[kind]['p50']:.2f}/{result.baseline[kind]['p99']:.2f}"
            for kind in ("append", "read", "delivery")
        }
        rejections = {key: int(count) for key, count in result.rejections.items() if count}
        failed = result.attack["failed"]
        print(
            f"{result.name}: baseline p50/p99 ms {baseline_ms}; rejected {rejections}; "
            f"failed {failed}; attackers {result.attackers}"
        )


@contextlib.contextmanager
def prepared_data_dir() -> Iterator[tuple[Path, str]]:
    cache = ROOT / ".cache" / "bench"
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="attack-", dir=cache) as directory:
        with running(Server(Path(directory))) as server:
            generation = asyncio.run(fill_streams(server.ports["http"]))
        yield Path(directory), generation


def main() -> int:
    options = parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    results: list[AttackResult] = []
    with prepared_data_dir() as (directory, generation):
        for name, groups in s.all_scenarios(options.readers, generation).items():
            if options.only and name not in options.only:
                continue
            with running(Server(directory)) as server:
                asyncio.run(warm_caches(server.ports["http"]))
                results.append(run_attack(server, name, groups, options))
            print(name, f"{results[-1].growth_mb:.0f} MB", file=sys.stderr, flush=True)
    if options.out:
        options.out.write_text(json.dumps([dataclasses.asdict(result) for result in results], indent=1))
    print_results(results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
