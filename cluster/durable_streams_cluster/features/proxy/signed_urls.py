"""Signed URLs that authorize their bearer to read and abort one response until they expire. No I/O."""

import base64
import hashlib
import hmac
import re
from collections.abc import Sequence
from enum import Enum

_SECONDS = re.compile(r"[0-9]{1,12}")


class Verdict(Enum):
    """The result of verifying a signed URL. The value of a failure is its HTTP error code."""

    GOOD = "VALID"
    EXPIRED = "SIGNATURE_EXPIRED"
    INVALID = "SIGNATURE_INVALID"


def sign(secret: str, response: str, expires: str) -> str:
    """Return the HMAC-SHA256 signature of a response ID and its expiry time (Unix seconds, in decimal)."""
    digest = hmac.digest(secret.encode(), f"{response}:{expires}".encode(), hashlib.sha256)
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def verify(secrets: Sequence[str], response: str, expires: str, signature: str, now_s: float) -> Verdict:
    """Check that a URL has not expired at Unix time ``now_s``, and that one of ``secrets`` signed it."""
    if _SECONDS.fullmatch(expires) is None or int(expires) <= now_s:
        return Verdict.EXPIRED
    given = signature.encode()
    matches = sum(hmac.compare_digest(sign(each, response, expires).encode(), given) for each in secrets)
    return Verdict.GOOD if matches else Verdict.INVALID


def is_secret(secrets: Sequence[str], given: str) -> bool:
    """Return whether ``given`` is one of ``secrets``, using constant-time comparison."""
    return sum(hmac.compare_digest(each.encode(), given.encode()) for each in secrets) > 0
