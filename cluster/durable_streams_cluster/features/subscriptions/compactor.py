"""Logs of subscriptions are kept short: what one comes to takes the place of its beginning (``streams.compaction``).

The leader does it, one after the other. Whoever has read some of it before reads all of that again, and comes to the
same: the newest counts.
"""

import asyncio
import logging

from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import model
from durable_streams_cluster.features.subscriptions.index import Known, Subscribed
from durable_streams_cluster.service.prefix_rewriter import Beginnings, at_the_end
from durable_streams_cluster.service.scan import Changed, appends
from durable_streams_cluster.streams import retention

WORTH = 64 * KIB
"""So much has to be left out at least; or as much as is left."""

log = logging.getLogger(__name__)


class Abridging:
    """Of one node; it does nothing unless that leads."""

    def __init__(self, group: GroupHandle, subscribed: Subscribed) -> None:
        self._group = group
        self._view = self._group.view
        self._subscribed = subscribed
        self._beginnings = Beginnings(group)
        self._grown: dict[Known, None] = {}
        self._some = asyncio.Event()

    def look(self, known: Known) -> None:
        """Something was written to a log."""
        meta = self._view.meta(known.ref)
        if meta is None or known.made is None or not self._group.is_active_leader:
            return
        done, left = (meta.base.upto, meta.base.size) if meta.base is not None else (0, 0)
        if meta.tail - done >= max(WORTH, left):
            self._grown[known] = None
            self._some.set()

    async def run(self) -> None:
        """For ever, until cancelled."""
        while True:
            await self._some.wait()
            self._some.clear()
            while self._grown:
                known = next(iter(self._grown))
                del self._grown[known]
                try:
                    await self._abridge(known)
                except StorageError as error:
                    self._group.fail(error)
                except (Changed, ClusterError) as error:
                    log.info("%s is not made shorter now: %s", known.log, error)
                    self._beginnings.give_up(known.log, known.ref)
                except Exception:  # Whatever a log holds, it ends no leader.
                    log.exception("%s is not made shorter", known.log)

    async def _abridge(self, known: Known) -> None:
        await self._subscribed.learn()
        meta, made = self._view.meta(known.ref), known.made
        if meta is None or made is None or known.offset != meta.tail_offset:
            return  # It is gone; or more was written, and it is looked at again.
        links, lease = dict(known.links), known.lease
        parts = []
        for each in model.whole(made, lease, links):
            parts.append(model.encode(each))
            await asyncio.sleep(0)
        upto = retention.last_begins(self._view, known.ref, meta)  # The last one of all stays where it is.
        begins = end = meta.base.upto if meta.base is not None else 0
        async for ends, _ in appends(self._view, known.ref, meta, end, upto):
            begins, end = end, ends
        if end == upto:
            now_ms = self._group.cluster_time_ms()
            kept = at_the_end(parts, begins, end, b",")
            left = await self._beginnings.write(known.log, known.ref, meta, kept, end, now_ms)
            log.info("%s is shorter: of %d bytes, %d are left", known.log, end, left)
