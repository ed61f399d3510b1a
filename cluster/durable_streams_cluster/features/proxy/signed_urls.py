"""Signed URLs that authorize their bearer to read and abort one response until they expire. No I/O."""

import base64
import hashlib
import hmac
import re
from collections.abc import Sequence
from enum import Enum

_SECONDS = re.compile(r"[0-9]{1,12}")


class SignatureStatus(Enum):
    """The result of verifying a signed URL. For a failure, the enum value is the error code in the 401 response."""

    VALID = "VALID"
    EXPIRED = "SIGNATURE_EXPIRED"
    INVALID = "SIGNATURE_INVALID"


def sign(secret: str, response_id: str, expires: str) -> str:
    """Return the HMAC-SHA256 signature of a response ID and its expiry time (Unix seconds, in decimal)."""
    digest = hmac.digest(secret.encode(), f"{response_id}:{expires}".encode(), hashlib.sha256)
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def verify(secrets: Sequence[str], response_id: str, expires: str, signature: str, now_s: float) -> SignatureStatus:
    """Check that a URL has not expired at Unix time ``now_s``, and that one of ``secrets`` signed it."""
    if _SECONDS.fullmatch(expires) is None or int(expires) <= now_s:
        return SignatureStatus.EXPIRED
    candidate = signature.encode()
    matches = sum(hmac.compare_digest(sign(secret, response_id, expires).encode(), candidate) for secret in secrets)
    return SignatureStatus.VALID if matches else SignatureStatus.INVALID


def is_secret(secrets: Sequence[str], candidate: str) -> bool:
    """Return whether ``candidate`` is one of ``secrets``, using constant-time comparison."""
    return sum(hmac.compare_digest(secret.encode(), candidate.encode()) for secret in secrets) > 0
