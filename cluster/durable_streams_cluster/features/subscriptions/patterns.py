"""Whom a stream concerns, by its path (PROTOCOL 6.2). Pure.

In a pattern ``*`` is one segment of a path, and ``**`` any number of them, also none; ``%2A`` is an asterisk that is
part of a name. All patterns are one tree, so that ten thousand of them cost no more to ask than what is alike in them.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import takewhile

ONE, ANY = "*", "**"
CACHED = 10_000
"""Paths of which it is known whom they concern."""
MOST_ANY = 4
"""Of ``**`` in a pattern."""


class _Node:
    """What patterns have in common up to here."""

    __slots__ = ("after", "any", "loops", "one", "who")

    def __init__(self, *, loops: bool = False) -> None:
        self.after: dict[str, _Node] = {}
        self.one: _Node | None = None
        self.any: _Node | None = None
        self.loops = loops
        """Any segment leads here again."""
        self.who: set[str] = set()

    def go(self, segment: str) -> Iterator["_Node"]:
        if self.loops:
            yield self
        if segment in self.after:
            yield self.after[segment]
        if self.one is not None:
            yield self.one

    @property
    def is_empty(self) -> bool:
        return not (self.after or self.one or self.any or self.who)


class Patterns:
    """Names, each with the patterns that it wants."""

    def __init__(self) -> None:
        self._root = _Node()
        self._found: dict[str, dict[str, None]] = {}

    def add(self, pattern: str, who: str) -> None:
        """From now on streams like that concern ``who``."""
        node = self._root
        for segment in pattern.split("/"):
            node = _made(node, segment)
        node.who.add(who)
        self._found.clear()

    def remove(self, pattern: str, who: str) -> None:
        """No more."""
        segments = pattern.split("/")
        nodes = [self._root]
        for segment in segments:
            node = _next(nodes[-1], segment)
            if node is None:
                return
            nodes.append(node)
        nodes[-1].who.discard(who)
        for parent, segment, node in zip(nodes[-2::-1], segments[::-1], nodes[:0:-1], strict=True):
            if not node.is_empty:
                break
            _forget(parent, segment)
        self._found.clear()

    def concerned(self, path: str) -> Collection[str]:
        """Who wants the stream at ``path``, in order; whether one does is found at once."""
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
        return {who for node in here for who in node.who}


def check(pattern: str) -> str:
    """The pattern, if it is one. Raises ValueError."""
    segments = pattern.split("/")
    if "" in segments:
        raise ValueError("has an empty segment: no '//'")
    for segment in segments:
        if ONE in segment and segment not in (ONE, ANY):
            raise ValueError(f"{segment!r}: an asterisk is a whole segment, or written %2A")
    if segments.count(ANY) > MOST_ANY:
        raise ValueError(f"has more than {MOST_ANY} times {ANY}")
    return pattern


def beginning(pattern: str) -> str:
    """What every path begins with that a pattern fits, perhaps among others."""
    return "/".join(map(_literal, takewhile(lambda segment: segment not in (ONE, ANY), pattern.split("/"))))


def _literal(segment: str) -> str:
    return segment.replace("%2A", ONE).replace("%2a", ONE)


def _next(node: _Node, segment: str) -> _Node | None:
    if segment == ONE:
        return node.one
    return node.any if segment == ANY else node.after.get(_literal(segment))


def _made(node: _Node, segment: str) -> _Node:
    """The next one, new if there was none."""
    found = _next(node, segment)
    if found is None:
        found = _Node(loops=segment == ANY)
        if segment == ONE:
            node.one = found
        elif segment == ANY:
            node.any = found
        else:
            node.after[_literal(segment)] = found
    return found


def _forget(node: _Node, segment: str) -> None:
    if segment == ONE:
        node.one = None
    elif segment == ANY:
        node.any = None
    else:
        del node.after[_literal(segment)]


def _and_none(nodes: Iterable[_Node]) -> set[_Node]:
    """These, and where no segment at all leads from there."""
    found = set(nodes)
    left = [node.any for node in found if node.any is not None]
    while left:
        node = left.pop()
        if node not in found:
            found.add(node)
            if node.any is not None:
                left.append(node.any)
    return found
