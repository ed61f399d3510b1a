"""The interface of the cold tier's object store, and the encryption of the blocks in it."""

from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.formats import encode_msgpack
from durable_streams_cluster.streams.objects import BlockId, ColdExtent

KEY_BYTES = 32
_NONCE = bytes(12)  # A constant nonce is safe, because each key encrypts only one block.
_PROBE_PREFIX = "access-check"


class BucketRefused(Unavailable):
    """The bucket does not exist, or it rejected the credentials."""


class Bucket(Protocol):
    """An object store. Paths are relative to its URL.

    Every method ends in bounded time, and raises ``Unavailable`` if its request fails. A failed ``put`` or ``delete``
    may still take effect later.
    """

    async def put(self, path: str, content: bytes) -> None:
        """Store an object atomically and durably."""
        ...

    async def get(self, path: str, start: int, end: int) -> bytes:
        """Return a nonempty byte range of an object, or as much of it as exists. A missing object counts as empty."""
        ...

    async def list_paths(self, prefix: str) -> list[str]:
        """Return the paths of the objects under ``prefix/``."""
        ...

    async def delete(self, path: str) -> None:
        """Delete an object, if it exists."""
        ...


async def check_access(bucket: Bucket) -> None:
    """Try each kind of request with a temporary object. Raises ``BucketRefused`` or ``Unavailable``."""
    path = f"{_PROBE_PREFIX}/probe"
    await bucket.list_paths(_PROBE_PREFIX)  # This comes first, because some stores create a missing bucket on a put.
    await bucket.put(path, b"probe")
    await bucket.get(path, 0, 1)
    await bucket.delete(path)


def encrypt_block(key: bytes, block: BlockId, encoded: bytes) -> bytes:
    """Encrypt an encoded block with AES-GCM. The tag also covers the block's stream and range."""
    return AESGCM(key).encrypt(_NONCE, encoded, encode_msgpack(block))


def decrypt_block(extent: ColdExtent, content: bytes, content_offset: int = 0) -> bytes | None:
    """Return the encoded block of an extent, or None if it is damaged or missing.

    ``content`` is the part of the extent's object that starts at the byte ``content_offset``.
    """
    encrypted = memoryview(content)[extent.object_offset - content_offset :][: extent.size]
    try:
        return AESGCM(extent.key).decrypt(_NONCE, encrypted, encode_msgpack(extent.block))
    except InvalidTag:
        return None
