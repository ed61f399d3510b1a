"""The keys that a cluster signs with: the same on every node, and after a restart (PROTOCOL 6.5).

They are in a stream that no client reads. A new one is made now and then. It is told for a while before it signs, and
for a while after it did: whoever keeps a copy of the list has time to see it, and can still check what was sent before.

What a cluster signs with: webhooks, and the tokens by which workers answer (PROTOCOL 6.5, 7.1). Pure.
"""

import asyncio
import base64
import hashlib
import json
from collections.abc import Callable, Mapping
from typing import Any

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from durable_streams_cluster.api.interface import Page, Streams
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import RESERVED
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import START

ALGORITHM = "EdDSA"


class StoredKey(msgspec.Struct, frozen=True):
    """As it is kept, in a stream that no client reads."""

    secret: bytes
    """32 bytes, at random."""
    made_ms: int
    """Unix."""


class Key:
    """One that signs."""

    def __init__(self, stored: StoredKey) -> None:
        self.stored = stored
        self._private = Ed25519PrivateKey.from_private_bytes(stored.secret)
        public = self._private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        self._public = {"crv": "Ed25519", "kty": "OKP", "x": _text(public)}
        # RFC 7638: the same key has the same name wherever it is told.
        thumbprint = hashlib.sha256(json.dumps(self._public, separators=(",", ":"), sort_keys=True).encode())
        self.id = f"ds_{_text(thumbprint.digest())[:22]}"

    @property
    def published(self) -> dict[str, str]:
        """As a JWK."""
        return {**self._public, "kid": self.id, "use": "sig", "alg": ALGORITHM}

    def signature(self, body: bytes, now_s: int) -> str:
        """The header ``Webhook-Signature``."""
        signed = self._private.sign(b"%d.%b" % (now_s, body))
        return f"t={now_s},kid={self.id},ed25519={_text(signed)}"

    def token(self, subscription: str, generation: int, until_s: int) -> str:
        """What lets a worker speak of a wake, until then (Unix seconds)."""
        claims = {"sub": subscription, "generation": generation, "exp": until_s}
        return jwt.encode(claims, self._private, ALGORITHM, {"kid": self.id})

    def opened(self, token: str, now_s: int) -> tuple[str, int]:
        """Of which subscription and generation a token is. Raises ValueError: it is none of this key's, or is over."""
        # The time is an argument, and the library would ask the clock.
        options: Any = dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False)
        try:
            claims: Mapping[str, Any] = jwt.decode(token, self._private.public_key(), [ALGORITHM], options)
            if claims["exp"] <= now_s:
                raise ValueError("it is over")
            return str(claims["sub"]), int(claims["generation"])
        except (jwt.PyJWTError, KeyError, TypeError) as error:
            raise ValueError("it was not made here") from error


def key_of(token: str) -> str:
    """The name of the key that a token says it was signed with; empty: it says none."""
    try:
        return str(jwt.get_unverified_header(token).get("kid", ""))
    except (jwt.PyJWTError, ValueError):
        return ""


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


LOG = f"{RESERVED}signing-keys"
JSON = "application/json"
DAY_MS = 24 * 3_600_000
LASTS_MS = 90 * DAY_MS
"""So long a key signs."""
TOLD_BEFORE_MS, TOLD_AFTER_MS = DAY_MS, 7 * DAY_MS
"""And so long it is told of before and after that."""

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[StoredKey]).decode


class Keyring:
    """Of one node. Every call may raise ``ClusterError``."""

    def __init__(self, streams: Streams, now_ms: Callable[[], int], draw: Callable[[int], bytes]) -> None:
        """``now_ms``: wall time, Unix; ``draw``: so many random bytes that nobody can guess."""
        self._streams = streams
        self._now_ms = now_ms
        self._draw = draw
        self._keys: list[Key] = []
        """The oldest first."""
        self._offset = START
        self._reading = asyncio.Lock()

    async def current(self) -> Key:
        """The one that signs now; made if there is none."""
        if self._is_old():
            async with self._reading:
                await self._read()
                if self._is_old():
                    await self._make()
        now_ms = self._now_ms()
        return next((key for key in reversed(self._keys) if self._signs_from(key) <= now_ms), self._keys[0])

    async def published(self) -> list[dict[str, str]]:
        """All that may be met, as a JWK set has them."""
        await self.current()
        now_ms = self._now_ms()
        # A key signs until the next one does.
        ends = [self._signs_from(key) for key in self._keys[1:]]
        told = [key for key, end_ms in zip(self._keys, ends, strict=False) if end_ms + TOLD_AFTER_MS > now_ms]
        return [key.published for key in [*told, self._keys[-1]]]

    async def named(self, token: str) -> Key | None:
        """The key that a token says it was signed with."""
        name = key_of(token)
        found = self._find(name)
        if found is None and name:
            async with self._reading:
                await self._read()
            found = self._find(name)
        return found

    def _find(self, name: str) -> Key | None:
        return next((key for key in self._keys if key.id == name), None)

    def _is_old(self) -> bool:
        """Whether it is time to tell of another one."""
        return not self._keys or self._keys[-1].stored.made_ms + LASTS_MS - TOLD_BEFORE_MS <= self._now_ms()

    def _signs_from(self, key: Key) -> int:
        return key.stored.made_ms + (TOLD_BEFORE_MS if key is not self._keys[0] else 0)

    async def _read(self) -> None:
        page = await self._streams.read(LOG, self._offset)
        if isinstance(page, Page):
            self._keys += [Key(stored) for body in page.bodies for stored in _decode(b"[%b]" % body)]
            self._offset = page.next

    async def _make(self) -> None:
        """Whoever comes first makes it."""
        new = _encode(StoredKey(self._draw(32), self._now_ms()))
        if not self._keys:
            await self._streams.create(Create(LOG, JSON, None, None, False, b"", None))
        await self._streams.append(Append(LOG, JSON, new, False, None, None, self._offset))
        await self._read()
        if not self._keys:
            raise Unavailable("the keys of this cluster cannot be read")
