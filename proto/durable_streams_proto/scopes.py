"""The syntax of scopes. The SDK mints tokens and the server reads them with the same parser."""

import re
from typing import Literal, get_args
from urllib.parse import unquote

Operation = Literal["create", "append", "read", "delete", "list", "subscribe", "wake"]
OPERATIONS: tuple[Operation, ...] = get_args(Operation)
ALL = "all"
WILDCARD = "*"
ADMIN = "admin"
PROXY = "proxy"
REVOKE = "revoke"
DELEGATE = "delegate"
PATHLESS_SCOPES = (ADMIN, PROXY, REVOKE, DELEGATE)
TENANTS_PREFIX = "tenants/"
"""The streams of the tenant NAME are under ``tenants/NAME/``."""
OPERATOR_SUBJECT = "operator"
"""The subject of the ``admin`` tokens that commands mint for themselves."""
GATEWAY_SUBJECT = "gateway"
"""The subject of the tokens that gateways mint for themselves."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


def parse_path_scope(text: str) -> tuple[tuple[str, ...], str]:
    """Return the operations and the decoded path of ``OPERATIONS:PATH``, or raise ValueError.

    The wildcard is returned as an empty path, because ``%2A`` decodes to the ordinary path ``*``.
    """
    names, colon, encoded_path = text.partition(":")
    if not colon:
        raise ValueError(
            f"invalid scope {text!r}: expected OPERATION:PATH (such as read:chats/), admin, proxy, revoke or delegate"
        )
    operations = tuple(OPERATIONS if names == ALL else names.split("+"))
    for name in operations:
        if name not in OPERATIONS:
            raise ValueError(
                f"invalid scope {text!r}: unknown operation {name!r}; expected {', '.join(OPERATIONS)} or {ALL}"
            )
    return operations, "" if encoded_path == WILDCARD else _decode_path(text, encoded_path)


def _decode_path(text: str, encoded_path: str) -> str:
    if not encoded_path:
        raise ValueError(f"invalid scope {text!r}: missing path; use {WILDCARD} for all streams")
    if WILDCARD in encoded_path:
        raise ValueError(f"invalid scope {text!r}: to match a prefix, end the path with a slash, such as chats/")
    if " " in encoded_path:
        raise ValueError(f"invalid scope {text!r}: encode spaces as %20")
    try:
        path = unquote(encoded_path, errors="strict")
    except UnicodeDecodeError:
        raise ValueError(f"invalid scope {text!r}: the decoded path is not UTF-8") from None
    if _CONTROL.search(path) or any(part in ("", ".", "..") for part in path.removesuffix("/").split("/")):
        raise ValueError(f"invalid scope {text!r}: {path!r} is not a valid stream path")
    return path
