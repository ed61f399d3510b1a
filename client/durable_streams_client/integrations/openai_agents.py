"""An experimental session for the OpenAI Agents SDK, so that any process can continue a conversation.

Each session is one JSON stream with a record per change: ``{"id": ..., "add": [ITEM, ...]}`` or
``{"id": ..., "pop": true}``. Every append is conditional on the tail offset. This serializes concurrent writers, and
lets a writer resend a record after an unknown outcome: the ID of the record at that offset identifies its writer.

Requires the ``[openai-agents]`` extra.
"""

from importlib.util import find_spec

if find_spec("agents") is None:
    raise ImportError("the session requires openai-agents: pip install 'durable-streams-cluster[openai-agents]'")

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from types import FrameType
from typing import Any
from uuid import uuid4

from agents import TResponseInputItem
from agents.memory import Session, SessionSettings, await_session_mutation, resolve_session_limit

from durable_streams_client._internal.encoding import dump_json
from durable_streams_client.client import Client
from durable_streams_client.errors import OffsetMismatchError, OverloadedError, RetentionGoneError, StreamNotFoundError
from durable_streams_client.integrations._paths import normalize_prefix, to_segment
from durable_streams_client.integrations._writes import CreationGuard, check_ttl, retry_write
from durable_streams_client.streams.keep_alive import KeepAlive
from durable_streams_client.types import Offset

__all__ = ["DurableStreamsSession"]

MIN_PAGE_RECORDS = 10
MAX_PAGE_RECORDS = 1000


class DurableStreamsSession(Session):
    """An Agents SDK ``Session`` that keeps the conversation in a stream.

    ::

        session = DurableStreamsSession("user-42", client)
        result = await Runner.run(agent, "Hello", session=session)

    It caches no items, so any number of processes can use one session at the same time. Each method is atomic. If the
    caller is cancelled during a change, the change finishes before the cancellation propagates.
    """

    def __init__(
        self,
        session_id: str,
        client: Client,
        *,
        prefix: str = "agent-sessions/",
        ttl_s: int | None = None,
        session_settings: SessionSettings | None = None,
    ) -> None:
        """Configure the session. This sends no request.

        Args:
            session_id: Any string that identifies the conversation.
            client: The client, which the caller closes. It needs ``create``, ``append``, ``read`` and ``delete`` under
                the prefix.
            prefix: The path under which the session's stream is created.
            ttl_s: Delete the conversation this many seconds after its last run or other use. None keeps it. The value
                applies only when the stream is created.
            session_settings: The Agents SDK's settings, which hold the default ``limit`` of ``get_items``.

        Raises:
            ValueError: ``ttl_s`` is not a positive integer.
        """
        check_ttl(ttl_s)
        self.session_id = session_id
        self.session_settings = session_settings
        self.stream = client.stream(normalize_prefix(prefix) + to_segment(session_id), content_type="application/json")
        """The stream that holds the conversation."""
        self._ttl_s = ttl_s
        self._run_tasks: set[asyncio.Task[Any]] = set()
        """The tasks in which a run is keeping the conversation from expiring."""
        self._timeout_s = client.session.timeout(None)
        remedy = "to start a new conversation, call clear_session() or create another session object"
        self._guard = CreationGuard(ttl_s, self._timeout_s, remedy)
        self._lock = asyncio.Lock()
        """Held while the stream is looked up, created or deleted, so that the guard learns of these in order."""

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Fetch the newest items, without reading the older history.

        Args:
            limit: The maximum number of items. Defaults to the limit in ``session_settings``, or else all items. The
                default limit yields fewer items if it would separate a tool's output from its call.

        Returns:
            The items, oldest first.

        Raises:
            UnavailableError: The cluster was unreachable or had no leader until the client's timeout expired.
        """
        self._guard.reset_if_expired()  # Every run starts with this call.
        self._keep_alive_during_run()
        is_default_limit = limit is None
        limit = resolve_session_limit(limit, self.session_settings)
        if limit is not None and limit <= 0:
            return []
        items, _ = await self._read_newest(limit)
        # An explicit limit must be exact: compaction takes a shorter result for the whole history, and replaces it.
        return _trim_to_whole_calls(items) if is_default_limit and len(items) == limit else items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Add all items or none, exactly once.

        Args:
            items: The items, which must be JSON-serializable.

        Raises:
            StreamNotFoundError: The conversation was deleted after this object had used it, or expired during a run.
                Call ``clear_session`` to start a new one.
            TooLargeError: The items together exceed the server's ``max-append-bytes``.
            UnavailableError, OverloadedError: Nothing was stored within the client's timeout.
            OutcomeUnknownError: The cluster failed during the write and did not recover within that timeout.
        """
        self._keep_alive_during_run()
        if items:
            await await_session_mutation(self._add(items))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the newest item. Concurrent callers never get the same item.

        Returns:
            The item, or None if the session is empty.

        Raises:
            UnavailableError, OverloadedError: Nothing was removed within the client's timeout.
            OutcomeUnknownError: The cluster failed during the write and did not recover within that timeout.
        """
        return await await_session_mutation(self._pop())

    async def clear_session(self) -> None:
        """Delete the stream, including the data of popped items. The session remains usable.

        Raises:
            UnavailableError: The cluster was unreachable or had no leader until the client's timeout expired.
            OutcomeUnknownError: The leader failed during the request. It is not resent, because a second delete could
                remove items that were added after the first.
        """
        await await_session_mutation(self._clear())

    @contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Keep the conversation from expiring for the duration of a ``with`` block in asynchronous code.

        A run does this by itself, from its first call of the session. Use this method around a run that resumes from a
        ``RunState``, because the Agents SDK runs the approved tools before it calls the session.
        """
        keep_alive = KeepAlive(self.stream, self._ttl_s)
        keep_alive.start(delay_s=0)
        try:
            yield
        finally:
            keep_alive.stop()

    def _keep_alive_during_run(self) -> None:
        """Renew the TTL until the calling run ends. Do nothing if the caller is not a run.

        The Agents SDK does not tell a session when a run ends, so the run is found on the call stack. ``Runner.run``
        has an exit stack for its resources, and ``Runner.run_streamed`` has a task of its own.
        """
        task = asyncio.current_task()
        if task is None or task in self._run_tasks or (frame := _find_run_frame()) is None:
            return
        keep_alive = KeepAlive(self.stream, self._ttl_s)

        def stop(_: object = None) -> None:
            keep_alive.stop()
            task.remove_done_callback(stop)
            self._run_tasks.discard(task)

        keep_alive.start()
        self._run_tasks.add(task)
        task.add_done_callback(stop)
        for value in frame.f_locals.values():
            if isinstance(value, AsyncExitStack):
                value.callback(stop)

    async def _clear(self) -> None:
        async with self._lock:
            try:
                with suppress(StreamNotFoundError):
                    await self.stream.delete()
            finally:
                self._guard.reset()  # Even a request that has failed may have deleted the stream.

    async def _read_tail(self) -> Offset:
        tail = (await self.stream.head()).offset
        self._guard.mark_seen()
        return tail

    async def _add(self, items: list[TResponseInputItem]) -> None:
        async for _ in self._attempts():
            async with self._lock:
                try:
                    tail = await self._read_tail()
                except StreamNotFoundError:
                    await self._guard.create(self.stream)
                    continue
            if await self._append_at(tail, {"add": items}):
                return

    async def _pop(self) -> TResponseInputItem | None:
        async for _ in self._attempts():
            items, tail = await self._read_newest(1)
            if tail is None or not items:
                break
            if await self._append_at(tail, {"pop": True}):
                return items[0]
        return None

    async def _attempts(self) -> AsyncIterator[None]:
        """Yield once per attempt of a change, and raise OverloadedError when the client's timeout has expired."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        while loop.time() < deadline_s:
            yield
        raise OverloadedError(
            f"cannot change {self.stream.path!r}: every attempt conflicted with other writers for {self._timeout_s:g} s"
        )

    async def _append_at(self, tail: Offset, change: dict[str, Any]) -> bool:
        """Append a change exactly once. Return False if another writer changed or cleared the session first."""
        record_id = uuid4().hex
        record = dump_json({"id": record_id, **change}, (",", ":"))

        async def append() -> bool:
            # If the stream or the offset is gone, so is whatever an earlier attempt stored.
            with suppress(StreamNotFoundError, RetentionGoneError):
                try:
                    await self.stream.append(record, if_match=tail)
                except OffsetMismatchError:
                    winner = await self.stream.read(tail, limit=1)
                    return any(stored["id"] == record_id for stored in winner.json())
                return True
            return False

        return await retry_write(append, self._timeout_s)

    async def _read_newest(self, limit: int | None) -> tuple[list[TResponseInputItem], Offset | None]:
        """Return up to ``limit`` items, oldest first, and the tail offset, which is None if there is no stream."""
        while True:
            try:
                async with self._lock:
                    tail = await self._read_tail()
                return await self._read_before(tail, limit), tail
            except StreamNotFoundError:
                return [], None
            except RetentionGoneError:  # The stream was trimmed or recreated during the read.
                continue

    async def _read_before(self, tail: Offset, limit: int | None) -> list[TResponseInputItem]:
        newest_first: list[TResponseInputItem] = []
        pops = 0  # The number of pop records read so far that have not yet been matched to an item.
        page_records = min(max(limit or MAX_PAGE_RECORDS, MIN_PAGE_RECORDS), MAX_PAGE_RECORDS)
        async for page in self.stream.read_backward(page_records, before=tail):
            for record in reversed(page.json()):
                if "pop" in record:
                    pops += 1
                else:
                    newest_first += record["add"][::-1][pops:]
                    pops = max(0, pops - len(record["add"]))
            if limit is not None and len(newest_first) >= limit:
                break
        return newest_first[:limit][::-1]


def _find_run_frame() -> FrameType | None:
    """Return the innermost frame of the Agents SDK's runner on the call stack."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != "agents.run":
        frame = frame.f_back
    return frame


def _trim_to_whole_calls(items: list[Any]) -> list[TResponseInputItem]:
    """Return the longest suffix in which every tool output follows its call. A model rejects any other output."""
    start = len(items)
    missing_calls = set[str]()
    for index, item in reversed(list(enumerate(items))):
        if (call_id := item.get("call_id")) and item.get("type", "").endswith("_output"):
            missing_calls.add(call_id)
        else:
            missing_calls.discard(call_id)
        if not missing_calls:
            start = index
    return items[start:]
