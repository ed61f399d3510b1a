"""The checkpoints and pending writes of LangGraph threads, in serialized form.

A thread is one ``StreamMap`` with all its namespaces, so it is deleted or expires as a whole. A key consists of the
hash of the namespace, the checkpoint ID, and the hash of a task ID, which is all zeros for the checkpoint itself. A
descending scan therefore yields the newest checkpoint of a namespace first, directly after its pending writes.

A run must not restore a deleted thread, so every write names its *anchor*: the checkpoint whose state it continues.
Only a write without an anchor can always create a thread. LangGraph also saves pending writes and subgraphs before the
first checkpoint of a new thread. Checkpoint IDs sort by time, so the store recognizes those writes by an anchor that is
newer than the lookup in which their run found no thread. A store that has no record of that lookup rejects them.

An older run can have new anchors too: with ``durability="exit"``, LangGraph does not save them, and a subgraph may load
the checkpoint of a newer run. A write therefore also names a *witness*: a checkpoint that its run has loaded or saved,
and that the thread must have held.

A write that copies a thread from another checkpointer has neither, so its checkpoints can arrive in any order.
"""

import asyncio
import contextlib
import hashlib
import os
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import ormsgpack
from langgraph.checkpoint.base.id import uuid6

from durable_streams_client.client import Client
from durable_streams_client.errors import OutcomeUnknownError, OverloadedError, StreamNotFoundError, UnavailableError
from durable_streams_client.integrations._paths import normalize_prefix, to_segment
from durable_streams_client.integrations.langgraph.record_log import CONTENT_TYPE, RecordCache, RecordLog
from durable_streams_client.integrations.langgraph.stream_map import Blob, StreamMap
from durable_streams_client.streams.keep_alive import KeepAlive

MAX_INLINE_VALUE_BYTES = 256
"""A channel value up to this size is repeated in each checkpoint, which is cheaper than a request to load it."""
MAX_OBSERVED_THREADS = 10_000
"""The number of recently used threads whose observations a store keeps."""
_HASH_BYTES = 16
_CHECKPOINT_SUFFIX = bytes(_HASH_BYTES)

Serialized = tuple[str, bytes]
"""The result of a LangGraph serializer: a format name and the data."""


class Write(NamedTuple):
    """A pending write. The field order is the order in which LangGraph applies writes."""

    task_path: str
    task_id: str
    position: int
    """The position among the task's writes. Negative for errors and interrupts, which replace earlier ones."""
    channel: str
    encoding: str
    data: bytes


@dataclass(frozen=True)
class StoredCheckpoint:
    """A checkpoint whose large channel values have not been loaded."""

    namespace: str
    id: str
    parent_id: str | None
    checkpoint: Serialized
    """The checkpoint without its channel values."""
    metadata: Serialized
    versions: Mapping[str, Any]
    values: Mapping[str, tuple[str, Blob]]
    delta_channels: list[str]
    """The channels that LangGraph rebuilds from the writes of this checkpoint's ancestors."""


class Anchor(NamedTuple):
    """The checkpoint whose state a write continues. Anchors sort by age."""

    checkpoint_id: str
    namespace: str
    is_stored: bool = False
    """Whether LangGraph has certainly saved the checkpoint before this write."""


@dataclass(slots=True)
class _Observations:
    """The state of one thread, as this store last observed it. Times are encoded as checkpoint IDs."""

    last_used_id: str
    """The time of the last lookup or write."""
    missing_since_id: str = ""
    """The time at which the thread was missing. A run with an older anchor has state of an earlier thread."""
    allows_creation: bool = False
    """Whether a new run may have found the thread missing, and the store has not seen the thread since."""
    has_root_graph: bool = False
    """Whether an outermost graph uses the thread. A subgraph can also run in a thread of its own."""


class Thread:
    """A handle to one thread for one operation. Its changes take effect when ``ThreadStore.write`` commits them."""

    def __init__(self, thread_id: str, entries: StreamMap) -> None:
        self.id = thread_id
        self._entries = entries
        self._held_keys: set[bytes] = set()
        """The anchors that were found. The writes of a batch usually share theirs."""

    def scan(
        self, namespace: str | None = None, checkpoint_id: str | None = None, before_id: str | None = None
    ) -> AsyncIterator[tuple[StoredCheckpoint, list[Write]]]:
        """Yield checkpoints with their pending writes, newest first. None selects every namespace or ID."""
        start = b"" if namespace is None else _hash(namespace)
        prefix = start + _encode_id(checkpoint_id) if checkpoint_id else start
        below = start + _encode_id(before_id) if before_id else None
        return self._scan(prefix, below, skip_bytes=_HASH_BYTES if namespace is None else 0)

    async def scan_ancestors(
        self, stored: StoredCheckpoint, channels: Collection[str]
    ) -> AsyncIterator[tuple[StoredCheckpoint, list[Write], set[str]]]:
        """Yield the ancestors that rebuild delta channels, newest first, each with the channels that need it."""
        remaining = set(channels)
        visited = {stored.id}
        while remaining and stored.parent_id and stored.parent_id not in visited:
            visited.add(stored.parent_id)
            parent = await anext(self.scan(stored.namespace, stored.parent_id), None)
            if parent is None:
                return
            stored, writes = parent
            yield stored, writes, remaining
            remaining = remaining - stored.values.keys()

    async def get(self, namespace: str, checkpoint_id: str) -> StoredCheckpoint | None:
        """Return a checkpoint without reading its pending writes."""
        item = await anext(self._scan(_checkpoint_key(namespace, checkpoint_id)), None)
        return item[0] if item else None

    async def has_held(self, anchor: Anchor) -> bool:
        """Return whether the anchor was stored in this thread, even if it has been pruned since."""
        key = _checkpoint_key(anchor.namespace, anchor.checkpoint_id)
        if key not in self._held_keys and await self._entries.has_held(key):
            self._held_keys.add(key)
        return key in self._held_keys

    async def starts_after(self, anchor: Anchor) -> bool:
        """Return whether the anchor's namespace has checkpoints, and none of them is older than the anchor."""
        if await anext(self.scan(anchor.namespace, before_id=anchor.checkpoint_id), None):
            return False
        return await anext(self.scan(anchor.namespace), None) is not None

    async def load_value(self, stored: StoredCheckpoint, channel: str) -> Serialized:
        """Return a checkpoint's value of one channel."""
        encoding, blob = stored.values[channel]
        return encoding, await self._entries.load(blob)

    async def store_value(self, value: Serialized) -> tuple[str, Blob]:
        """Store a channel value, and return the reference to put into ``StoredCheckpoint.values``."""
        return value[0], await self._entries.store(value[1], MAX_INLINE_VALUE_BYTES)

    def mark_held(self, namespace: str, checkpoint_id: str) -> None:
        """Accept a checkpoint as an anchor, although it was pruned or has not been copied."""
        self._entries.mark_held(_checkpoint_key(namespace, checkpoint_id))

    def put(self, stored: StoredCheckpoint) -> None:
        """Add or replace a checkpoint."""
        self._update(stored.namespace, stored.id, None, lambda _: ormsgpack.packb(stored))

    def put_writes(self, namespace: str, checkpoint_id: str, task_id: str, writes: list[Write]) -> None:
        """Add the writes of one task. The checkpoint need not exist yet, because LangGraph saves both concurrently."""

        def merge(current: bytes) -> bytes:
            merged = {write.position: write for write in _decode_writes(current)}
            merged |= {write.position: write for write in writes if write.position < 0 or write.position not in merged}
            return ormsgpack.packb([tuple(write) for write in merged.values()])

        self._update(namespace, checkpoint_id, task_id, merge)

    def delete(self, stored: StoredCheckpoint, writes: list[Write]) -> None:
        """Delete a checkpoint, and then its writes, so that it never appears without them."""
        for task_id in (None, *{write.task_id for write in writes}):
            self._update(stored.namespace, stored.id, task_id, lambda _: b"")

    async def prune(self) -> None:
        """Delete all but the latest checkpoint of each namespace and the ancestors that its delta channels need."""
        kept: dict[str, set[str]] = {}
        async for stored, writes in self._scan(b""):
            if stored.namespace not in kept:
                ancestors = self.scan_ancestors(stored, stored.delta_channels)
                kept[stored.namespace] = {ancestor.id async for ancestor, _, _ in ancestors}
            elif stored.id not in kept[stored.namespace]:
                self.delete(stored, writes)

    async def copy_from(self, source: Thread) -> None:
        """Copy all checkpoints, oldest first, so that an interrupted copy is an earlier state of the source."""
        copies: dict[str, tuple[str, Blob]] = {}
        for stored, writes in reversed([item async for item in source.scan()]):
            values = dict(stored.values)
            for channel, (_, blob) in stored.values.items():
                if isinstance(blob, list):
                    if blob[0] not in copies:
                        copies[blob[0]] = await self.store_value(await source.load_value(stored, channel))
                    values[channel] = copies[blob[0]]
            if stored.parent_id:  # The parent may have been pruned, but it remains the anchor of new siblings.
                self.mark_held(stored.namespace, stored.parent_id)
            for task_id in {write.task_id for write in writes}:
                self.put_writes(stored.namespace, stored.id, task_id, [w for w in writes if w.task_id == task_id])
            self.put(replace(stored, values=values))

    async def _scan(
        self, prefix: bytes, below: bytes | None = None, *, skip_bytes: int = 0
    ) -> AsyncIterator[tuple[StoredCheckpoint, list[Write]]]:
        writes: dict[bytes, list[Write]] = {}
        async for key, value in self._entries.scan(prefix, below, skip_bytes=skip_bytes):
            checkpoint_key = key[:-_HASH_BYTES]
            if key.endswith(_CHECKPOINT_SUFFIX):
                yield StoredCheckpoint(**ormsgpack.unpackb(value)), sorted(writes.pop(checkpoint_key, []))
            else:
                writes.setdefault(checkpoint_key, []).extend(_decode_writes(value))

    def _update(
        self, namespace: str, checkpoint_id: str, task_id: str | None, change: Callable[[bytes], bytes]
    ) -> None:
        suffix = _CHECKPOINT_SUFFIX if task_id is None else _hash(task_id)
        self._entries.update(_key_prefix(namespace, checkpoint_id) + suffix, change)


class _QueuedWrite(NamedTuple):
    action: Callable[[Thread], Awaitable[None]]
    anchor: Anchor | None
    witness: Anchor | None
    done: asyncio.Future[None]

    def finish(self, error: Exception | None = None) -> None:
        if self.done.done():
            return
        if error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(error)


class ThreadStore:
    """The threads under one path prefix. It must be used on the client's event loop."""

    def __init__(self, client: Client, prefix: str, ttl_s: int | None) -> None:
        self._client = client
        self._prefix = normalize_prefix(prefix)
        self._ttl_s = ttl_s
        self._cache = RecordCache()
        self._queues: dict[tuple[int, str], list[_QueuedWrite]] = {}
        """The waiting writes by process and thread ID. A forked child does not inherit the tasks that commit them."""
        self._committers: set[asyncio.Task[None]] = set()
        self._observations: OrderedDict[str, _Observations] = OrderedDict()
        """The observations by stream path, least recently used first."""
        self._forgotten_id = ""
        """The last use of any thread whose observations were evicted."""

    async def open(self, thread_id: str) -> Thread | None:
        """Return the current state of a thread, or None if it does not exist."""
        entries = self._open_map(self._to_path(thread_id))
        return Thread(thread_id, entries) if await entries.refresh() else None

    async def look_up(self, thread_id: str, namespace: str) -> Thread | None:
        """Open a thread for a graph that may be starting a run. If the thread is missing, that run can create it."""
        thread = await self.open(thread_id)
        observed = self._get_observations(thread_id)
        if not namespace:
            observed.has_root_graph = True
        if thread is not None:
            observed.allows_creation = False
        elif not observed.allows_creation:
            if not namespace:
                observed.missing_since_id = _now_id()
                observed.allows_creation = True
            elif not observed.has_root_graph:
                # The anchor will be a checkpoint of the outer graph, which is older than this lookup.
                observed.missing_since_id = observed.last_used_id
                observed.allows_creation = True
        observed.last_used_id = _now_id()
        return thread

    def keep_alive(self, thread_id: str) -> KeepAlive:
        """Return a renewal of the thread's TTL, which has not started yet."""
        return KeepAlive(self._client.stream(self._to_path(thread_id)), self._ttl_s)

    async def write(
        self,
        thread_id: str,
        action: Callable[[Thread], Awaitable[None]],
        anchor: Anchor | None = None,
        witness: Anchor | None = None,
    ) -> None:
        """Open or create a thread, and commit the changes that ``action`` makes to it.

        The writes that arrive while a commit is in flight are committed together in the next one.

        Raises:
            StreamNotFoundError: The anchor belongs to a thread that was deleted or has expired.
        """
        key = (os.getpid(), thread_id)
        if key not in self._queues:
            self._queues[key] = []
            committer = asyncio.create_task(self._commit_queue(key))
            self._committers.add(committer)
            committer.add_done_callback(self._committers.discard)
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queues[key].append(_QueuedWrite(action, anchor, witness, done))
        await done

    async def edit(self, thread_id: str, action: Callable[[Thread], Awaitable[None]]) -> None:
        """Commit the changes that ``action`` makes to a thread. Do nothing if the thread does not exist."""
        entries = self._open_map(self._to_path(thread_id))
        if await entries.refresh():
            with self.keep_alive(thread_id):
                await action(Thread(thread_id, entries))
                await entries.commit()

    async def delete(self, thread_id: str) -> None:
        """Delete a thread if it exists."""
        with contextlib.suppress(StreamNotFoundError):
            await self._client.stream(self._to_path(thread_id)).delete()

    async def list_ids(self) -> AsyncIterator[str]:
        """Yield the ID of every thread."""
        async for listed in self._client.list(self._prefix):
            if listed.content_type == CONTENT_TYPE:
                try:
                    name = await self._open_map(listed.path).read_name()
                except StreamNotFoundError:
                    continue
                thread_id = name.decode(errors="surrogatepass")
                if self._to_path(thread_id) == listed.path:  # Otherwise it belongs to a store with a longer prefix.
                    yield thread_id

    async def _commit_queue(self, key: tuple[int, str]) -> None:
        _, thread_id = key
        try:
            while batch := self._queues[key]:
                self._queues[key] = []
                failure = None
                try:
                    await self._commit(thread_id, batch)
                except Exception as error:
                    failure = error
                for write in batch:
                    write.finish(failure)
        finally:
            del self._queues[key]

    async def _commit(self, thread_id: str, batch: list[_QueuedWrite]) -> None:
        entries = self._open_map(self._to_path(thread_id))
        thread = Thread(thread_id, entries)
        exists = await entries.refresh()
        for write in batch:
            if write.done.cancelled():
                continue
            try:
                await self._check(thread_id, thread if exists else None, write)
                if not exists:
                    await entries.create(_encode(thread_id), self._ttl_s)
                    exists = True
                self._get_observations(thread_id).allows_creation = False
                await write.action(thread)
            except UnavailableError, OutcomeUnknownError, OverloadedError:
                raise  # Otherwise each remaining write would wait for its own timeout.
            except Exception as error:
                write.finish(error)
        await entries.commit()

    async def _check(self, thread_id: str, thread: Thread | None, write: _QueuedWrite) -> None:
        observed = self._get_observations(thread_id)
        observed.last_used_id = _now_id()
        if write.anchor is not None and not await _accepts(thread, observed, write.anchor, write.witness):
            # The run may have started another step already. This rejects the writes of that step too.
            observed.missing_since_id = _now_id()
            raise StreamNotFoundError(
                f"cannot save thread {thread_id!r}: its checkpoint {write.anchor.checkpoint_id} was deleted or has "
                "expired; start a new run without a checkpoint_id"
            )

    def _open_map(self, path: str) -> StreamMap:
        return StreamMap(RecordLog(self._client, path, self._cache))

    def _get_observations(self, thread_id: str) -> _Observations:
        path = self._to_path(thread_id)
        observed = self._observations.setdefault(path, _Observations(self._forgotten_id))
        self._observations.move_to_end(path)
        if len(self._observations) > MAX_OBSERVED_THREADS:
            _, evicted = self._observations.popitem(last=False)
            self._forgotten_id = evicted.last_used_id
        return observed

    def _to_path(self, thread_id: str) -> str:
        return self._prefix + to_segment(thread_id)


async def _accepts(thread: Thread | None, observed: _Observations, anchor: Anchor, witness: Anchor | None) -> bool:
    """Return whether a write belongs to the thread that exists now, or to a new one."""
    if witness is not None and (thread is None or not await thread.has_held(witness)):
        return False
    if thread is not None and await thread.has_held(anchor):
        return True
    if anchor.is_stored or anchor.checkpoint_id < observed.missing_since_id:
        return False
    if thread is None:
        return observed.allows_creation
    return not await thread.starts_after(anchor)  # Another run may have created the thread again.


def _now_id() -> str:
    """Return a checkpoint ID that sorts between those that LangGraph generates before and after this call."""
    return str(uuid6())


def _key_prefix(namespace: str, checkpoint_id: str) -> bytes:
    return _hash(namespace) + _encode_id(checkpoint_id)


def _encode_id(checkpoint_id: str) -> bytes:
    # The escape and the terminator preserve the order of IDs, and keep one ID from being a prefix of another.
    return _encode(checkpoint_id).replace(b"\0", b"\0\xff") + b"\0\0"


def _checkpoint_key(namespace: str, checkpoint_id: str) -> bytes:
    return _key_prefix(namespace, checkpoint_id) + _CHECKPOINT_SUFFIX


def _hash(text: str) -> bytes:
    return hashlib.sha256(_encode(text)).digest()[:_HASH_BYTES]


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _decode_writes(value: bytes) -> list[Write]:
    return [Write(*fields) for fields in ormsgpack.unpackb(value)] if value else []
