"""The listings that the sidebars of a tenant share. A process runs at most one at a time for each tenant.

A request receives only a listing that began after it arrived. An earlier one can only keep a poll waiting, and only
while it is recent and the watch has reported no change. A listing belongs to no request, so neither a user's limit nor
a disconnect ends it.
"""

import asyncio
import hashlib
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakKeyDictionary

from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.ai.chats.chunks import encode_chunks, repair_surrogates
from durable_streams_client.ai.chats.store import ChatStore, ChatSummary
from durable_streams_client.ai.chats.watcher import ChatWatcher, Revision
from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.clock import loop_time

MAX_AGE_S = 30.0
"""The time for which a listing can keep polls waiting. It bounds the delay of a change that the watch has missed."""


class ChatList(NamedTuple):
    """The version of a tenant's list, and the body of the response that carries it."""

    version: str
    body: bytes


@dataclass(frozen=True)
class _Listing:
    number: int
    started_at_s: float
    task: asyncio.Task[ChatList]


class SharedListings:
    """The queued, running and kept listings of all tenants.

    Attributes:
        started_count: The number of listings that have begun.
    """

    def __init__(self, store: ChatStore, watcher: ChatWatcher) -> None:
        self._store = store
        self._watcher = watcher
        self._queued: dict[str, asyncio.Task[ChatList]] = {}
        self._running: dict[str, asyncio.Task[ChatList]] = {}
        self._kept: WeakKeyDictionary[Revision, _Listing] = WeakKeyDictionary()
        """The newest listing that began in each revision. It may still be running."""
        self.started_count = 0

    async def read(self, tenant: str) -> ChatList:
        """Return the result of the next listing that begins."""
        if tenant not in self._queued:
            task = asyncio.create_task(self._run(tenant), name="chat listing")
            task.add_done_callback(discard_exception)
            self._queued[tenant] = task
        return await _join(self._queued[tenant])

    async def read_changed(self, tenant: str, version: str, count_at_arrival: int) -> ChatList | None:
        """Return the list for a poll, or None if it still has this version.

        Args:
            tenant: The owner of the chats. The poll must be registered for their prefix.
            version: The version that the page has.
            count_at_arrival: The value of ``started_count`` when the poll arrived.
        """
        kept = self._find_kept(tenant)
        if kept is not None and kept.number <= count_at_arrival:
            if (await _join(kept.task)).version == version:
                return None
            kept = self._find_kept(tenant)
        if kept is not None and kept.number > count_at_arrival:
            chat_list = await _join(kept.task)
        else:
            chat_list = await self.read(tenant)
        return None if chat_list.version == version else chat_list

    async def close(self) -> None:
        """Cancel all listings."""
        tasks = [*self._queued.values(), *self._running.values()]
        self._queued.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _find_kept(self, tenant: str) -> _Listing | None:
        kept = self._kept.get(self._watcher.get_revision(self._store.prefix_of(tenant)))
        if kept is None or loop_time() - kept.started_at_s >= MAX_AGE_S:
            return None
        return kept

    async def _run(self, tenant: str) -> ChatList:
        await asyncio.sleep(0)  # With an eager task factory, ``read`` has not queued this task yet.
        if tenant in self._running:
            await asyncio.wait([self._running[tenant]])
        task = self._queued.pop(tenant)
        revision = self._watcher.get_revision(self._store.prefix_of(tenant))
        self.started_count += 1
        self._kept[revision] = _Listing(self.started_count, loop_time(), task)
        self._running[tenant] = task
        try:
            return _encode(await self._store.list_chats(tenant))
        except BaseException:
            del self._kept[revision]
            raise
        finally:
            del self._running[tenant]


async def _join(task: asyncio.Task[ChatList]) -> ChatList:
    """Return the result of a listing. A cancellation of the caller does not cancel the listing."""
    await asyncio.wait([task])
    if task.cancelled():
        raise UnavailableError("cannot list the chats: the backend is shutting down")
    return task.result()


def _encode(summaries: list[ChatSummary]) -> ChatList:
    chats = encode_chunks(
        {
            "id": chat["id"],
            "title": repair_surrogates(chat["title"]),
            "isGenerating": chat["is_generating"],
            "updatedAtMs": chat["updated_at_ms"],
        }
        for chat in summaries
    )
    version = hashlib.sha256(chats).hexdigest()
    return ChatList(version, b'{"chats":%b,"version":"%b"}' % (chats, version.encode()))
