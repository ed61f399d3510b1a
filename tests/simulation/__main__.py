"""Run the cluster simulation: replay one seed with a trace, or run many seeds and report their coverage."""

import argparse
import os
import subprocess
import sys
import time

from tests.simulation import runner
from tests.simulation.runner import FIRST_SHARDED_SEED, Result, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds to run (default %(default)s)")
    parser.add_argument("--from", dest="first", default="0", help="first seed, or 'commit' to derive it from HEAD")
    parser.add_argument("--shards", action="store_true", help=f"run sharded seeds: add {FIRST_SHARDED_SEED} to --from")
    parser.add_argument("--processes", type=int, help="number of worker processes (default: one per core)")
    parser.add_argument("--first-failure", action="store_true", help="stop at the first seed with a violation")
    args = parser.parse_args()
    if args.seed is not None:
        return replay(args.seed)
    first = seed_from_commit() if args.first == "commit" else int(args.first)
    first += FIRST_SHARDED_SEED if args.shards else 0
    print(f"seeds {first} to {first + args.seeds - 1}", flush=True)
    summary = runner.Summary(
        runner.REQUIRED_SHARDED_COVERAGE if first >= FIRST_SHARDED_SEED else runner.REQUIRED_COVERAGE
    )
    started_at = last_report_at = time.monotonic()
    processes = args.processes or min(args.seeds, os.cpu_count() or 1)
    for result in runner.run_seeds(range(first, first + args.seeds), processes):
        summary.add(result)
        if result.violations:
            print(format_failure(result), flush=True)
            if args.first_failure:
                break
        if time.monotonic() - last_report_at > 60:
            last_report_at = time.monotonic()
            print(
                f"{summary.seeds} seeds, {last_report_at - started_at:.0f} s, {len(summary.failures)} with violations",
                flush=True,
            )
    print(summary.table())
    print(f"{time.monotonic() - started_at:.0f} s")
    missing = summary.missing() if summary.seeds >= 100 else []
    return 1 if summary.failures or missing else 0


def seed_from_commit() -> int:
    """Derive the first seed from the commit hash, so that successive commits cover different seeds."""
    head = subprocess.run(["git", "rev-parse", "HEAD"], capture_output=True, text=True, check=True).stdout
    return int(head[:8], 16) % 10**8


def format_failure(result: Result) -> str:
    lines = "\n  ".join(result.violations[:5])
    replay_command = f"python -m tests.simulation --seed {result.seed}"
    return f"seed {result.seed}: {len(result.violations)} violations; {replay_command}\n  {lines}"


def replay(seed: int) -> int:
    runner.prepare()
    result = run(seed, traces=True)
    print("\n".join(result.trace))
    for label, count in sorted(result.coverage.items()):
        print(f"{count:6}  {label}")
    print(
        f"seed {seed}: {result.nodes} nodes, {result.acked} acknowledged writes, {result.faults} faults, "
        f"{result.simulated_s:.1f} simulated seconds, digest {result.digest:08x}"
    )
    print(format_failure(result) if result.violations else "no violations")
    return 1 if result.violations else 0


if __name__ == "__main__":
    sys.exit(main())
