"""Cut the power of a node under load repeatedly, and print one line per round and a summary.

Usage: ``python -m tests.robustness.power_loss --rounds 50 --seed X``.
"""

import argparse
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

from tests.robustness.power_loss.runner import attack


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.power_loss", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", default=secrets.token_hex(4), help="replay a run's random choices (not its timing)")
    parser.add_argument("--folder", type=Path, help="directory for the data; kept after a violation")
    options = parser.parse_args()
    folder = options.folder or Path(tempfile.mkdtemp(prefix="power-"))
    print(f"--rounds {options.rounds} --seed {options.seed} --folder {folder}", flush=True)
    figures = attack(options.rounds, options.seed, folder, say=lambda line: print(line, flush=True))
    print(figures)
    for wrong in figures.wrong[:50]:
        print(f"- {wrong}")
    if not figures.wrong and options.folder is None:
        shutil.rmtree(folder)
    print("PASSED" if not figures.wrong else f"FAILED: see {folder}")
    return int(bool(figures.wrong))


if __name__ == "__main__":
    sys.exit(main())
