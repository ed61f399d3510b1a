"""Run all attacks and write the responses to docs/attacks.md: ``python -m tests.robustness.security``."""

import tempfile
from pathlib import Path

from tests.robustness.security.attacks import ATTACKS
from tests.robustness.security.target import Target
from tests.support.server_process import ROOT

PAGE = ROOT / "docs" / "attacks.md"
BEGIN = "| attack | answer |\n|---|---|\n"


def table(target: Target) -> str:
    """Run every attack and return a Markdown table of the responses.

    Raises:
        AssertionError: An attack modified data or leaked a token.
    """
    rows = []
    for name, attack in ATTACKS.items():
        answer = attack(target)
        wrong = target.unharmed()
        assert not wrong, f"{name}: {answer}; {wrong}"
        rows.append(f"| {name} | {answer} |\n")
    return BEGIN + "".join(rows)


def main() -> None:
    before = PAGE.read_text()
    with tempfile.TemporaryDirectory() as folder, Target(Path(folder)).running() as target:
        found = table(target)
    start = before.index(BEGIN)
    PAGE.write_text(before[:start] + found + before[before.find("\n\n", start) + 1 :])


if __name__ == "__main__":
    main()
