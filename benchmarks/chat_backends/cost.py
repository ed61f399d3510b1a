"""Compare the CPU time per token of a Node.js chat backend and one node with that of resumable-stream and Redis.

The two systems alternate, and each run starts a new backend process. The benchmark fails if the median ratio exceeds 2.
"""

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import NamedTuple

from benchmarks.systems.redis import running_redis
from tests.support import npm
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Process, cpu_s, running_server

HERE = Path(__file__).parent
MAX_RATIO = 2


class Cost(NamedTuple):
    """The CPU time and the latency of a token."""

    backend_us: float
    server_us: float
    p50_ms: float
    p99_ms: float

    @property
    def total_us(self) -> float:
        return self.backend_us + self.server_us


def measure(workspace: Path, url: str, server_pid: int, options: argparse.Namespace) -> Cost:
    """Run a backend against the node or the Redis server at ``url``."""
    command = [*npm.commands()[0], "cost.mjs", url, str(options.chats), str(options.rate), str(options.seconds)]
    backend = Process(command, npm.environment(), workspace, workspace / "backend.log", interactive=True)
    try:
        backend.wait_ready()
        backend_before_s = cpu_s(backend.pid)
        server_before_s = cpu_s(server_pid)
        backend.write_stdin("start\n")
        latencies = json.loads(backend.wait_line(r"\{", options.seconds + READY_TIMEOUT_S))
        token_count = options.chats * options.rate * options.seconds
        return Cost(
            backend_us=(cpu_s(backend.pid) - backend_before_s) * 1e6 / token_count,
            server_us=(cpu_s(server_pid) - server_before_s) * 1e6 / token_count,
            p50_ms=latencies["p50Ms"],
            p99_ms=latencies["p99Ms"],
        )
    finally:
        backend.kill()


def print_medians(title: str, costs: list[Cost]) -> None:
    cells = [f"{statistics.median(column):,.0f}" for column in zip(*costs, strict=True)]
    print(f"| {title} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5, help="runs of each system (default: 5)")
    parser.add_argument("--chats", type=int, default=30, help="concurrent chats, each of another user (default: 30)")
    parser.add_argument("--rate", type=int, default=50, help="tokens per second of each chat (default: 50)")
    parser.add_argument("--seconds", type=int, default=8, help="the duration of an answer (default: 8)")
    options = parser.parse_args()
    node_costs = []
    redis_costs = []
    ratios = []
    with (
        npm.workspace(HERE / "cost.mjs", project=HERE) as workspace,
        running_server() as node,
        running_redis(node.folder / "redis") as redis,
    ):
        assert node.process is not None
        for run in range(1, options.runs + 1):
            node_costs.append(measure(workspace, node.url, node.process.pid, options))
            redis_costs.append(measure(workspace, f"redis://{LOOPBACK}:{redis.port}", redis.pids[0], options))
            ratios.append(node_costs[-1].total_us / redis_costs[-1].total_us)
            print(f"Run {run}: ratio {ratios[-1]:.2f}", flush=True)

    print("\n| System | Backend, µs per token | Server, µs per token | p50, ms | p99, ms |")
    print("|---|--:|--:|--:|--:|")
    print_medians("`createChatHandler` and one node", node_costs)
    print_medians("`resumable-stream` and Redis", redis_costs)
    ratio = statistics.median(ratios)
    print(f"\nMedian ratio: {ratio:.2f}")
    if ratio > MAX_RATIO:
        sys.exit(f"a token costs {ratio:.2f} times as much as with resumable-stream; the limit is {MAX_RATIO}")


if __name__ == "__main__":
    main()
