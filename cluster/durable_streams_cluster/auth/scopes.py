"""What somebody may do, as text. Pure.

A grant is ``OPERATION+OPERATION:WHERE``, ``admin`` or ``proxy``. Paths are percent-encoded as in a URL, so that
it has no spaces, and several stand in the ``scope`` of a token (RFC 6749, section 3.3, divides them by spaces).

========================  ============================================================
``read:chats/42``         that one stream
``read+append:chats/``    every stream below, ``chats/42`` and ``chats/42/draft``
``all:*``                 every stream, but what gateways keep for themselves
``all:__ds/``             that
``admin``                 the cluster itself: who belongs, leads, is removed
``proxy``                 have other servers asked, and their answers kept
========================  ============================================================
"""

from collections.abc import Iterable
from typing import Literal, get_args
from urllib.parse import quote, unquote

from durable_streams_cluster.api.validation import has_control
from durable_streams_cluster.common.limits import RESERVED

Operation = Literal["create", "append", "read", "delete", "list"]
OPERATIONS: tuple[Operation, ...] = get_args(Operation)
ALL, EVERYWHERE, ADMIN, PROXY = "all", "*", "admin", "proxy"


class Grants:
    """All that one may do. What is not granted is refused."""

    __slots__ = ("_below", "_everywhere", "_exactly", "is_admin", "is_gateway", "may_proxy", "texts")

    def __init__(self, texts: Iterable[str]) -> None:
        """Raises ValueError: one of them is no grant."""
        self.texts = tuple(texts)
        self.is_admin = ADMIN in self.texts
        """May change who belongs to the cluster."""
        self.may_proxy = PROXY in self.texts
        """May have other servers asked."""
        self.is_gateway = f"{ALL}:{RESERVED}" in self.texts
        """Asks for others, and bounds them itself."""
        found = [_parse(text) for text in self.texts if text not in (ADMIN, PROXY)]
        places = {
            operation: [where for operations, where in found if operation in operations] for operation in OPERATIONS
        }
        self._everywhere = frozenset(operation for operation, where in places.items() if "" in where)
        self._below = {
            operation: tuple(each for each in where if each.endswith("/")) for operation, where in places.items()
        }
        self._exactly = {operation: frozenset(where) for operation, where in places.items()}

    def __repr__(self) -> str:
        return f"Grants({' '.join(self.texts)})"

    def allow(self, operation: Operation, path: str) -> bool:
        """Whether this may be done to the stream at ``path``."""
        if operation in self._everywhere and not path.startswith(RESERVED):
            return True
        return path in self._exactly[operation] or path.startswith(self._below[operation])

    def allow_list(self, prefix: str) -> bool:
        """Whether all streams whose path begins with ``prefix`` may be listed."""
        if "list" in self._everywhere and not prefix.startswith(RESERVED):
            return True
        return prefix.startswith(self._below["list"])


def _parse(text: str) -> tuple[tuple[str, ...], str]:
    """The operations, and where; empty: everywhere, for ``%2A`` is a path. Raises ValueError."""
    names, colon, where = text.partition(":")
    if not colon:
        raise ValueError(f"{text!r} is no grant: write OPERATION:WHERE, such as read:chats/, or admin, or proxy")
    operations = tuple(OPERATIONS if names == ALL else names.split("+"))
    for name in operations:
        if name not in OPERATIONS:
            raise ValueError(f"{text!r}: {name!r} is no operation; there are {', '.join(OPERATIONS)} and {ALL}")
    return operations, "" if where == EVERYWHERE else _place(text, where)


def only_grants(texts: Iterable[str]) -> list[str]:
    """Those that are some: a token's scope also has words of others, such as ``openid``."""
    return [text for text in texts if _is_grant(text)]


def _is_grant(text: str) -> bool:
    try:
        return text in (ADMIN, PROXY) or bool(_parse(text))
    except ValueError:
        return False


def place(path: str) -> str:
    """A path or its beginning, as it stands in a grant."""
    return quote(path)


def _place(text: str, where: str) -> str:
    if not where:
        raise ValueError(f"{text!r} does not say where: write {EVERYWHERE} for every stream")
    if EVERYWHERE in where:
        raise ValueError(f"{text!r}: for all that is below, write the path and a slash, such as chats/")
    if " " in where:
        raise ValueError(f"{text!r}: write a space as %20, as in a URL")
    try:
        path = unquote(where, errors="strict")
    except UnicodeDecodeError:
        raise ValueError(f"{text!r} is not UTF-8 once decoded: no path is") from None
    if has_control(path) or any(part in ("", ".", "..") for part in path.removesuffix("/").split("/")):
        raise ValueError(f"{text!r}: {path!r} is the path of no stream")
    return path
