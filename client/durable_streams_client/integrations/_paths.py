"""The paths of the adapters' streams."""

import hashlib
import re

_PLAIN_ID = re.compile(r"[\w-][\w.:@-]{0,199}", re.ASCII)


def normalize_prefix(prefix: str) -> str:
    """Return the prefix with one trailing slash, so that ``tenant1`` and ``tenant12`` never share a path."""
    return f"{prefix.strip('/')}/".lstrip("/")


def to_segment(identifier: str) -> str:
    """Return a valid path segment that no other ID maps to: the ID itself, or its hash if it is long or unusual."""
    if _PLAIN_ID.fullmatch(identifier):  # It cannot contain "=", so it never equals a hashed ID.
        return identifier
    return f"sha256={hashlib.sha256(identifier.encode(errors='surrogatepass')).hexdigest()}"
