"""An ordered map from bytes to bytes, stored in one stream.

The map is a copy-on-write crit-bit tree, so a lookup reads O(log n) appends however old or absent its key is. Each
append is one MessagePack record, and its address is the offset at which it ends. There are two kinds of records:

- A *node* holds a key, its value and its branches. Branch ``b`` is the address of the newest node whose key first
  differs from this key at bit ``b``. All keys are reachable from the newest node, which is the root.
- A *chunk* holds a part of a large value, and repeats the root's address. It has no effect until a node refers to it,
  so an update is atomic. The first record of the stream is a chunk that holds the map's name (the thread ID).

Every append is conditional on the tail. That serializes writers, and makes it safe to resend an append.
"""

from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

import ormsgpack

from durable_streams_client.client import Client
from durable_streams_client.errors import OffsetMismatchError, StreamNotFoundError
from durable_streams_client.integrations._writes import ensure_stream, retry_write
from durable_streams_client.types import Offset

CONTENT_TYPE = "application/vnd.durable-streams.map"
CHUNK_BYTES = 512 * 1024
MAX_NODE_VALUE_BYTES = 8 * 1024
"""A larger value is stored in chunks, because lookups of other keys read the node too."""

Blob = bytes | list[Offset]
"""Data, or the addresses of the chunks that hold it."""


class _Node(NamedTuple):
    key: bytes
    value: Blob
    branches: list[tuple[int, Offset]]
    """Pairs of a bit index and an address, sorted by the index."""


class StreamMap:
    """A handle to the map for one operation. It caches the nodes that it reads.

    Reads see the map as of the last ``refresh`` or write. No key may be a prefix of another key. An empty value is the
    same as a missing key.
    """

    def __init__(self, client: Client, path: str) -> None:
        self._stream = client.stream(path, content_type=CONTENT_TYPE)
        self._timeout_s = client.session.timeout()
        self._tail: Offset = ""
        self._root: Offset | None = None
        self._nodes: dict[Offset, _Node] = {}

    async def refresh(self) -> bool:
        """Read the current root, and return whether the stream exists."""
        try:
            page = await self._stream.read(tail=1, limit=1)
        except StreamNotFoundError:
            return False
        if page.content_type != CONTENT_TYPE:
            raise ValueError(
                f"stream {self._stream.path!r} has the content type {page.content_type}, not {CONTENT_TYPE}: "
                "choose a prefix that no other streams use"
            )
        self._advance(page.next_offset, ormsgpack.unpackb(page.data))
        return True

    async def create(self, name: bytes, ttl_s: int | None) -> None:
        """Create the stream unless it exists, and read the current root."""
        header = ormsgpack.packb({"root": None, "data": name})
        await ensure_stream(self._stream, ttl_s, self._timeout_s, header)
        if not await self.refresh():
            raise StreamNotFoundError(f"stream {self._stream.path!r} was deleted directly after its creation")

    async def read_name(self) -> bytes:
        """Return the name with which the map was created."""
        return bytes(ormsgpack.unpackb((await self._stream.read(limit=1)).data)["data"])

    async def scan(self, prefix: bytes, below: bytes | None = None) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield the entries whose keys start with ``prefix`` and are less than ``below``, in descending order."""
        low = _to_bits(prefix)
        high = _to_bits(below) if below is not None else None

        def is_in_range(bits: str) -> bool:
            """Return whether a key that starts with ``bits`` can be in the range."""
            return (bits.startswith(low) or low.startswith(bits)) and (high is None or bits < high)

        async def walk(address: Offset, first_bit: int) -> AsyncIterator[_Node]:
            node = await self._read_node(address)
            bits = _to_bits(node.key)
            subtrees = {bits[:b] + "10"[int(bits[b])]: child for b, child in node.branches if b >= first_bit}
            for start in sorted(filter(is_in_range, [bits, *subtrees]), reverse=True):
                if start == bits:
                    yield node
                else:
                    async for descendant in walk(subtrees[start], len(start)):
                        yield descendant

        if self._root is not None:
            async for node in walk(self._root, 0):
                if node.value:
                    yield node.key, await self.load(node.value)

    async def has_held(self, key: bytes) -> bool:
        """Return whether the key has a value, or had one earlier."""
        value, _ = await self._find(key)
        return value is not None

    async def mark_held(self, key: bytes) -> None:
        """Make ``has_held`` true for a key, without changing its value."""
        while True:
            value, branches = await self._find(key)
            if value is not None or await self._try_append(_Node(key, b"", branches)._asdict()):
                return

    async def update(self, key: bytes, change: Callable[[bytes], bytes]) -> None:
        """Atomically replace a key's value with ``change(value)``, which is called again after a conflict."""
        stored: tuple[bytes, Blob] | None = None
        while True:
            found, branches = await self._find(key)
            current = found or b""
            value = change(current)
            if value == current:
                return
            if stored is None or stored[0] != value:
                # Appending chunks can reveal a newer root, so the key is looked up again afterwards.
                stored = value, await self.store(value, MAX_NODE_VALUE_BYTES)
            elif await self._try_append(_Node(key, stored[1], branches)._asdict()):
                return

    async def store(self, data: bytes, max_inline_bytes: int) -> Blob:
        """Append ``data`` in chunks and return their addresses, or return ``data`` itself if it is small."""
        if len(data) <= max_inline_bytes:
            return data
        addresses = []
        for start in range(0, len(data), CHUNK_BYTES):
            while not await self._try_append({"root": self._root, "data": data[start : start + CHUNK_BYTES]}):
                pass
            addresses.append(self._tail)
        return addresses

    async def load(self, blob: Blob) -> bytes:
        """Return the data of a blob."""
        if isinstance(blob, bytes):
            return blob
        return b"".join([(await self._read_record(address))["data"] for address in blob])

    async def _find(self, key: bytes) -> tuple[bytes | None, list[tuple[int, Offset]]]:
        """Return the key's value, or None if it never had one, and the branches of a new node for that key."""
        bits = _to_bits(key)
        branches: list[tuple[int, Offset]] = []
        address = self._root
        first_bit = 0
        while address is not None:
            node = await self._read_node(address)
            pairs = enumerate(zip(bits, _to_bits(node.key), strict=False))
            differing_bit = next((b for b, (ours, theirs) in pairs if ours != theirs), len(bits))
            branches += [(b, child) for b, child in node.branches if first_bit <= b < differing_bit]
            if node.key == key:
                return await self.load(node.value), branches
            branches.append((differing_bit, address))
            address = dict(node.branches).get(differing_bit)
            first_bit = differing_bit + 1
        return None, branches

    async def _try_append(self, record: dict[str, Any]) -> bool:
        """Append a record at the known tail exactly once. If another writer was first, refresh and return False."""
        body = ormsgpack.packb(record)

        async def attempt() -> bool:
            try:
                address = (await self._stream.append(body, if_match=self._tail)).next_offset
            except OffsetMismatchError:
                newest = await self._stream.read(tail=1, limit=1)
                # The record at the old tail may be from an earlier attempt. Read it after `newest`: if the stream has
                # been recreated, this read fails, and `newest`, which belongs to the new stream, is never used.
                winner = await self._stream.read(self._tail, limit=1)
                if winner.data != body:
                    self._advance(newest.next_offset, ormsgpack.unpackb(newest.data))
                    return False
                address = winner.next_offset
            self._advance(address, record)
            return True

        return await retry_write(attempt, self._timeout_s)

    def _advance(self, tail: Offset, record: dict[str, Any]) -> None:
        self._tail = tail
        self._root = record.get("root", tail)
        if "key" in record:
            self._nodes[tail] = _Node(**record)

    async def _read_node(self, address: Offset) -> _Node:
        if address not in self._nodes:
            self._nodes[address] = _Node(**await self._read_record(address))
        return self._nodes[address]

    async def _read_record(self, address: Offset) -> Any:
        return ormsgpack.unpackb((await self._stream.read(tail=1, before=address)).data)


def _to_bits(key: bytes) -> str:
    return "".join(f"{byte:08b}" for byte in key)
