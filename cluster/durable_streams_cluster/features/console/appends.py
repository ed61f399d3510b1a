"""The ``GET ...?view=appends`` read view, which returns the offsets and the time of each append instead of its data.

Pages carry no times, so the stream's shard builds the list. Other shards and gateways call it with ``LIST_APPENDS``.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial

from durable_streams_cluster.api.interface import Page, StreamService
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.common.errors import StorageError, Unavailable
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.headers import format_sortable_time
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.service.inherited import SegmentLost
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.scan import is_stored_data_unchanged, run_slices
from durable_streams_cluster.streams import seek
from durable_streams_cluster.streams.offsets import Offset

MAX_MESSAGES = 500
"""A list ends with the append that brings it to this many messages."""
_CHANGED = "cannot list the appends: the stream was deleted, trimmed or compacted during the request; try again"


class AppendsQuery(EncodedStruct, frozen=True):
    """A request for the appends that follow a valid offset."""

    path: str
    start: Offset


class AppendInfo(EncodedStruct, frozen=True, rename="camel"):
    """One element of the response."""

    offset: str
    next_offset: str
    time: str
    messages: int


LIST_APPENDS = Method("console.list_appends", AppendsQuery, list[AppendInfo])
ListAppends = Callable[[AppendsQuery], Awaitable[list[AppendInfo]]]


async def read_view(
    streams: StreamService, list_appends: ListAppends, path: str, request: ReadRequest
) -> responses.Response:
    """Respond to ``?view=appends``. A minimal read resolves the offset first, and rejects it like any other read."""
    probe = await streams.read(path, request.at, 1)
    if not isinstance(probe, Page):
        return responses.from_read_rejection(probe)
    appends = await list_appends(AppendsQuery(path, probe.start)) if probe.records else []
    response = responses.json_document(appends)
    next_offset = appends[-1].next_offset if appends else str(probe.next)
    response.headers.append((b"stream-next-offset", next_offset.encode()))
    return response


class AppendLister:
    """The handler of ``LIST_APPENDS`` on the stream's shard."""

    def __init__(self, local: LocalStreamService, group: GroupHandle) -> None:
        self._local = local
        self._group = group
        self._queue = WorkQueue()

    async def list_appends(self, query: AppendsQuery) -> list[AppendInfo]:
        """Describe the appends of one page. Raise ``Unavailable`` if its records are removed in the meantime."""
        try:
            return await self._list_appends(query)
        except SegmentLost as error:
            raise Unavailable(_CHANGED) from error
        except StorageError as error:
            raise self._group.fail(error) from error

    async def _list_appends(self, query: AppendsQuery) -> list[AppendInfo]:
        local = self._local
        view = self._group.view
        # The lookup precedes the read, so that ``is_valid`` also detects a change during the read.
        stream = await local.expiry.lookup(query.path)
        page = await local.read(query.path, query.start, limit=MAX_MESSAGES, linearizable=False)
        if not isinstance(stream, tuple) or not isinstance(page, Page):
            raise Unavailable(_CHANGED)
        ref, meta = stream
        is_valid = partial(is_stored_data_unchanged, view, ref, meta, page.start.position)
        appends = [append for record in page.records for append in seek.split_record(record) if append.end <= meta.tail]
        last_bytes = [append.end - 1 for append in appends]
        inherited_times = await local.inherited.find_times(meta, last_bytes)
        find_local_times = partial(seek.find_times, view, ref, meta, last_bytes[len(inherited_times) :])
        local_times = await local.cold.run(lambda: run_slices(find_local_times(), is_valid))
        if local_times is None:
            raise Unavailable(_CHANGED)
        infos = []
        start = page.start
        async with self._queue.permit(page.size):
            counter = seek.MessageCounter(sys.maxsize, is_json=page.is_json)
            for append, time_ms in zip(appends, inherited_times + local_times, strict=True):
                remaining = counter.remaining
                end = meta.offset_at(append.end)
                for _ in counter.count(append):
                    await asyncio.sleep(0)
                message_count = remaining - counter.remaining
                infos.append(AppendInfo(str(start), str(end), format_sortable_time(time_ms), message_count))
                start = end
        return infos
