"""Cut the power of a node under load repeatedly, and print one line per round and a summary.

Usage: ``python -m tests.robustness.power_loss --rounds 50 --seed X``.
"""

import argparse
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

from tests.robustness.power_loss.runner import run_power_loss


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.power_loss", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", default=secrets.token_hex(4), help="replay a run's random choices (not its timing)")
    parser.add_argument("--folder", type=Path, help="directory for the data; kept after a violation")
    options = parser.parse_args()
    folder = options.folder or Path(tempfile.mkdtemp(prefix="power-"))
    print(f"--rounds {options.rounds} --seed {options.seed} --folder {folder}", flush=True)
    stats = run_power_loss(options.rounds, options.seed, folder, log=lambda line: print(line, flush=True))
    print(stats)
    for violation in stats.violations[:50]:
        print(f"- {violation}")
    if not stats.violations and options.folder is None:
        shutil.rmtree(folder)
    print("PASSED" if not stats.violations else f"FAILED: see {folder}")
    return int(bool(stats.violations))


if __name__ == "__main__":
    sys.exit(main())
