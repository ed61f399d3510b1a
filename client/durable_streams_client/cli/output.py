"""Terminal output shared by the commands: sanitized text, tables and a progress bar."""

import sys
from collections.abc import Sequence
from typing import Self


def printable(said: str) -> str:
    """Replace control characters with spaces, so that text from a server cannot manipulate the terminal."""
    return "".join(each if each.isprintable() else " " for each in said)


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the rows as lines with aligned columns."""
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


class Progress:
    """A progress bar on standard error. It draws nothing unless ``shown`` is true."""

    WIDTH = 30

    def __init__(self, shown: bool) -> None:
        self._shown = shown
        self.done = 0
        """The number of bytes transferred so far."""
        self._said = ""

    def moved(self, count: int, total: int | None) -> None:
        """Add ``count`` transferred bytes. ``total`` is None if the size is unknown."""
        self.done += count
        if not self._shown:
            return
        if total:
            self.show(self.done / total, f"{self.done / 1e6:.1f} MB of {total / 1e6:.1f} MB")
        else:
            self.show(None, f"{self.done / 1e6:.1f} MB")

    def show(self, part: float | None, text: str) -> None:
        """Draw the bar at fraction ``part`` (0 to 1, or None if unknown), followed by ``text``."""
        if not self._shown:
            return
        said = text
        if part is not None:
            part = min(part, 1.0)
            said = f"[{'=' * int(part * self.WIDTH):<{self.WIDTH}}] {part:4.0%}  {text}"
        if said != self._said:
            sys.stderr.write(f"\r{said:<{len(self._said)}}")
            sys.stderr.flush()
            self._said = said

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._said:
            sys.stderr.write("\n")
