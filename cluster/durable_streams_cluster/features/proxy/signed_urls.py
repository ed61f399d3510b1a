"""URLs that grant reading and ending one response to whoever has them, until they expire. Pure."""

import base64
import hashlib
import hmac
import re
from collections.abc import Sequence
from enum import Enum

_SECONDS = re.compile(r"[0-9]{1,12}")


class Verdict(Enum):
    """What there is to say of a signature."""

    GOOD = "GOOD"
    EXPIRED = "SIGNATURE_EXPIRED"
    INVALID = "SIGNATURE_INVALID"


def sign(secret: str, response: str, expires: str) -> str:
    """The signature of a response's id and the Unix second, in decimal, at which it ends."""
    digest = hmac.digest(secret.encode(), f"{response}:{expires}".encode(), hashlib.sha256)
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def verify(secrets: Sequence[str], response: str, expires: str, signature: str, now_s: float) -> Verdict:
    """Whether one of ``secrets`` signed this, and it holds at ``now_s`` (Unix seconds)."""
    if _SECONDS.fullmatch(expires) is None or int(expires) <= now_s:
        return Verdict.EXPIRED
    given = signature.encode()
    matches = sum(hmac.compare_digest(sign(each, response, expires).encode(), given) for each in secrets)
    return Verdict.GOOD if matches else Verdict.INVALID


def is_secret(secrets: Sequence[str], given: str) -> bool:
    """Whether ``given`` is one of ``secrets``."""
    return sum(hmac.compare_digest(each.encode(), given.encode()) for each in secrets) > 0
