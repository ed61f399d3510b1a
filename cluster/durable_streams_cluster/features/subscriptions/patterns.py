"""Matching of stream paths against subscription patterns (PROTOCOL 6.2).

In a pattern, ``*`` matches one path segment and ``**`` matches zero or more. ``%2A`` matches a literal asterisk.
Matching never backtracks: it takes one step for each segment of the pattern, whatever the path.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import accumulate, takewhile

from durable_streams_cluster.common.text import quote_value

STAR = "*"
GLOBSTAR = "**"
MAX_SEGMENTS = 32
"""Maximum number of segments in a pattern."""
MAX_GLOBSTARS = 4
"""Maximum number of ``**`` segments in a pattern."""


class Pattern:
    """A parsed pattern."""

    __slots__ = ("_segments", "first_wildcard", "prefix")

    def __init__(self, text: str) -> None:
        self._segments = tuple((segment, _unescape(segment)) for segment in text.split("/"))
        literals = takewhile(lambda segment: segment not in (STAR, GLOBSTAR), text.split("/"))
        self.prefix = "/".join(map(_unescape, literals))
        """The segments before the first wildcard. Every matching path starts with them."""
        self.first_wildcard = next((segment for segment, _ in self._segments if segment in (STAR, GLOBSTAR)), None)

    def matches(self, path: str) -> bool:
        """Return whether the pattern matches a path."""
        length, positions = _index_segments(path)
        # Bit n is set if the segments of the pattern so far can match the first n segments of the path. Bits beyond
        # the length of the path are never tested.
        reachable = 1
        for segment, literal in self._segments:
            if segment == GLOBSTAR:
                reachable |= -reachable  # Set every bit above the lowest one.
            elif segment == STAR:
                reachable <<= 1
            else:
                reachable = (reachable & positions.get(literal, 0)) << 1
        return bool(reachable >> length & 1)

    def may_overlap(self, other: Pattern) -> bool:
        """Return whether some path may match both patterns. The result is never False for patterns that overlap."""
        if not self._has_globstar and not other._has_globstar and len(self._segments) != len(other._segments):
            return False
        for step in (1, -1):  # Compare the segments before the first `**`, and those after the last one.
            pairs = zip(self._segments[::step], other._segments[::step], strict=False)
            for (segment, literal), (other_segment, other_literal) in pairs:
                if GLOBSTAR in (segment, other_segment):
                    break
                if STAR not in (segment, other_segment) and literal != other_literal:
                    return False
        return True

    @property
    def _has_globstar(self) -> bool:
        return (GLOBSTAR, GLOBSTAR) in self._segments


def count_overlap(patterns: Iterable[Pattern]) -> int:
    """Return an upper bound on the number of patterns that match one path.

    The prefix of each pattern that matches a path is an ancestor of that path, or the path itself.
    """
    counts = Counter(pattern.prefix for pattern in patterns)
    return max((sum(counts[ancestor] for ancestor in _ancestors(prefix)) for prefix in counts), default=0)


def _ancestors(prefix: str) -> list[str]:
    return candidate_prefixes(prefix) if prefix else [""]


def validate(pattern: str) -> None:
    """Validate the wildcards and the number of segments of a pattern that is otherwise a valid path.

    Raises:
        ValueError: The pattern is malformed.
    """
    segments = pattern.split("/")
    if len(segments) > MAX_SEGMENTS:
        raise ValueError(f"has more than {MAX_SEGMENTS} segments")
    for segment in segments:
        if STAR in segment and segment not in (STAR, GLOBSTAR):
            raise ValueError(
                f"invalid segment {quote_value(segment)}: a wildcard must be a whole segment; use %2A for a literal '*'"
            )
    if segments.count(GLOBSTAR) > MAX_GLOBSTARS:
        raise ValueError(f"must not contain more than {MAX_GLOBSTARS} {GLOBSTAR!r} segments")


def candidate_prefixes(path: str) -> list[str]:
    """Return every ``Pattern.prefix`` that a pattern that matches the path can have."""
    return ["", *accumulate(path.split("/", MAX_SEGMENTS)[:MAX_SEGMENTS], "{}/{}".format)]


def _unescape(segment: str) -> str:
    return segment.replace("%2A", STAR).replace("%2a", STAR)


@lru_cache(maxsize=64)
def _index_segments(path: str) -> tuple[int, Mapping[str, int]]:
    """Return the number of segments in a path, and a bit mask of the positions at which each one occurs."""
    segments = path.split("/")
    positions: dict[str, int] = {}
    for position, segment in enumerate(segments):
        positions[segment] = positions.get(segment, 0) | 1 << position
    return len(segments), positions
