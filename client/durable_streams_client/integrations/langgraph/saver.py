"""The checkpointer: LangGraph's interface, and the serialization of its values."""

import contextlib
import random
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.base.id import uuid6
from langgraph.checkpoint.serde.base import SerializerProtocol

from durable_streams_client import sync
from durable_streams_client._blocking.loop_thread import LoopThread, next_or_none
from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.integrations._writes import check_ttl
from durable_streams_client.integrations.langgraph.runs import call_when_run_ends, is_from_run
from durable_streams_client.integrations.langgraph.serializer import create_default_serializer
from durable_streams_client.integrations.langgraph.threads import Anchor, StoredCheckpoint, Thread, ThreadStore, Write
from durable_streams_client.streams.keep_alive import KeepAlive


@dataclass
class _Run:
    """One run's use of a thread."""

    store: ThreadStore
    thread_id: str
    witness: Anchor | None = None
    """The last checkpoint that the run has loaded or saved."""

    def is_at(self, checkpoint_id: str | None) -> bool:
        """Return whether this is the last checkpoint that the run has loaded or saved."""
        return self.witness is not None and self.witness.checkpoint_id == checkpoint_id


_current_run: ContextVar[_Run | None] = ContextVar("durable_streams_langgraph_run", default=None)
"""LangGraph looks up the thread when a run starts, and then copies that context to the run's nodes and writes."""
_has_numeric_versions: ContextVar[bool] = ContextVar("durable_streams_langgraph_numeric_versions", default=False)
"""Whether the last thread that was looked up has numeric channel versions. A new channel must get the same type."""


class DurableStreamsSaver(BaseCheckpointSaver[Any]):
    """A LangGraph checkpointer that stores each thread in one stream.

    ::

        with sync.Client("n1:4438,n2:4438,n3:4438") as client:
            graph = builder.compile(checkpointer=DurableStreamsSaver(client))

    One instance serves ``invoke`` and ``ainvoke``, from any thread and event loop. The asynchronous methods do not
    block the caller's loop, because all requests run on the client's background loop.

    A thread does not expire during a run. If it is deleted, the run fails with ``StreamNotFoundError``. A new run can
    reuse the thread ID.

    To copy a thread from another checkpointer, pass its checkpoints to ``put`` and their pending writes to
    ``put_writes``, in any order, with one call per task. If a step's tasks write to a ``DeltaChannel``, keep the order
    of the tasks in ``pending_writes``, because the channel replays them in that order. Tasks of an unfinished step that
    complete after the copy are replayed last.

    Concurrent writes to a thread share appends. An instance caches up to 16 MiB of immutable records, and every call
    asks the cluster for the thread's current state, so it sees the changes of other processes.
    """

    def __init__(
        self,
        client: sync.Client,
        *,
        prefix: str = "langgraph/",
        ttl_s: int | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        """Configure the checkpointer. This sends no request.

        Args:
            client: A blocking client, even if the graph runs with ``ainvoke``. The caller closes it.
            prefix: The path under which the threads' streams are created.
            ttl_s: Delete a whole thread this many seconds after its last run, read or write. It applies to new threads.
            serde: The serializer. Defaults to ``DataSerializer``, or to LangGraph's strict serializer if
                ``LANGGRAPH_STRICT_MSGPACK`` is true.

        Raises:
            TypeError: ``client`` is not a ``durable_streams_client.sync.Client``.
            ValueError: ``ttl_s`` is not a positive integer.
        """
        if not isinstance(client, sync.Client):
            raise TypeError(
                f"client must be a durable_streams_client.sync.Client, which also serves ainvoke, not {client!r}"
            )
        check_ttl(ttl_s)
        super().__init__(serde=serde or create_default_serializer())
        self._client = client
        self._threads = ThreadStore(client.inner, prefix, ttl_s)

    @property
    def _loop(self) -> LoopThread:
        return self._client.loop  # A forked child has its own.

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that ``config`` names, or else the latest one of its namespace."""
        found = self._loop.run(self._get_tuple(config, self._prepare_keep_alive(config)))
        self._start_run(config, found)
        return found

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Run ``get_tuple`` without blocking."""
        found = await self._run(self._get_tuple(config, self._prepare_keep_alive(config)))
        self._start_run(config, found)
        return found

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield the matching checkpoints of each thread, newest first. Without a thread ID, read every thread."""
        return self._loop.iterate(self._list(config, filter, before, limit))

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """Run ``list`` without blocking."""
        items = self._list(config, filter, before, limit)
        while item := await self._run(next_or_none(items)):
            yield item

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint atomically. It shares the values of unchanged channels with its parent."""
        return self._loop.run(self._prepare_put(config, checkpoint, metadata, new_versions))

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Run ``put`` without blocking."""
        return await self._run(self._prepare_put(config, checkpoint, metadata, new_versions))

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store the writes of one task atomically."""
        self._loop.run(self._prepare_put_writes(config, writes, task_id, task_path))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Run ``put_writes`` without blocking."""
        await self._run(self._prepare_put_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        """Delete a thread atomically, and free its disk space."""
        self._forget_run(str(thread_id))
        self._loop.run(self._threads.delete(str(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        """Run ``delete_thread`` without blocking."""
        self._forget_run(str(thread_id))
        await self._run(self._threads.delete(str(thread_id)))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Remove the checkpoints of these runs from the history. This reads every thread, and frees no disk space."""
        self._loop.run(self._delete_for_runs(run_ids))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Run ``delete_for_runs`` without blocking."""
        await self._run(self._delete_for_runs(run_ids))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy all checkpoints and writes to another thread. If the call fails, repeat it to complete the copy."""
        self._loop.run(self._copy_thread(source_thread_id, target_thread_id))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Run ``copy_thread`` without blocking."""
        await self._run(self._copy_thread(source_thread_id, target_thread_id))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Remove old checkpoints from the history (``keep_latest``), or delete the threads (``delete``).

        ``keep_latest`` keeps the ancestors that a ``DeltaChannel`` needs. It frees no disk space.
        """
        self._loop.run(self._prune(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Run ``prune`` without blocking."""
        await self._run(self._prune(thread_ids, strategy))

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return each channel's last snapshot and the writes since then, without loading other channels."""
        return self._loop.run(self._get_delta_history(config, channels))

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Run ``get_delta_channel_history`` without blocking."""
        return await self._run(self._get_delta_history(config, channels))

    def get_next_version(self, current: str | float | None, channel: None) -> str | float:
        """Return the next channel version, in the string format of LangGraph's own checkpointers.

        A thread that was copied with numeric versions keeps them, because LangGraph compares old and new versions.
        """
        if isinstance(current, int | float):
            return current + 1
        if current is None and _has_numeric_versions.get():
            return 1
        counter = int(current.partition(".")[0]) if current else 0
        # The suffix keeps the versions of two forks apart if the thread is copied to another checkpointer.
        return f"{counter + 1:032}.{random.randrange(10**16):016}"  # noqa: S311

    async def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await self._loop.run_async(coroutine)

    def _start_run(self, config: RunnableConfig, found: CheckpointTuple | None) -> None:
        """Record a lookup in the caller's context, because it may be the start of a run."""
        thread_id, namespace = _locate(config)
        versions = found.checkpoint["channel_versions"] if found else {}
        if versions or not namespace:  # A new subgraph follows its outer graph.
            _has_numeric_versions.set(any(isinstance(version, int | float) for version in versions.values()))
        if not namespace:
            witness = Anchor(found.checkpoint["id"], namespace, is_stored=True) if found else None
            # If each step of a generator runs in its own copy of a context, later steps see the inherited object.
            self._get_run(thread_id).witness = witness
            _current_run.set(_Run(self._threads, thread_id, witness))

    def _forget_run(self, thread_id: str) -> None:
        """Let the caller copy a thread again after deleting it. Other contexts keep their runs."""
        if self._get_run(thread_id) is _current_run.get():
            _current_run.set(None)

    def _prepare_keep_alive(self, config: RunnableConfig) -> KeepAlive | None:
        """Return a renewal that stops when the calling run ends, or None if the lookup needs none."""
        thread_id, namespace = _locate(config)
        has_outer_run = bool(namespace) and self._get_run(thread_id) is _current_run.get()
        if has_outer_run or not is_from_run(config):
            return None
        keep_alive = self._threads.keep_alive(thread_id)
        return keep_alive if call_when_run_ends(keep_alive.stop) else None

    def _get_run(self, thread_id: str) -> _Run:
        """Return the caller's run on this thread, or a new one if its context has none."""
        run = _current_run.get()
        if run is not None and run.store is self._threads and run.thread_id == thread_id:
            return run
        return _Run(self._threads, thread_id)

    async def _get_tuple(self, config: RunnableConfig, keep_alive: KeepAlive | None) -> CheckpointTuple | None:
        if keep_alive is not None:
            keep_alive.start()
        found = await self._find(config)
        return await self._load(*found) if found else None

    async def _find(self, config: RunnableConfig) -> tuple[Thread, StoredCheckpoint, Sequence[Write]] | None:
        thread_id, namespace = _locate(config)
        thread = await self._threads.look_up(thread_id, namespace)
        if thread and (item := await anext(thread.scan(namespace, get_checkpoint_id(config)), None)):
            return thread, *item
        return None

    async def _list(
        self,
        config: RunnableConfig | None,
        required: dict[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> AsyncIterator[CheckpointTuple]:
        if limit is not None and limit <= 0:
            return
        scope = (config or {}).get("configurable", {})
        before_id = get_checkpoint_id(before) if before else None
        thread_ids = [str(scope["thread_id"])] if "thread_id" in scope else [i async for i in self._threads.list_ids()]
        count = 0
        for thread_id in thread_ids:
            if (thread := await self._threads.open(thread_id)) is None:
                continue
            items = thread.scan(scope.get("checkpoint_ns"), scope.get("checkpoint_id"), before_id)
            # The scan reads as the caller iterates. A thread that is deleted meanwhile has no more checkpoints.
            with self._threads.keep_alive(thread_id), contextlib.suppress(StreamNotFoundError):
                async for stored, writes in items:
                    metadata = self.serde.loads_typed(stored.metadata)
                    if all(metadata.get(key) == value for key, value in (required or {}).items()):
                        yield await self._load(thread, stored, writes)
                        count += 1
                        if count == limit:
                            return

    async def _load(self, thread: Thread, stored: StoredCheckpoint, writes: Sequence[Write]) -> CheckpointTuple:
        loads = self.serde.loads_typed
        checkpoint = loads(stored.checkpoint)
        checkpoint["channel_values"] = {name: loads(await thread.load_value(stored, name)) for name in stored.values}
        return CheckpointTuple(
            config=_to_config(thread.id, stored.namespace, stored.id),
            checkpoint=checkpoint,
            metadata=loads(stored.metadata),
            parent_config=_to_config(thread.id, stored.namespace, stored.parent_id) if stored.parent_id else None,
            pending_writes=[self._load_write(write) for write in writes],
        )

    def _load_write(self, write: Write) -> tuple[str, str, Any]:
        return write.task_id, write.channel, self.serde.loads_typed((write.encoding, write.data))

    def _prepare_put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> Coroutine[Any, Any, RunnableConfig]:
        """Serialize a checkpoint now, before a later node can mutate it, and return the coroutine that stores it."""
        dumps = self.serde.dumps_typed
        thread_id, namespace = _locate(config)
        parent_id = get_checkpoint_id(config)
        values = checkpoint["channel_values"]
        versions = dict(checkpoint["channel_versions"])
        changed = {name: dumps(value) for name, value in values.items() if name in new_versions}
        body = dumps({**checkpoint, "channel_values": {}})
        stored_metadata = dumps(get_checkpoint_metadata(config, metadata))
        delta_channels = [*(metadata.get("counters_since_delta_snapshot") or ())]
        anchor = _find_oldest(metadata.get("parents") or {})
        run = self._get_run(thread_id)
        if parent_id:
            anchor = Anchor(parent_id, namespace, is_stored=True)
        elif anchor is None and metadata.get("source") == "loop":
            anchor = run.witness  # A thread's first run saves on exit. Its subgraphs may have created the thread.
        # update_state is not a run, but it continues or forks the checkpoint that it has just loaded.
        is_fork = run.witness is not None and metadata.get("source") == "fork"
        is_copy = not (is_from_run(config) or run.is_at(parent_id) or is_fork)

        async def store(thread: Thread) -> None:
            parent = await thread.get(namespace, parent_id) if parent_id else None
            if parent_id and parent is None:
                if not is_copy and delta_channels and metadata.get("source") == "loop":
                    raise StreamNotFoundError(
                        f"cannot save thread {thread_id!r}: the delta channels {delta_channels} depend on checkpoint "
                        f"{parent_id}, which was removed from the history during the run"
                    )
                thread.mark_held(namespace, parent_id)
            references = {}
            if parent is not None:
                for name in parent.values:
                    if name in versions and name not in new_versions and versions[name] == parent.versions.get(name):
                        references[name] = parent.values[name]
            for name, value in values.items():
                if name not in references:
                    references[name] = await thread.store_value(changed.get(name) or dumps(value))
            thread.put(
                StoredCheckpoint(
                    namespace=namespace,
                    id=checkpoint["id"],
                    parent_id=parent_id,
                    checkpoint=body,
                    metadata=stored_metadata,
                    versions=versions,
                    values=references,
                    delta_channels=delta_channels,
                )
            )

        async def put() -> RunnableConfig:
            await self._threads.write(thread_id, store, None if is_copy else anchor, run.witness)
            run.witness = Anchor(checkpoint["id"], namespace, is_stored=True)
            return _to_config(thread_id, namespace, checkpoint["id"])

        return put()

    def _prepare_put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
    ) -> Coroutine[Any, Any, None]:
        """Serialize writes now, and return the coroutine that stores them."""
        thread_id, namespace = _locate(config)
        if not task_path and not is_from_run(config):
            # A checkpointer lists writes in the order of their task paths, but omits the paths. A timestamp in their
            # place preserves that order in a copy.
            task_path = str(uuid6())
        serialized = [
            Write(task_path, task_id, WRITES_IDX_MAP.get(channel, position), channel, *self.serde.dumps_typed(value))
            for position, (channel, value) in enumerate(writes)
        ]
        checkpoint_id = config["configurable"]["checkpoint_id"]
        anchor = _find_oldest({**(config["configurable"].get("checkpoint_map") or {}), namespace: checkpoint_id})
        run = self._get_run(thread_id)
        is_copy = not (is_from_run(config) or run.is_at(checkpoint_id))

        async def store(thread: Thread) -> None:
            thread.put_writes(namespace, checkpoint_id, task_id, serialized)

        return self._threads.write(thread_id, store, None if is_copy else anchor, run.witness)

    async def _delete_for_runs(self, run_ids: Sequence[str]) -> None:
        if not (wanted := {str(run_id) for run_id in run_ids}):
            return

        async def delete_checkpoints(thread: Thread) -> None:
            async for stored, writes in thread.scan():
                if str(self.serde.loads_typed(stored.metadata).get("run_id")) in wanted:
                    thread.delete(stored, writes)

        async for thread_id in self._threads.list_ids():
            await self._threads.edit(thread_id, delete_checkpoints)

    async def _copy_thread(self, source_id: str, target_id: str) -> None:
        # A fork would be cheaper, but the source's path could not be reused after a delete or an expiry, and its data
        # would stay on disk for as long as the copy exists.
        if source := await self._threads.open(str(source_id)):
            with self._threads.keep_alive(str(source_id)), self._threads.keep_alive(str(target_id)):
                await self._threads.write(str(target_id), lambda target: target.copy_from(source))

    async def _prune(self, thread_ids: Sequence[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"strategy must be 'keep_latest' or 'delete', not {strategy!r}")
        for thread_id in map(str, thread_ids):
            if strategy == "delete":
                await self._threads.delete(thread_id)
            else:
                await self._threads.edit(thread_id, Thread.prune)

    async def _get_delta_history(
        self, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        histories = {channel: DeltaChannelHistory(writes=[]) for channel in channels}
        if found := await self._find(config):
            thread, stored, _ = found
            async for ancestor, writes, remaining in thread.scan_ancestors(stored, channels):
                for channel in remaining:
                    history = histories[channel]
                    history["writes"][:0] = [self._load_write(write) for write in writes if write.channel == channel]
                    if channel in ancestor.values:
                        history["seed"] = self.serde.loads_typed(await thread.load_value(ancestor, channel))
        return histories


def _locate(config: RunnableConfig) -> tuple[str, str]:
    """Return the thread ID and the namespace."""
    return str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns") or ""


def _find_oldest(checkpoint_ids: Mapping[str, str]) -> Anchor | None:
    """Return the checkpoint of the outermost graph, given the current checkpoint ID of each namespace."""
    return min((Anchor(checkpoint_id, namespace) for namespace, checkpoint_id in checkpoint_ids.items()), default=None)


def _to_config(thread_id: str, namespace: str, checkpoint_id: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}}
