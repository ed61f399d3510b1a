"""The record of where a page describes each item, so that later sections can link to it instead of repeating it."""

from collections.abc import Hashable, Iterable


class Catalog[T: Hashable]:
    """The items that a page has described so far, each with a link to its section."""

    def __init__(self) -> None:
        self._links: dict[T, str] = {}

    def add(self, items: Iterable[T], link: str) -> None:
        """Record that the section at ``link`` describes the items, unless an earlier section does."""
        for item in items:
            self._links.setdefault(item, link)

    def find(self, item: T) -> str | None:
        """Return the link to the section that describes an item."""
        return self._links.get(item)

    def partition(self, items: Iterable[T]) -> tuple[list[T], dict[str, list[T]]]:
        """Return the items that no section describes, and the others by the link to their section."""
        new = []
        described: dict[str, list[T]] = {}
        for item in items:
            if link := self.find(item):
                described.setdefault(link, []).append(item)
            else:
                new.append(item)
        return new, described
