"""Inject faults into a cluster under load and check the recorded history.

Example: ``python -m tests.robustness.chaos --kind kill,pause --minutes 5``. If a guarantee is violated, the exit code
is 1, and the history and data directories are kept.
"""

import argparse
import asyncio
import secrets
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.robustness.chaos.kinds import ALL_KINDS, KINDS, SHARDED_KINDS
from tests.robustness.chaos.run import HEADER, RunResult, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.chaos", description=__doc__)
    parser.add_argument("--kind", default="kill,pause,term", help=f"comma-separated list of {', '.join(KINDS)}; or all")
    parser.add_argument("--minutes", type=float, default=5.0, help="total duration, divided among the kinds")
    parser.add_argument("--times", type=int, default=0, help="number of faults per kind; overrides --minutes")
    parser.add_argument("--nodes", type=int, default=3, choices=[3, 5], help="number of members per shard")
    parser.add_argument("--shards", type=int, default=1, help=f"more than 1 supports {', '.join(SHARDED_KINDS)}")
    parser.add_argument("--quick", action="store_true", help="wait for fewer appends between faults")
    parser.add_argument("--seed", default=secrets.token_hex(4), help="replay a run's random choices (not its timing)")
    parser.add_argument("--folder", type=Path, help="directory for histories and data; kept after the run")
    options = parser.parse_args()
    kinds, all_kinds = (SHARDED_KINDS, tuple(SHARDED_KINDS)) if options.shards > 1 else (KINDS, ALL_KINDS)
    selected = list(all_kinds) if options.kind == "all" else options.kind.split(",")
    if unknown := [name for name in selected if name not in kinds]:
        parser.error(f"unknown kind {', '.join(unknown)}; choose from: {', '.join(kinds)}")
    folder = options.folder or Path(tempfile.mkdtemp(prefix="chaos-"))
    size = f"--nodes {options.nodes} --shards {options.shards}"
    print(f"--kind {','.join(selected)} {size} --seed {options.seed} --folder {folder}", flush=True)
    # Turn SIGTERM into SystemExit, so that cleanup still removes the processes and network namespaces.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    results: list[RunResult] = []
    skip_reasons = {name: kinds[name].environment.unavailable_reason() for name in selected}
    for name in (name for name in selected if not skip_reasons[name]):
        print(f"\n{name}", flush=True)
        seconds = options.minutes * 60 / len(selected)
        results.append(
            asyncio.run(
                run(
                    name,
                    kinds[name],
                    options.nodes,
                    folder / name,
                    options.seed,
                    shards=options.shards,
                    quick=options.quick,
                    seconds=seconds,
                    times=options.times,
                    log=lambda line: print(line, flush=True),
                )
            )
        )
    print(f"\n{HEADER}")
    for result in results:
        print(result)
    for name, reason in skip_reasons.items():
        if reason:
            print(f"| {name} | did not run: {reason} |")
    violations = [
        f"{result.kind}: {violation}"
        for result in results
        for violation in (*result.history_violations, *result.other_violations, *result.timing_violations)
    ]
    for violation in violations[:100]:
        print(f"- {violation}")
    if not violations and options.folder is None:
        shutil.rmtree(folder)
    print("PASSED" if not violations else f"FAILED: see {folder}")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
