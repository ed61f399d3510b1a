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
from functools import lru_cache
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from durable_streams_client.types import SigningKey
from durable_streams_cluster.api.interface import Page, StreamService
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.common.errors import ClusterError, Unavailable
from durable_streams_cluster.common.formats import EncodedStruct, decode_json, encode_json
from durable_streams_cluster.features.subscriptions.schemas import ALGORITHM, base64url, public_jwk
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_proto.slots import SIGNING_KEY_STREAM

log = logging.getLogger(__name__)

JSON = "application/json"
DAY_MS = 24 * 3_600_000
ROTATION_MS = 90 * DAY_MS
"""Period during which one key is used for signing."""
PUBLISH_BEFORE_MS = DAY_MS
PUBLISH_AFTER_MS = 7 * DAY_MS
REFRESH_INTERVAL_S = 3600.0
"""Interval at which a node reads the key stream and rotates the key if due. It is far below ``PUBLISH_BEFORE_MS``."""
REFRESH_RETRY_S = 1.0
"""Delay after a failed refresh."""
MAX_CACHED_TOKENS = 1024
"""Number of decoded worker tokens that each cache keeps. A worker sends the same token with every message."""


class StoredKey(EncodedStruct, frozen=True):
    """One message of the key stream. The field names are part of the stored format."""

    secret: bytes
    """The private key: 32 random bytes."""
    created_at_ms: int
    """Creation time, in Unix milliseconds."""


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
        jwk = public_jwk(public_key)
        self._public_jwk = jwt.PyJWK(jwk, ALGORITHM)
        self._private_jwk = jwt.PyJWK(jwk | {"d": base64url(stored.secret)}, ALGORITHM)
        self._decode_cached = lru_cache(MAX_CACHED_TOKENS)(self._decode)

    def sign_webhook(self, body: bytes, now_s: int) -> str:
        """Return the value of the ``Webhook-Signature`` header."""
        signed = self._private.sign(b"%d.%b" % (now_s, body))
        return f"t={now_s},kid={self.id},ed25519={base64url(signed)}"

    def issue_token(self, subscription: str, generation: int, expires_s: int) -> str:
        """Issue a worker token for one wake. ``expires_s`` is Unix time."""
        claims = {"sub": subscription, "generation": generation, "exp": expires_s}
        return jwt.encode(claims, self._private_jwk, ALGORITHM, {"kid": self.id})

    def verify(self, token: str, now_s: int) -> tuple[str, int]:
        """Return the subscription and the generation of a worker token.

        Raises:
            ValueError: This key did not sign the token, or the token has expired.
        """
        subscription, generation, expires_s = self._decode_cached(token)
        if expires_s <= now_s:
            raise ValueError("the worker token has expired")
        return subscription, generation

    def _decode(self, token: str) -> tuple[str, int, int]:
        # PyJWT would read the system clock, so the caller checks the expiry.
        options: Any = dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False)
        try:
            claims: Mapping[str, Any] = jwt.decode(token, self._public_jwk, [ALGORITHM], options)
            return str(claims["sub"]), int(claims["generation"]), int(claims["exp"])
        except (jwt.PyJWTError, KeyError, TypeError) as error:
            raise ValueError("the worker token was not issued by this cluster") from error


@lru_cache(MAX_CACHED_TOKENS)
def _read_key_id(token: str) -> str:
    return str(jwt.get_unverified_header(token).get("kid", ""))


class Keyring:
    """One node's view of the cluster's keys. Every method may raise ``ClusterError``.

    A request waits for shard 0 only if this node's shard has never had a key. Rotation happens in :meth:`run`.

    Args:
        streams: The streams of all shards.
        now_ms: Returns Unix time.
        random_bytes: Must be cryptographically secure.
        copy_path: The path of the copy on this node's shard. None on shard 0.
    """

    def __init__(
        self,
        streams: StreamService,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        copy_path: str | None = None,
    ) -> None:
        self._streams = streams
        self._now_ms = now_ms
        self._random_bytes = random_bytes
        self._copy_path = copy_path
        self._keys: list[Key] = []
        """The keys for signing and publishing, oldest first. This node's shard stores each if it is writable."""
        self._keys_by_id: dict[str, Key] = {}
        """Every key that this node has read."""
        self._has_keys = asyncio.Event()
        self._load_lock = asyncio.Lock()

    async def current(self) -> Key:
        """Return the current signing key. Generate one if the cluster has none."""
        if not self._keys:
            await self._load()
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
            key_id = _read_key_id(token)
        except jwt.PyJWTError, ValueError:
            return None
        if key_id and key_id not in self._keys_by_id:
            # The token was issued on the subscription's shard, which stores a key before it signs with it.
            stored, _ = await self._read(self._copy_path or SIGNING_KEY_STREAM)
            if not stored and self._copy_path is not None:  # A split has created this shard, which has no copy yet.
                await self._read(SIGNING_KEY_STREAM)
        return self._keys_by_id.get(key_id)

    async def run(self) -> None:
        """Refresh the keys periodically until cancelled. Shard 0 starts only once a request has needed a key."""
        if self._copy_path is None:
            await self._has_keys.wait()
        while True:
            try:
                await self.refresh()
            except ClusterError as error:
                if not (error.retryable or error.maybe_applied):
                    raise
                # This is expected while either shard starts or is down, which the readiness checks report.
                log.debug("failed to refresh the signing keys; will retry", extra={"fields": {"error": str(error)}})
                await asyncio.sleep(REFRESH_RETRY_S)
            else:
                await asyncio.sleep(REFRESH_INTERVAL_S)

    async def refresh(self) -> None:
        """Read the key stream, append a new key if one is due, and update this shard's copy."""
        keys, tail = await self._read(SIGNING_KEY_STREAM)
        if not keys or keys[-1].stored.created_at_ms + ROTATION_MS - PUBLISH_BEFORE_MS <= self._now_ms():
            # The append is conditional, so only one of several racing nodes succeeds.
            await self._append(SIGNING_KEY_STREAM, [StoredKey(self._random_bytes(32), self._now_ms())], tail)
            keys, _ = await self._read(SIGNING_KEY_STREAM)
            if not keys:
                raise Unavailable("failed to read the deployment's webhook signing keys")
        if self._copy_path is not None:
            copied, _ = await self._read(self._copy_path, linearizable=False)
            if missing := [key.stored for key in keys if key not in copied]:
                await self._append(self._copy_path, missing, None)
                copied, _ = await self._read(self._copy_path)
                if any(key not in copied for key in keys):
                    raise Unavailable("failed to copy the deployment's webhook signing keys to this shard")
        self._keys = keys
        self._has_keys.set()

    async def _load(self) -> None:
        """Load the first keys from this node's shard, or else from shard 0."""
        async with self._load_lock:
            # Try without a read barrier first, which works while this node's shard has no quorum.
            for linearizable in (False, True):
                if not self._keys:
                    stored, _ = await self._read(self._copy_path or SIGNING_KEY_STREAM, linearizable=linearizable)
                    self._keys = self._keys or stored
            if not self._keys:
                try:
                    await self.refresh()
                except Unavailable:
                    # After a split, a shard is read-only and has no copy. Use the keys that were read from shard 0.
                    if not self._keys_by_id:
                        raise
                    self._keys = list(self._keys_by_id.values())
        self._has_keys.set()

    def _active_from_ms(self, key: Key) -> int:
        return key.stored.created_at_ms + (PUBLISH_BEFORE_MS if key is not self._keys[0] else 0)

    async def _read(self, path: str, *, linearizable: bool = True) -> tuple[list[Key], Offset]:
        """Return the keys in a stream and its tail offset. Omit duplicates: several nodes may copy the same key."""
        page = await self._streams.read(path, START, linearizable=linearizable)
        release_page()  # The page is decoded at once, and the task may run for long.
        if not isinstance(page, Page):
            return [], START
        keys = map(Key, dict.fromkeys(decode_json(page.content, list[StoredKey], "a stored signing key")))
        return [self._keys_by_id.setdefault(key.id, key) for key in keys], page.next

    async def _append(self, path: str, keys: list[StoredKey], if_match: Offset | None) -> None:
        await self._streams.submit(Create(path, JSON, None, None, False, b"", None))
        await self._streams.submit(Append(path, JSON, b",".join(map(encode_json, keys)), False, None, None, if_match))
