"""Matching of stream paths against subscription patterns (PROTOCOL 6.2).

In a pattern, ``*`` matches one path segment and ``**`` matches zero or more. ``%2A`` matches a literal asterisk. All
patterns share one trie, so a lookup visits only those that match a prefix of the path, even among ten thousand.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import takewhile

STAR, GLOBSTAR = "*", "**"
MAX_CACHED_PATHS = 10_000
"""Maximum number of paths whose match results are cached."""
MAX_GLOBSTARS = 4
"""Maximum number of ``**`` segments in a pattern."""


class _Node:
    """A trie node, which represents a common prefix of patterns."""

    __slots__ = ("children", "globstar", "is_globstar", "names", "star")

    def __init__(self, *, is_globstar: bool = False) -> None:
        self.children: dict[str, _Node] = {}
        self.star: _Node | None = None
        self.globstar: _Node | None = None
        self.is_globstar = is_globstar
        """Whether this is a ``**`` node, which consumes any segment without advancing."""
        self.names: set[str] = set()

    def advance(self, segment: str) -> Iterator["_Node"]:
        if self.is_globstar:
            yield self
        if segment in self.children:
            yield self.children[segment]
        if self.star is not None:
            yield self.star

    @property
    def is_empty(self) -> bool:
        return not (self.children or self.star or self.globstar or self.names)


class PatternTrie:
    """A trie that maps stream paths to the names of the subscriptions whose patterns match."""

    def __init__(self) -> None:
        self._root = _Node()
        self._cache: dict[str, dict[str, None]] = {}

    def add(self, pattern: str, name: str) -> None:
        """Register a pattern for the subscription ``name``."""
        node = self._root
        for segment in pattern.split("/"):
            node = _get_or_create_child(node, segment)
        node.names.add(name)
        self._cache.clear()

    def remove(self, pattern: str, name: str) -> None:
        """Unregister a pattern for the subscription ``name``. Do nothing if it is not registered."""
        segments = pattern.split("/")
        nodes = [self._root]
        for segment in segments:
            node = _get_child(nodes[-1], segment)
            if node is None:
                return
            nodes.append(node)
        nodes[-1].names.discard(name)
        for parent, segment, node in zip(nodes[-2::-1], segments[::-1], nodes[:0:-1], strict=True):
            if not node.is_empty:
                break
            _remove_child(parent, segment)
        self._cache.clear()

    def match(self, path: str) -> Collection[str]:
        """Return the names whose patterns match ``path``, sorted. Membership tests on the result take constant time."""
        names = self._cache.get(path)
        if names is None:
            if len(self._cache) >= MAX_CACHED_PATHS:
                self._cache.clear()
            names = self._cache[path] = dict.fromkeys(sorted(self._match_uncached(path)))
        return names

    def _match_uncached(self, path: str) -> set[str]:
        nodes = _expand_globstars({self._root})
        for segment in path.split("/"):
            nodes = _expand_globstars(successor for node in nodes for successor in node.advance(segment))
        return {name for node in nodes for name in node.names}


def validate(pattern: str) -> str:
    """Validate a pattern and return it.

    Raises:
        ValueError: The pattern is malformed.
    """
    segments = pattern.split("/")
    if "" in segments:
        raise ValueError("must not contain an empty segment ('//')")
    for segment in segments:
        if STAR in segment and segment not in (STAR, GLOBSTAR):
            raise ValueError(
                f"invalid segment {segment!r}: a wildcard must be a whole segment; use %2A for a literal '*'"
            )
    if segments.count(GLOBSTAR) > MAX_GLOBSTARS:
        raise ValueError(f"must not contain more than {MAX_GLOBSTARS} {GLOBSTAR!r} segments")
    return pattern


def literal_prefix(pattern: str) -> str:
    """Return the segments before the first wildcard. Every matching path starts with this prefix."""
    return "/".join(map(_unescape, takewhile(lambda segment: segment not in (STAR, GLOBSTAR), pattern.split("/"))))


def _unescape(segment: str) -> str:
    return segment.replace("%2A", STAR).replace("%2a", STAR)


def _get_child(node: _Node, segment: str) -> _Node | None:
    if segment == STAR:
        return node.star
    return node.globstar if segment == GLOBSTAR else node.children.get(_unescape(segment))


def _get_or_create_child(node: _Node, segment: str) -> _Node:
    child = _get_child(node, segment)
    if child is None:
        child = _Node(is_globstar=segment == GLOBSTAR)
        if segment == STAR:
            node.star = child
        elif segment == GLOBSTAR:
            node.globstar = child
        else:
            node.children[_unescape(segment)] = child
    return child


def _remove_child(node: _Node, segment: str) -> None:
    if segment == STAR:
        node.star = None
    elif segment == GLOBSTAR:
        node.globstar = None
    else:
        del node.children[_unescape(segment)]


def _expand_globstars(nodes: Iterable[_Node]) -> set[_Node]:
    """Return the given nodes plus those that are reachable by matching ``**`` against zero segments."""
    reachable: set[_Node] = set()
    for start in nodes:
        node: _Node | None = start
        while node is not None and node not in reachable:
            reachable.add(node)
            node = node.globstar
    return reachable
