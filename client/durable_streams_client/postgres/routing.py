"""Templates that map the column values of a row to the path of its stream, without I/O."""

import re
from collections.abc import Sequence

CONTROL_SEGMENT = "-"
"""The path segment that precedes the name of the control stream. No route can produce it."""
MAX_SEGMENT_BYTES = 200

_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
_RESERVED_SEGMENTS = ("", ".", "..", CONTROL_SEGMENT)
_FORBIDDEN_CHARACTER = re.compile(r"[/\\\x00-\x1f\x7f-\x9f]")


class Route:
    """A path template such as ``org/{org_id}/db``, in which each placeholder is one whole segment.

    Values are never escaped, so the application can build a tenant's path and scope from the plain value. A value that
    is not a valid segment is rejected instead.

    Attributes:
        template: The template, without leading and trailing slashes.
        columns: The columns that the placeholders name, in order.
        prefix: The text before the first placeholder.
    """

    def __init__(self, template: str) -> None:
        """Parse a template. Raises ValueError if it is malformed."""
        self.template = template.strip("/")
        self.prefix = self.template.partition("{")[0]
        self.columns: list[str] = _PLACEHOLDER.findall(self.template)
        self._literals = _PLACEHOLDER.split(self.template)[::2]
        self._pattern = re.compile("[^/]+".join(map(re.escape, self._literals)))
        for segment in self.template.split("/"):
            if not _PLACEHOLDER.fullmatch(segment) and ({"{", "}"} & set(segment) or not _is_valid_segment(segment)):
                raise ValueError(
                    f"stream {template!r} has the invalid segment {segment!r}; "
                    "each segment must be a name or one placeholder, as in org/{org_id}/db"
                )
        if not self.prefix:
            raise ValueError(f"stream {template!r} must start with a fixed segment, as in org/{{org_id}}/db")

    def matches(self, path: str) -> bool:
        """Return whether the template can produce ``path``."""
        return self._pattern.fullmatch(path) is not None

    def format(self, values: Sequence[str]) -> str:
        """Return the path for the values of ``columns``. Raises ValueError if a value is not a valid segment."""
        path = self._literals[0]
        for column, value, literal in zip(self.columns, values, self._literals[1:], strict=True):
            if not _is_valid_segment(value):
                raise ValueError(f"the value {value[:50]!r} of column {column!r} is not a valid path segment")
            path += value + literal
        return path


def _is_valid_segment(text: str) -> bool:
    return (
        text not in _RESERVED_SEGMENTS
        and not _FORBIDDEN_CHARACTER.search(text)
        and len(text.encode()) <= MAX_SEGMENT_BYTES
    )
