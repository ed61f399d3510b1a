"""Compaction of subscription logs.

The leader replaces the prefix of a log with a snapshot of the subscription's state (``streams.compaction``), one log at
a time. A reader whose offset lies inside the prefix reads the whole snapshot. It reaches the same state, because later
records override earlier ones.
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

COMPACTION_THRESHOLD_BYTES = 64 * KIB
"""A log is compacted once its uncompacted part reaches this size and the size of its current snapshot."""

log = logging.getLogger(__name__)


class Abridging:
    """Background task that compacts subscription logs while this node is the leader."""

    def __init__(self, group: GroupHandle, subscribed: Subscribed) -> None:
        self._group = group
        self._view = self._group.view
        self._subscribed = subscribed
        self._beginnings = Beginnings(group)
        self._grown: dict[Known, None] = {}
        self._some = asyncio.Event()

    def look(self, known: Known) -> None:
        """Queue a subscription for compaction if its log has grown enough."""
        meta = self._view.meta(known.ref)
        if meta is None or known.definition is None or not self._group.is_active_leader:
            return
        done, left = (meta.base.upto, meta.base.size) if meta.base is not None else (0, 0)
        if meta.tail - done >= max(COMPACTION_THRESHOLD_BYTES, left):
            self._grown[known] = None
            self._some.set()

    async def run(self) -> None:
        """Compact queued logs until cancelled."""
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
                    log.info(
                        "subscription log compaction aborted",
                        extra={"fields": {"subscription": known.id, "error": str(error)}},
                    )
                    self._beginnings.give_up(known.log_path, known.ref)
                except Exception:  # The content of a log must never crash the leader.
                    log.exception("subscription log compaction failed", extra={"fields": {"subscription": known.id}})

    async def _abridge(self, known: Known) -> None:
        await self._subscribed.learn()
        meta, made = self._view.meta(known.ref), known.definition
        if meta is None or made is None or known.offset != meta.tail_offset:
            return  # The log was deleted, or it received another append, which triggers a new check.
        links, lease = dict(known.links), known.lease
        parts = []
        for each in model.whole(made, lease, links):
            parts.append(model.encode(each))
            await asyncio.sleep(0)
        upto = retention.last_begins(self._view, known.ref, meta)  # The last append is never compacted.
        begins = end = meta.base.upto if meta.base is not None else 0
        async for ends, _ in appends(self._view, known.ref, meta, end, upto):
            begins, end = end, ends
        if end == upto:
            now_ms = self._group.cluster_time_ms()
            kept = at_the_end(parts, begins, end, b",")
            left = await self._beginnings.write(known.log_path, known.ref, meta, kept, end, now_ms)
            log.info(
                "compacted subscription log",
                extra={"fields": {"subscription": known.id, "bytes_before": end, "bytes_after": left}},
            )
