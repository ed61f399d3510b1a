"""Matching of scopes, the permissions of a principal.

A scope is ``OPERATION+OPERATION:PATH``, ``admin``, ``proxy``, ``revoke`` or ``delegate``. Paths are percent-encoded as
in a URL, so a scope has no spaces and a token's ``scope`` claim can hold a space-separated list of them (RFC 6749,
section 3.3).

========================  ============================================================
``read:chats/42``         Exactly this stream.
``read+append:chats/``    Every stream under the prefix, such as ``chats/42/draft``.
``all:*``                 Every stream except the internal streams of gateways.
``all:__ds/``             The internal streams of gateways.
``admin``                 Cluster administration: membership and leadership.
``proxy``                 Requests to upstream servers, with stored responses.
``revoke``                Revocation of the tokens of any subject.
``delegate``              Reads on behalf of users, who each have their own limits.
========================  ============================================================
"""

from collections.abc import Iterable
from urllib.parse import quote

from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_proto.scopes import (
    ADMIN,
    ALL,
    DELEGATE,
    OPERATIONS,
    PATHLESS_SCOPES,
    PROXY,
    REVOKE,
    TENANTS_PREFIX,
    WILDCARD,
    Operation,
    parse_path_scope,
)

__all__ = [
    "ADMIN",
    "ALL",
    "OPERATIONS",
    "PROXY",
    "REVOKE",
    "WILDCARD",
    "Operation",
    "Scopes",
    "encode_path",
    "filter_valid_scopes",
]

_GRANT_BYTES = 256
"""The memory that allowing one operation on one path takes, excluding the text of the path."""
_NO_PATHS = frozenset[str]()
"""Shared by all principals, because each empty set takes 216 bytes."""


class Scopes:
    """The set of scopes of one principal. Anything that no scope allows is denied."""

    __slots__ = (
        "_exact_paths",
        "_prefixes",
        "_wildcard_operations",
        "is_admin",
        "is_gateway",
        "may_proxy",
        "may_subscribe",
        "texts",
    )

    def __init__(self, texts: Iterable[str]) -> None:
        """Parse the scopes, or raise ValueError if one is invalid."""
        self.texts = tuple(texts)
        self.is_admin = ADMIN in self.texts
        """Whether the principal may administer the cluster."""
        self.may_proxy = PROXY in self.texts
        """Whether the principal may send requests through the proxy."""
        self.is_gateway = f"{ALL}:{RESERVED_PREFIX}" in self.texts
        """Whether the principal is a gateway, which acts on behalf of others and enforces their limits itself."""
        parsed = [parse_path_scope(text) for text in self.texts if text not in PATHLESS_SCOPES]
        granted = {
            operation: [path for operations, path in parsed if operation in operations] for operation in OPERATIONS
        }
        self.may_subscribe = bool(granted["subscribe"])
        """Whether the principal may subscribe to any path at all."""
        self._wildcard_operations = frozenset(operation for operation, paths in granted.items() if "" in paths)
        self._prefixes = {
            operation: tuple(path for path in paths if path.endswith("/")) for operation, paths in granted.items()
        }
        self._exact_paths = {operation: frozenset(paths) or _NO_PATHS for operation, paths in granted.items()}

    def __repr__(self) -> str:
        return f"Scopes({' '.join(self.texts)})"

    def estimate_memory(self) -> int:
        """Return the approximate memory of the scopes, in bytes. Each path is held as text and in decoded form."""
        grant_count = sum(map(len, self._exact_paths.values()))
        return grant_count * _GRANT_BYTES + 2 * sum(map(len, self.texts))

    def allows(self, operation: Operation, path: str) -> bool:
        """Return whether the operation is allowed on the stream at ``path``."""
        if operation in self._wildcard_operations and not path.startswith(RESERVED_PREFIX):
            return True
        return path in self._exact_paths[operation] or path.startswith(self._prefixes[operation])

    @property
    def may_delegate(self) -> bool:
        """Whether the principal may name the user of a read, and so obtain separate limits for any number of users.

        Only a backend has access to all tenants, so that implies the scope. ``read:*`` alone does not, because an
        application whose streams are public gives it to every user.
        """
        return (
            DELEGATE in self.texts
            or TENANTS_PREFIX in self._prefixes["read"]
            or self._wildcard_operations >= {"read", "list"}
        )

    @property
    def allows_all_streams(self) -> bool:
        """Whether every operation is allowed on every stream that is not internal."""
        return len(self._wildcard_operations) == len(OPERATIONS)

    def granted_paths(self, operation: Operation) -> list[str]:
        """Return the decoded paths and prefixes on which the operation is allowed. The wildcard is an empty string."""
        return sorted(self._exact_paths[operation])

    def allows_listing(self, prefix: str) -> bool:
        """Return whether all streams whose paths start with ``prefix`` may be listed."""
        if "list" in self._wildcard_operations and not prefix.startswith(RESERVED_PREFIX):
            return True
        return prefix.startswith(self._prefixes["list"])


def filter_valid_scopes(texts: Iterable[str]) -> list[str]:
    """Return only the valid scopes. A token may also carry scopes of other services, such as ``openid``."""
    return [text for text in texts if _is_valid_scope(text)]


def _is_valid_scope(text: str) -> bool:
    try:
        return text in PATHLESS_SCOPES or bool(parse_path_scope(text))
    except ValueError:
        return False


def encode_path(path: str) -> str:
    """Percent-encode a path or path prefix for use in a scope."""
    return quote(path)
