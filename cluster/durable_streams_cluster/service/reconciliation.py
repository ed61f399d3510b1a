"""Reconciliation of a shard with all others after its unsafe recovery (docs/design/cross-shard.md#unsafe-recovery).

The recovered shard may have lost pins, forks, and the removal of either. Its leader therefore repairs the pins in both
directions with each other shard, and then raises its generation floor. Every step is idempotent, so a new leader starts
again. The calls need only read barriers and repair commands, so several shards can recover at the same time.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError, StorageError, Unavailable
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.fork_protocol import CALL_TIMEOUT_S
from durable_streams_cluster.storage.prefetch import plan_listing, plan_stream
from durable_streams_cluster.streams.commands import FinishRecovery, ReauditPin, RestorePin
from durable_streams_cluster.streams.group_state import ForkPin
from durable_streams_cluster.streams.recovery import floor_after_recovery, pin_of

log = logging.getLogger(__name__)

PAGE_SIZE = 200
"""The number of streams or pins that one step reads, and thus the maximum number of its concurrent proposals."""


class ListForks(EncodedStruct, frozen=True, array_like=True):
    """A request for the next forks that cross to or from ``recovered_shard``, in the order of their paths."""

    recovered_shard: int
    after: str


class ForkPage(EncodedStruct, frozen=True, array_like=True):
    """The matching forks among one page of streams, and the generation floor of their shard."""

    forks: tuple[RestorePin, ...]
    after: str | None
    """The value for the next request, or None after the last page."""
    generation_floor: int


class RestorePins(EncodedStruct, frozen=True, array_like=True):
    """A request to pin the sources of these forks, where necessary."""

    forks: tuple[RestorePin, ...]


class ReauditPins(EncodedStruct, frozen=True, array_like=True):
    """A request for another audit of one page of pins, if their source or fork is on ``recovered_shard``."""

    recovered_shard: int
    after: ForkPin | None


class PinPage(EncodedStruct, frozen=True, array_like=True):
    """The progress of ``ReauditPins``."""

    after: ForkPin | None
    """The value for the next request, or None after the last page."""


LIST_FORKS = Method("recovery.list_forks", ListForks, ForkPage)
RESTORE_PINS = Method("recovery.restore_pins", RestorePins, bool)
"""The response is always true."""
REAUDIT_PINS = Method("recovery.reaudit_pins", ReauditPins, PinPage)


class Reconciler:
    """The driver of this shard's reconciliation, and the server of the calls that any recovered shard makes."""

    def __init__(self, group: GroupHandle, shards: ShardCalls) -> None:
        self._group = group
        self._shards = shards
        shards.serve(LIST_FORKS, self._list_forks)
        shards.serve(RESTORE_PINS, self._restore_pins)
        shards.serve(REAUDIT_PINS, self._reaudit_pins)

    async def finish_recovery(self) -> None:
        """Reconcile this shard if it is recovering. The leader calls this periodically."""
        if not self._group.view.group_state().is_recovering:
            return
        this_shard = self._shards.shard
        highest_floor = 0
        for shard in range(self._shards.slots.shard_count):
            floor = await self._pin_sources_of(shard)
            if shard != this_shard:  # This shard's own floor already allows for its lost generations.
                highest_floor = max(highest_floor, floor)
            page = await self._call(shard, REAUDIT_PINS, ReauditPins(this_shard, None))
            while page.after is not None:
                page = await self._call(shard, REAUDIT_PINS, ReauditPins(this_shard, page.after))
        await self._propose_all([FinishRecovery(floor_after_recovery(self._group.view.group_state(), highest_floor))])
        log.info("unsafe recovery finished; this shard accepts writes again")

    async def _pin_sources_of(self, shard: int) -> int:
        """Restore the pins of a shard's forks that involve this shard. Return that shard's generation floor."""
        after = ""
        while True:
            page = await self._call(shard, LIST_FORKS, ListForks(self._shards.shard, after))
            by_source_shard = defaultdict[int, list[RestorePin]](list)
            for fork in page.forks:
                by_source_shard[self._shards.slots.shard_of(fork.path)].append(fork)
            for source_shard, forks in by_source_shard.items():
                await self._call(source_shard, RESTORE_PINS, RestorePins(tuple(forks)))
            if page.after is None:
                return page.generation_floor
            after = page.after

    async def _call[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request
    ) -> Response:
        try:
            return await self._shards.call(shard, method, request, timeout_s=CALL_TIMEOUT_S)
        except ClusterError as error:
            raise Unavailable(f"cannot finish the unsafe recovery without shard {shard}: {error}") from error

    async def _list_forks(self, request: ListForks) -> ForkPage:
        await self._group.read_barrier()
        view = self._group.view
        forks = []
        try:
            await self._group.prefetcher.load(plan_listing("", request.after))
            paths = view.paths("", request.after, PAGE_SIZE)
            await self._group.prefetcher.load_all(plan_stream(view, path) for path in paths)
            for path in paths:
                fork = pin_of(view, path)
                if fork is not None and self._involves(request.recovered_shard, fork.path):
                    forks.append(fork)
        except StorageError as error:
            raise self._group.fail(error) from error
        after = paths[-1] if len(paths) == PAGE_SIZE else None
        return ForkPage(tuple(forks), after, view.group_state().generation_floor)

    async def _restore_pins(self, request: RestorePins) -> bool:
        await self._propose_all(request.forks)
        return True

    async def _reaudit_pins(self, request: ReauditPins) -> PinPage:
        await self._group.read_barrier()
        try:
            pins = self._group.view.pins(request.after, PAGE_SIZE)
        except StorageError as error:
            raise self._group.fail(error) from error
        await self._propose_all(
            ReauditPin(pin.origin.parent.path, pin.fork_ref)
            for pin in pins
            if pin.is_audited and self._involves(request.recovered_shard, pin.fork_path)
        )
        return PinPage(pins[-1] if len(pins) == PAGE_SIZE else None)

    def _involves(self, recovered_shard: int, remote_path: str) -> bool:
        return recovered_shard in (self._shards.shard, self._shards.slots.shard_of(remote_path))

    async def _propose_all(self, commands: Iterable[RestorePin | ReauditPin | FinishRecovery]) -> None:
        async def propose(command: RestorePin | ReauditPin | FinishRecovery) -> None:
            await self._group.propose(command)

        await asyncio.gather(*map(propose, commands))
