"""Matching of stream paths against subscription patterns (PROTOCOL 6.2).

In a pattern, ``*`` matches one path segment and ``**`` matches zero or more. ``%2A`` matches a literal asterisk. All
patterns share one trie, so a lookup visits only those that match a prefix of the path, even among ten thousand.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import takewhile

ONE, ANY = "*", "**"
CACHED = 10_000
"""Maximum number of paths whose match results are cached."""
MOST_ANY = 4
"""Maximum number of ``**`` segments in a pattern."""


class _Node:
    """A trie node, which represents a common prefix of patterns."""

    __slots__ = ("children", "globstar", "is_globstar", "names", "star")

    def __init__(self, *, loops: bool = False) -> None:
        self.children: dict[str, _Node] = {}
        self.star: _Node | None = None
        self.globstar: _Node | None = None
        self.is_globstar = loops
        """Whether this is a ``**`` node, which consumes any segment without advancing."""
        self.names: set[str] = set()

    def go(self, segment: str) -> Iterator["_Node"]:
        if self.is_globstar:
            yield self
        if segment in self.children:
            yield self.children[segment]
        if self.star is not None:
            yield self.star

    @property
    def is_empty(self) -> bool:
        return not (self.children or self.star or self.globstar or self.names)


class Patterns:
    """A trie that maps stream paths to the names of the subscriptions whose patterns match."""

    def __init__(self) -> None:
        self._root = _Node()
        self._found: dict[str, dict[str, None]] = {}

    def add(self, pattern: str, who: str) -> None:
        """Register a pattern for the subscription ``name``."""
        node = self._root
        for segment in pattern.split("/"):
            node = _made(node, segment)
        node.names.add(who)
        self._found.clear()

    def remove(self, pattern: str, who: str) -> None:
        """Unregister a pattern for the subscription ``name``. Do nothing if it is not registered."""
        segments = pattern.split("/")
        nodes = [self._root]
        for segment in segments:
            node = _next(nodes[-1], segment)
            if node is None:
                return
            nodes.append(node)
        nodes[-1].names.discard(who)
        for parent, segment, node in zip(nodes[-2::-1], segments[::-1], nodes[:0:-1], strict=True):
            if not node.is_empty:
                break
            _forget(parent, segment)
        self._found.clear()

    def concerned(self, path: str) -> Collection[str]:
        """Return the names whose patterns match ``path``, sorted. Membership tests on the result take constant time."""
        found = self._found.get(path)
        if found is None:
            if len(self._found) >= CACHED:
                self._found.clear()
            found = self._found[path] = dict.fromkeys(sorted(self._look(path)))
        return found

    def _look(self, path: str) -> set[str]:
        here = _and_none({self._root})
        for segment in path.split("/"):
            here = _and_none(after for node in here for after in node.go(segment))
        return {who for node in here for who in node.names}


def check(pattern: str) -> str:
    """Validate a pattern and return it.

    Raises:
        ValueError: The pattern is malformed.
    """
    segments = pattern.split("/")
    if "" in segments:
        raise ValueError("must not contain an empty segment ('//')")
    for segment in segments:
        if ONE in segment and segment not in (ONE, ANY):
            raise ValueError(
                f"invalid segment {segment!r}: a wildcard must be a whole segment; use %2A for a literal '*'"
            )
    if segments.count(ANY) > MOST_ANY:
        raise ValueError(f"must not contain more than {MOST_ANY} {ANY!r} segments")
    return pattern


def beginning(pattern: str) -> str:
    """Return the segments before the first wildcard. Every matching path starts with this prefix."""
    return "/".join(map(_literal, takewhile(lambda segment: segment not in (ONE, ANY), pattern.split("/"))))


def _literal(segment: str) -> str:
    return segment.replace("%2A", ONE).replace("%2a", ONE)


def _next(node: _Node, segment: str) -> _Node | None:
    if segment == ONE:
        return node.star
    return node.globstar if segment == ANY else node.children.get(_literal(segment))


def _made(node: _Node, segment: str) -> _Node:
    found = _next(node, segment)
    if found is None:
        found = _Node(loops=segment == ANY)
        if segment == ONE:
            node.star = found
        elif segment == ANY:
            node.globstar = found
        else:
            node.children[_literal(segment)] = found
    return found


def _forget(node: _Node, segment: str) -> None:
    if segment == ONE:
        node.star = None
    elif segment == ANY:
        node.globstar = None
    else:
        del node.children[_literal(segment)]


def _and_none(nodes: Iterable[_Node]) -> set[_Node]:
    """Return the given nodes plus those that are reachable by matching ``**`` against zero segments."""
    found = set(nodes)
    left = [node.globstar for node in found if node.globstar is not None]
    while left:
        node = left.pop()
        if node not in found:
            found.add(node)
            if node.globstar is not None:
                left.append(node.globstar)
    return found
