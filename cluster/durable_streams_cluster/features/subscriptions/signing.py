"""The Ed25519 keys that sign webhook requests and worker tokens, and their rotation (PROTOCOL 6.5, 7.1).

The keys are stored in a reserved stream, so all nodes share them and they survive restarts. A key is published a day
before it starts signing and for a week after it stops. Receivers that cache the key set thus learn a new key in time,
and can still verify earlier requests.

The key stream is on shard 0. Every other shard stores a copy, so that it can sign and verify while shard 0 is down.
"""

import asyncio
import hashlib
import json
import logging
from collections.abc import Callable, Mapping
from typing import Any

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from durable_streams_client.types import SigningKey
from durable_streams_cluster.api.interface import Page, ReadRejected, StreamService
from durable_streams_cluster.common.errors import ClusterError, Unavailable
from durable_streams_cluster.features.subscriptions.schemas import ALGORITHM, base64url, public_jwk
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import START
from durable_streams_proto.slots import SIGNING_KEY_STREAM

log = logging.getLogger(__name__)

JSON = "application/json"
DAY_MS = 24 * 3_600_000
ROTATION_MS = 90 * DAY_MS
"""Period during which one key is used for signing."""
PUBLISH_BEFORE_MS, PUBLISH_AFTER_MS = DAY_MS, 7 * DAY_MS
ROTATION_RETRY_MS = 60_000
"""Time for which the cached key stays in use after a failed rotation."""
COPY_INTERVAL_S = 3600.0
"""Interval between updates of a shard's copy. It is far below ``PUBLISH_BEFORE_MS``."""
COPY_RETRY_S = 1.0
"""Delay after a failed update of the copy."""


class StoredKey(msgspec.Struct, frozen=True):
    """One message of the key stream. The field names are part of the stored format."""

    secret: bytes
    """The private key: 32 random bytes."""
    created_at_ms: int
    """Creation time, in Unix milliseconds."""


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[StoredKey]).decode


def _decode_page(page: Page | ReadRejected) -> list[StoredKey]:
    return _decode(page.content) if isinstance(page, Page) else []


class Key:
    """A private signing key."""

    def __init__(self, stored: StoredKey) -> None:
        self.stored = stored
        self._private = Ed25519PrivateKey.from_private_bytes(stored.secret)
        public_key = self._private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        # The RFC 7638 thumbprint gives a key the same ID on every node.
        thumbprint = hashlib.sha256(json.dumps(public_jwk(public_key), separators=(",", ":"), sort_keys=True).encode())
        self.id = f"ds_{base64url(thumbprint.digest())[:22]}"
        self.published = SigningKey(self.id, public_key)

    def sign_webhook(self, body: bytes, now_s: int) -> str:
        """Return the value of the ``Webhook-Signature`` header."""
        signed = self._private.sign(b"%d.%b" % (now_s, body))
        return f"t={now_s},kid={self.id},ed25519={base64url(signed)}"

    def issue_token(self, subscription: str, generation: int, expires_s: int) -> str:
        """Issue a worker token for one wake. ``expires_s`` is Unix time."""
        claims = {"sub": subscription, "generation": generation, "exp": expires_s}
        return jwt.encode(claims, self._private, ALGORITHM, {"kid": self.id})

    def verify(self, token: str, now_s: int) -> tuple[str, int]:
        """Return the subscription and the generation of a worker token.

        Raises:
            ValueError: This key did not sign the token, or the token has expired.
        """
        # PyJWT would read the system clock, so expiry is checked below.
        options: Any = dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False)
        try:
            claims: Mapping[str, Any] = jwt.decode(token, self._private.public_key(), [ALGORITHM], options)
            if claims["exp"] <= now_s:
                raise ValueError("the worker token has expired")
            return str(claims["sub"]), int(claims["generation"])
        except (jwt.PyJWTError, KeyError, TypeError) as error:
            raise ValueError("the worker token was not issued by this cluster") from error


class Keyring:
    """One node's view of the cluster's keys. Every method may raise ``ClusterError``."""

    def __init__(self, streams: StreamService, now_ms: Callable[[], int], random_bytes: Callable[[int], bytes]) -> None:
        """Create the keyring. ``now_ms`` returns Unix time, and ``random_bytes`` must be cryptographically secure."""
        self._streams = streams
        self._now_ms = now_ms
        self._random_bytes = random_bytes
        self._keys: list[Key] = []
        """All keys read so far, oldest first."""
        self._offset = START
        self._lock = asyncio.Lock()
        self._next_rotation_attempt_ms = 0

    async def current(self) -> Key:
        """Return the current signing key, and generate its successor if rotation is due."""
        if self._is_next_key_due():
            async with self._lock:
                await self._rotate()
        now_ms = self._now_ms()
        return next((key for key in reversed(self._keys) if self._active_from_ms(key) <= now_ms), self._keys[0])

    async def published(self) -> list[SigningKey]:
        """Return the public keys that a receiver may encounter, oldest first."""
        await self.current()
        now_ms = self._now_ms()
        # A key signs until its successor starts.
        retired_at_ms = [self._active_from_ms(key) for key in self._keys[1:]]
        recent = [
            key for key, end_ms in zip(self._keys, retired_at_ms, strict=False) if end_ms + PUBLISH_AFTER_MS > now_ms
        ]
        return [key.published for key in [*recent, self._keys[-1]]]

    async def find(self, token: str) -> Key | None:
        """Return the key that a token's header names, without verifying the token."""
        try:
            key_id = str(jwt.get_unverified_header(token).get("kid", ""))
        except (jwt.PyJWTError, ValueError):
            return None
        if key_id and self._cached(key_id) is None:
            async with self._lock:
                await self._read()
        return self._cached(key_id)

    async def keep_copy(self, path: str) -> None:
        """Load the copy of the keys at ``path``, on this node's shard, and keep it up to date until cancelled."""
        while True:
            try:
                await self._update_copy(path)
            except ClusterError as error:
                if not (error.retryable or error.maybe_applied):
                    raise
                # This is expected while either shard starts or is down, which the readiness checks report.
                log.debug("failed to copy the signing keys; will retry", extra={"fields": {"error": str(error)}})
                await asyncio.sleep(COPY_RETRY_S)
            else:
                await asyncio.sleep(COPY_INTERVAL_S)

    async def _update_copy(self, path: str) -> None:
        copied = _decode_page(await self._streams.read(path, START))
        if not self._keys:
            self._keys = [Key(stored) for stored in dict.fromkeys(copied)]
        await self.current()
        async with self._lock:
            await self._read()
        # Several nodes may append the same keys. Loading removes the duplicates.
        if missing := [_encode(key.stored) for key in self._keys if key.stored not in copied]:
            await self._streams.create(Create(path, JSON, None, None, False, b"", None))
            await self._streams.append(Append(path, JSON, b",".join(missing), False, None, None))

    async def _rotate(self) -> None:
        if not self._is_next_key_due():
            return  # The previous holder of the lock has done it.
        try:
            await self._read()
            if self._is_next_key_due():
                await self._generate()
        except ClusterError:
            if not self._keys:
                raise
            self._next_rotation_attempt_ms = self._now_ms() + ROTATION_RETRY_MS

    def _cached(self, key_id: str) -> Key | None:
        return next((key for key in self._keys if key.id == key_id), None)

    def _is_next_key_due(self) -> bool:
        if not self._keys:
            return True
        due_ms = self._keys[-1].stored.created_at_ms + ROTATION_MS - PUBLISH_BEFORE_MS
        return max(due_ms, self._next_rotation_attempt_ms) <= self._now_ms()

    def _active_from_ms(self, key: Key) -> int:
        return key.stored.created_at_ms + (PUBLISH_BEFORE_MS if key is not self._keys[0] else 0)

    async def _read(self) -> None:
        page = await self._streams.read(SIGNING_KEY_STREAM, self._offset)
        if self._offset == START:
            self._keys = []  # Keys that came from the copy.
        if isinstance(page, Page):
            self._keys += map(Key, _decode_page(page))
            self._offset = page.next

    async def _generate(self) -> None:
        """Append a new key. The append is conditional, so only one of several racing nodes succeeds."""
        record = _encode(StoredKey(self._random_bytes(32), self._now_ms()))
        if not self._keys:
            await self._streams.create(Create(SIGNING_KEY_STREAM, JSON, None, None, False, b"", None))
        await self._streams.append(Append(SIGNING_KEY_STREAM, JSON, record, False, None, None, self._offset))
        await self._read()
        if not self._keys:
            raise Unavailable("failed to read the cluster's webhook signing keys")
