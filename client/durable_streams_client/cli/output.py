"""Terminal output shared by the commands: sanitized text, tables and a progress bar."""

import sys
import unicodedata
from collections.abc import Sequence
from typing import Self


def printable(text: str) -> str:
    """Replace control characters with spaces, so that text from a server cannot manipulate the terminal."""
    return "".join(char if char.isprintable() else " " for char in text)


def print_lines(text: str) -> None:
    """Write each line of the text to standard output, without its control characters."""
    sys.stdout.writelines(f"{printable(line)}\n" for line in text.split("\n"))
    sys.stdout.flush()


def write_bytes(data: bytes) -> None:
    """Write data to standard output, unchanged and at once."""
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def format_table_lines(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the rows as lines with aligned columns."""
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(_display_width, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(cell + " " * (width - _display_width(cell)) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]


def _display_width(text: str) -> int:
    """Return the number of terminal columns that the text occupies. A CJK character takes two, and an accent none."""
    if text.isascii():
        return len(text)
    return sum(
        1 + (unicodedata.east_asian_width(char) in ("W", "F")) for char in text if not unicodedata.combining(char)
    )


class ProgressBar:
    """A progress bar on standard error. It draws nothing unless ``enabled`` is true."""

    WIDTH = 30

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled
        self.transferred_bytes = 0
        """The number of bytes transferred so far."""
        self._last_line = ""

    def advance(self, count: int, total: int | None) -> None:
        """Add ``count`` transferred bytes. ``total`` is None if the size is unknown."""
        self.transferred_bytes += count
        if not self._enabled:
            return
        if total:
            self.show(self.transferred_bytes / total, f"{self.transferred_bytes / 1e6:.1f} MB of {total / 1e6:.1f} MB")
        else:
            self.show(None, f"{self.transferred_bytes / 1e6:.1f} MB")

    def show(self, fraction: float | None, text: str) -> None:
        """Draw the bar filled to ``fraction`` (0 to 1, or None if unknown), followed by ``text``."""
        if not self._enabled:
            return
        line = text
        if fraction is not None:
            fraction = min(fraction, 1.0)
            line = f"[{'=' * int(fraction * self.WIDTH):<{self.WIDTH}}] {fraction:4.0%}  {text}"
        if line != self._last_line:
            sys.stderr.write(f"\r{line:<{len(self._last_line)}}")
            sys.stderr.flush()
            self._last_line = line

    def clear(self) -> None:
        """Erase the bar, so that other output can use its line."""
        if self._last_line:
            sys.stderr.write(f"\r{'':<{len(self._last_line)}}\r")
            self._last_line = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._last_line:
            sys.stderr.write("\n")
