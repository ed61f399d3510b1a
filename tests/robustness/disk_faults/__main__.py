"""Inject each kind of disk fault into a node under load, and print the results table of docs/faults.md.

Usage: ``python -m tests.robustness.disk_faults --times 20 [--only KIND] [--seed X]``. The exit code is 1 if a guarantee
is violated.
"""

import argparse
import collections
import dataclasses
import secrets
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from tests.robustness.disk_faults.harness import ContradictionError
from tests.robustness.disk_faults.kinds import KINDS, Inject


@dataclasses.dataclass(slots=True)
class Verdict:
    """The outcomes and violations of one fault kind."""

    kind: str
    times: int = 0
    answers: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    wrong: list[str] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        """Format the result as a Markdown table row."""
        told = "<br>".join(f"{count} times: {answer}" for answer, count in self.answers.most_common())
        return f"| {self.kind} | {self.times} | {told} | {len(self.wrong)} |"


HEADER = "| fault | times | outcome | violations |\n|---|---|---|---|"


def attack(kind: str, inject: Inject, times: int, seed: str, folder: Path) -> Verdict:
    """Inject one kind ``times`` times, each time into a new node. The data of failed runs stays in ``folder``."""
    verdict = Verdict(kind)
    for number in range(times):
        name = "".join(letter if letter.isalnum() else "-" for letter in kind)
        place = folder / f"{name}-{number}"
        place.mkdir(parents=True)
        verdict.times += 1
        try:
            answer = inject(place, f"{seed}-{name}-{number}")
        except ContradictionError as error:
            verdict.wrong.append(f"{place}: {error}")
        except Exception:  # A harness error proves nothing, so it also counts as a failure.
            verdict.wrong.append(f"{place}: {traceback.format_exc()}")
        else:
            verdict.answers[answer] += 1
            shutil.rmtree(place)
    return verdict


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness.disk_faults", description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--only", default="", help="run only kinds whose name contains this text")
    parser.add_argument("--seed", default=secrets.token_hex(4), help="replay a run's random choices (not its timing)")
    parser.add_argument("--folder", type=Path, help="directory for the data; failed runs are kept")
    options = parser.parse_args()
    folder = options.folder or Path(tempfile.mkdtemp(prefix="faults-"))
    print(f"--times {options.times} --seed {options.seed} --folder {folder}", flush=True)
    chosen = {kind: inject for kind, inject in KINDS.items() if options.only in kind}
    if not chosen:
        parser.error(f"no kind matches {options.only!r}; choose from: {', '.join(KINDS)}")
    print(HEADER, flush=True)
    verdicts = []
    for kind, inject in chosen.items():
        verdicts.append(attack(kind, inject, options.times, options.seed, folder))
        print(verdicts[-1], flush=True)
    wrong = [each for verdict in verdicts for each in verdict.wrong]
    for each in wrong:
        print(f"- {each}")
    if not wrong and options.folder is None:
        shutil.rmtree(folder)
    print("PASSED" if not wrong else f"FAILED: see {folder}")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
