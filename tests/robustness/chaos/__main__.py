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

from tests.robustness.chaos.kinds import ALL_KINDS, KINDS
from tests.robustness.chaos.run import HEADER, RunResult, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.chaos", description=__doc__)
    parser.add_argument("--kind", default="kill,pause,term", help=f"comma-separated list of {', '.join(KINDS)}; or all")
    parser.add_argument("--minutes", type=float, default=5.0, help="total duration, divided among the kinds")
    parser.add_argument("--times", type=int, default=0, help="number of faults per kind; overrides --minutes")
    parser.add_argument("--nodes", type=int, default=3, choices=[3, 5])
    parser.add_argument("--seed", default=secrets.token_hex(4), help="replay a run's random choices (not its timing)")
    parser.add_argument("--folder", type=Path, help="directory for histories and data; kept after the run")
    options = parser.parse_args()
    selected = list(ALL_KINDS) if options.kind == "all" else options.kind.split(",")
    if unknown := [name for name in selected if name not in KINDS]:
        parser.error(f"unknown kind {', '.join(unknown)}; choose from: {', '.join(KINDS)}")
    folder = options.folder or Path(tempfile.mkdtemp(prefix="chaos-"))
    print(f"--kind {','.join(selected)} --nodes {options.nodes} --seed {options.seed} --folder {folder}", flush=True)
    # Turn SIGTERM into SystemExit, so that cleanup still removes the processes and network namespaces.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    results: list[RunResult] = []
    skip_reasons = {name: KINDS[name].environment.unavailable_reason() for name in selected}
    for name in (name for name in selected if not skip_reasons[name]):
        print(f"\n{name}", flush=True)
        seconds = options.minutes * 60 / len(selected)
        results.append(
            asyncio.run(
                run(
                    name,
                    KINDS[name],
                    options.nodes,
                    folder / name,
                    options.seed,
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
