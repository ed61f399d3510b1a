"""An ordered map from bytes to bytes, stored in a ``RecordLog``.

The map is a copy-on-write crit-bit tree, so a lookup reads O(log n) records however old or absent its key is. A *node*
holds a key, its value and its branches. Branch ``b`` points to the newest node whose key first differs from this key at
bit ``b``. All keys are reachable from the newest node, which is the root. There are two kinds of records:

- A *batch* holds the nodes of one or more updates.
- A *chunk* holds a part of a large value, and repeats the root's address. It has no effect until a node refers to it,
  so an update is atomic. The first record of the stream is a chunk that holds the map's name (the thread ID).
"""

import heapq
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ormsgpack

from durable_streams_client.integrations.langgraph.record_log import RecordLog
from durable_streams_client.types import Offset

CHUNK_BYTES = 512 * 1024
MAX_BATCH_BYTES = 128 * 1024
"""A batch ends with the node that brings it to this size."""
MAX_NODE_VALUE_BYTES = 8 * 1024
"""A larger value is stored in chunks, because lookups of other keys read the node too."""
_SAME_BATCH: Offset = ""
"""The address by which a node refers to its own batch, whose offset is unknown until it has been appended."""
_INVERTED_BITS = str.maketrans("01", "10")

Blob = bytes | list[Offset]
"""Data, or the addresses of the chunks that hold it."""
_Pointer = tuple[Offset, int]
"""The address of a batch, and the index of a node in it."""
_Branch = tuple[int, Offset, int]
"""A bit index, followed by a pointer."""


class _Node(NamedTuple):
    key: bytes
    value: Blob
    branches: list[_Branch]
    """Sorted by the bit index."""


@dataclass
class _Update:
    key: bytes
    change: Callable[[bytes | None], bytes | None]
    stored: dict[bytes, Blob] = field(default_factory=dict)
    """The large values that are already in chunks, so that a conflict does not store them again."""


class StreamMap:
    """A handle to the map for one operation.

    Reads see the map as of the last ``refresh`` or write. Updates take effect in ``commit``. No key may be a prefix of
    another key. An empty value is the same as a missing key.
    """

    def __init__(self, log: RecordLog) -> None:
        self._log = log
        self._root: _Pointer | None = None
        self._batches: dict[Offset, list[Any]] = {}
        self._updates: deque[_Update] = deque()

    async def refresh(self) -> bool:
        """Read the current root, and return whether the stream exists."""
        if not await self._log.refresh():
            return False
        self._advance()
        return True

    async def create(self, name: bytes, ttl_s: int | None) -> None:
        """Create the stream unless it exists, and read the current root."""
        await self._log.create(ormsgpack.packb({"root": None, "data": name}), ttl_s)
        self._advance()

    async def read_name(self) -> bytes:
        """Return the name with which the map was created."""
        return bytes(ormsgpack.unpackb(await self._log.read_first())["data"])

    async def scan(
        self, prefix: bytes, below: bytes | None = None, *, skip_bytes: int = 0
    ) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield the entries whose keys start with ``prefix`` and are less than ``below``, in descending order.

        The range and the order ignore the first ``skip_bytes`` of each key, except that those bytes break ties. Before
        it yields the first entry, the scan reads at least one node for each distinct value of those bytes.
        """
        if self._root is None:
            return
        low = _to_bits(prefix)
        high = _to_bits(below) if below is not None else None
        skip_bits = 8 * skip_bytes

        def is_in_range(bits: str) -> bool:
            """Return whether a key that starts with ``bits`` can be in the range."""
            return (bits.startswith(low) or low.startswith(bits)) and (high is None or bits < high)

        # Each item is a node to yield or a subtree to expand, with its rank and the bits that all its keys start with.
        # Ranks are inverted bits, so greater keys come first, and a subtree comes before any key that it could hold.
        heap: list[tuple[str, str, _Node | _Pointer]] = [("", "", self._root)]
        while heap:
            _, start, item = heapq.heappop(heap)
            if isinstance(item, _Node):
                if item.value:
                    yield item.key, await self.load(item.value)
                continue
            node = await self._read_node(item)
            bits = _to_bits(node.key)
            parts: dict[str, _Node | _Pointer] = {bits: node}
            for bit, address, index in node.branches:
                if bit >= len(start):
                    flipped = "1" if bits[bit] == "0" else "0"
                    parts[bits[:bit] + flipped] = (address, index)
            for part, child in parts.items():
                compared = part[skip_bits:]
                if is_in_range(compared):
                    tie_breaker = part[:skip_bits] if child is node else ""
                    rank = (compared + tie_breaker).translate(_INVERTED_BITS)
                    heapq.heappush(heap, (rank, part, child))

    async def has_held(self, key: bytes) -> bool:
        """Return whether the key has a value, or had one earlier."""
        node, _ = await self._find(key, self._root)
        return node is not None

    def mark_held(self, key: bytes) -> None:
        """Queue an update that makes ``has_held`` true for a key, without changing its value."""
        self._updates.append(_Update(key, lambda current: current or b""))

    def update(self, key: bytes, change: Callable[[bytes], bytes]) -> None:
        """Queue the atomic replacement of a value with ``change(value)``, which is called again after a conflict."""

        def change_or_skip(current: bytes | None) -> bytes | None:
            value = change(current or b"")
            return value if value or current else current

        self._updates.append(_Update(key, change_or_skip))

    async def commit(self) -> None:
        """Apply the queued updates in order, in as few appends as possible."""
        while self._updates:
            update_count, nodes = await self._build_batch()
            if not nodes or await self._try_append({"nodes": nodes}):
                for _ in range(update_count):
                    self._updates.popleft()

    async def store(self, data: bytes, max_inline_bytes: int) -> Blob:
        """Append ``data`` in chunks and return their addresses, or return ``data`` itself if it is small."""
        if len(data) <= max_inline_bytes:
            return data
        addresses = []
        for start in range(0, len(data), CHUNK_BYTES):
            while not await self._try_append({"root": self._root, "data": data[start : start + CHUNK_BYTES]}):
                pass
            addresses.append(self._log.tail)
        return addresses

    async def load(self, blob: Blob) -> bytes:
        """Return the data of a blob."""
        if isinstance(blob, bytes):
            return blob
        return b"".join([ormsgpack.unpackb(await self._log.read(address))["data"] for address in blob])

    async def _build_batch(self) -> tuple[int, list[Any]]:
        """Return the number of queued updates that the next batch covers, and its nodes."""
        base = self._root
        root = base
        nodes: list[Any] = []
        self._batches[_SAME_BATCH] = nodes
        size_bytes = 0
        for update_count, update in enumerate(self._updates):
            if size_bytes >= MAX_BATCH_BYTES:
                return update_count, nodes
            found, branches = await self._find(update.key, root)
            current = await self.load(found.value) if found else None
            value = update.change(current)
            if value is None or value == current:
                continue
            if value not in update.stored:
                update.stored[value] = await self.store(value, MAX_NODE_VALUE_BYTES)
                if self._root != base:  # Appending the chunks has revealed another writer's nodes.
                    return 0, []
            root = (_SAME_BATCH, len(nodes))
            nodes.append((update.key, update.stored[value], branches))
            size_bytes += len(ormsgpack.packb(nodes[-1]))
        return len(self._updates), nodes

    async def _find(self, key: bytes, root: _Pointer | None) -> tuple[_Node | None, list[_Branch]]:
        """Return the key's node, or None if it never had one, and the branches of a new node for that key."""
        branches: list[_Branch] = []
        pointer = root
        first_bit = 0
        while pointer is not None:
            node = await self._read_node(pointer)
            differing_bit = _find_differing_bit(key, node.key)
            branches += [branch for branch in node.branches if first_bit <= branch[0] < differing_bit]
            if node.key == key:
                return node, branches
            branches.append((differing_bit, *pointer))
            pointer = next(((address, index) for bit, address, index in node.branches if bit == differing_bit), None)
            first_bit = differing_bit + 1
        return None, branches

    async def _try_append(self, record: dict[str, Any]) -> bool:
        is_appended = await self._log.try_append(ormsgpack.packb(record))
        self._advance()
        return is_appended

    def _advance(self) -> None:
        record = ormsgpack.unpackb(self._log.newest_payload)
        if "nodes" in record:
            self._batches[self._log.tail] = record["nodes"]
            self._root = (self._log.tail, len(record["nodes"]) - 1)
        elif record["root"] is None:
            self._root = None
        else:
            self._root = tuple(record["root"])

    async def _read_node(self, pointer: _Pointer) -> _Node:
        batch, position = pointer
        if batch not in self._batches:
            self._batches[batch] = ormsgpack.unpackb(await self._log.read(batch))["nodes"]
        key, value, branches = self._batches[batch][position]
        return _Node(key, value, [(bit, address or batch, index) for bit, address, index in branches])


def _find_differing_bit(first: bytes, second: bytes) -> int:
    """Return the index of the first bit in which two keys differ, or their length in bits if they are equal."""
    length = min(len(first), len(second))
    difference = int.from_bytes(first[:length]) ^ int.from_bytes(second[:length])
    return 8 * length - difference.bit_length()


def _to_bits(key: bytes) -> str:
    return f"{int.from_bytes(key):0{8 * len(key)}b}" if key else ""
