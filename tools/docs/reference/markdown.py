"""Markdown formatting that renders the same on GitHub and in MkDocs."""

import re
import textwrap
from collections.abc import Iterable, Sequence

_CODE_SPAN = re.compile(r"(`[^`]*`)")
_SPECIAL = re.compile(r"[\\*\[]")
_LITERAL = re.compile(r"(?<![\w-])--[a-z][a-z-]*|\b(?:DURABLE_STREAMS|OTEL)_[A-Z_]+|\bhttps?://[\w./:-]*[\w/]|__ds/?")
"""Flags, environment variables and URLs, which plain text leaves unmarked."""


def code(text: str) -> str:
    """Return ``text`` as inline code, or an empty string if it is empty."""
    return f"`{text}`" if text else ""


def from_plain(text: str) -> str:
    """Convert a help text or a comment to one line of Markdown. Existing code spans are kept."""
    parts = _CODE_SPAN.split(" ".join(text.split()))
    parts[::2] = [_LITERAL.sub(r"`\g<0>`", _SPECIAL.sub(r"\\\g<0>", part)).replace("<", "&lt;") for part in parts[::2]]
    return "".join(parts)


def paragraphs(text: str) -> str:
    """Convert plain paragraphs to Markdown, wrapped at 120 columns."""
    return join(wrap(from_plain(paragraph)) for paragraph in re.split(r"\n\s*\n", text))


def wrap(markdown: str) -> str:
    """Wrap a paragraph of Markdown at 120 columns."""
    return textwrap.fill(markdown, 120, break_long_words=False, break_on_hyphens=False)


def link_to(heading: str) -> str:
    """Return a link to a heading of the same page."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{heading}](#{anchor})"


def series(items: Iterable[str], conjunction: str = "and") -> str:
    """Join one or more items as in ``a, b and c``."""
    *leading, last = items
    return f"{', '.join(leading)} {conjunction} {last}" if leading else last


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or an empty string if there are no rows."""
    lines = [_row(row) for row in rows]
    return "\n".join([_row(header), "|---" * len(header) + "|", *lines]) if lines else ""


def join(parts: Iterable[str]) -> str:
    """Join the non-empty parts with blank lines."""
    return "\n\n".join(part for part in parts if part)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(map(_escape_pipes, cells)) + " |"


def _escape_pipes(cell: str) -> str:
    # GitHub requires a backslash before a pipe in a code span, but MkDocs would show it. So split the span there.
    return _CODE_SPAN.sub(lambda span: span[0].replace("|", "` or `"), cell).replace("|", r"\|")
