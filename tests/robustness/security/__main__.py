"""``python -m tests.robustness.security``: try all attacks, and write what was answered into docs/attacks.md."""

import tempfile
from pathlib import Path

from tests.robustness.security.attacks import ATTACKS
from tests.robustness.security.target import Target
from tests.support.server_process import ROOT

PAGE = ROOT / "docs" / "attacks.md"
BEGIN = "| attack | answer |\n|---|---|\n"


def table(it: Target) -> str:
    """A row for each attack. Raises AssertionError: one left something behind."""
    rows = []
    for name, attack in ATTACKS.items():
        answer = attack(it)
        wrong = it.unharmed()
        assert not wrong, f"{name}: {answer}; {wrong}"
        rows.append(f"| {name} | {answer} |\n")
    return BEGIN + "".join(rows)


def main() -> None:
    before = PAGE.read_text()
    with tempfile.TemporaryDirectory() as folder, Target(Path(folder)).running() as it:
        found = table(it)
    start = before.index(BEGIN)
    PAGE.write_text(before[:start] + found + before[before.find("\n\n", start) + 1 :])


if __name__ == "__main__":
    main()
