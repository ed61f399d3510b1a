"""Scans of the object rows and their blocks, which leave the event loop free for clients."""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import batched, islice

from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.packer import Pacer
from durable_streams_cluster.storage.prefetch import plan_meta_and_range
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import offloading
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow

_SLICE_ITEMS = 32


async def scan_rows(view: StreamReader, before: float = math.inf) -> AsyncIterator[ObjectRow]:
    """Yield the rows whose numbers are below ``before``. No iterator of the store stays open meanwhile."""
    number = 0
    while rows := [row for row in islice(view.object_rows(number), _SLICE_ITEMS) if row.number < before]:
        for row in rows:
            yield row
        number = rows[-1].number + 1
        await asyncio.sleep(0)


async def find_live_extents(group: GroupHandle, pacer: Pacer, row: ObjectRow) -> list[ColdExtent]:
    """Return the extents that refer to an object."""
    live: list[ColdExtent] = []
    blocks = group.view.object_blocks(row.number)
    for batch in batched(blocks, _SLICE_ITEMS, strict=False):
        started_ns = group.metrics.monotonic_ns()
        plans = (plan_meta_and_range(group.view, block.ref, block.start, block.end) for block in batch)
        await group.prefetcher.load_all(plans)
        live += select_live_extents(group.view, row, batch)
        # The wait for the disk counts too, so that a sweep leaves most of the disk's capacity to clients.
        await pacer.charge((group.metrics.monotonic_ns() - started_ns) / 1e9)
    return live


def select_live_extents(view: StreamReader, row: ObjectRow, blocks: Iterable[BlockId]) -> Iterator[ColdExtent]:
    """Yield the extents that refer to the given blocks of an object."""
    for block in blocks:
        for extent in offloading.find_extents(view, block):
            if extent.object_number == row.number and extent.block == block:
                yield extent


def find_newest_live_row(view: StreamReader) -> ObjectRow | None:
    """Return the row of the newest object that holds data, if there is one."""
    state = view.bucket_state()
    if not state.live_objects:
        return None
    return next(row for row in view.object_rows(state.last_object, is_backward=True) if row.is_live)
