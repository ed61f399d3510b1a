"""Loading of data into the store's cache on worker threads, so that a cache miss does not block the event loop."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice

from durable_streams_cluster.api.future import resolve_if_pending
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.driver.disk_io import READER_THREADS, Disk
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.storage.kv import ColumnFamily, Kv
from durable_streams_cluster.storage.prefetch import Plan, plan_command
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import Command

MAX_CONCURRENT_READS = READER_THREADS * 3 // 4
"""Maximum number of loads for reads and background tasks. The other threads remain free for the replica."""
MAX_CHECKED_KEYS = 4
"""Maximum number of keys in a list that are checked to decide whether the list must be loaded."""
MAX_REMEMBERED_COMMANDS = 4096
PLANS_PER_BATCH = 32
"""Number of plans that ``load_all`` starts before it yields to the event loop."""

_CommandKey = tuple[Origin, str]


class Prefetcher:
    """The runner of the plans in ``storage.prefetch``."""

    def __init__(self, kv: Kv, disk: Disk, view: StreamReader, on_command_loaded: Callable[[], None]) -> None:
        """Create the prefetcher. It calls ``on_command_loaded`` whenever a load of ``count_ready`` ends."""
        self._kv = kv
        self._disk = disk
        self._view = view
        self._on_command_loaded = on_command_loaded
        self._permits = WorkQueue(MAX_CONCURRENT_READS)
        self._loading: dict[_CommandKey, asyncio.Task[None]] = {}
        self._loaded: OrderedDict[_CommandKey, None] = OrderedDict()
        """The commands that were loaded last. They count as ready, so that a tiny cache cannot stop the replica."""
        self._unfinished: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        """The loads that are queued or running, oldest first."""

    @property
    def oldest_load(self) -> asyncio.Future[None] | None:
        """The oldest unfinished load, if any."""
        return next(iter(self._unfinished), None)

    def is_cached(self, plan: Plan) -> bool:
        """Return whether the plan has nothing to load. Raises StorageError."""
        return all(map(self._are_cached, plan))

    async def load(self, plan: Plan) -> None:
        """Load what the plan needs, in the current principal's turn. Raises StorageError."""
        for keys in plan:
            if not self._are_cached(keys):
                await self._load_in_turn(keys)

    async def load_all(self, plans: Iterable[Plan]) -> None:
        """Run several plans concurrently. Raises StorageError."""
        remaining = iter(plans)
        while batch := list(islice(remaining, PLANS_PER_BATCH)):
            is_full = len(batch) == PLANS_PER_BATCH
            while batch:
                misses = [(plan, keys) for plan in batch if (keys := self._next_miss(plan)) is not None]
                await asyncio.gather(*(self._load_in_turn(keys) for _, keys in misses))
                batch = [plan for plan, _ in misses]
            if is_full:
                await asyncio.sleep(0)

    def count_ready(self, proposals: Iterable[Proposal]) -> int | None:
        """Start to load what the commands need. Return how many precede the first one that must wait, if any does."""
        ready_count = None
        for count, proposal in enumerate(proposals):
            if self._view.is_warm_append(proposal.command):
                continue
            if not self._prepare(proposal) and ready_count is None:
                ready_count = count
        return ready_count

    def _prepare(self, proposal: Proposal) -> bool:
        command = proposal.command
        key = proposal.origin, command.path
        if key in self._loading:
            return False
        if key in self._loaded or self.is_cached(plan_command(self._view, command)):
            return True
        self._loading[key] = asyncio.create_task(self._load_command(key, command), name="prefetch")
        return False

    async def _load_command(self, key: _CommandKey, command: Command) -> None:
        try:
            for keys in plan_command(self._view, command):
                if not self._are_cached(keys):
                    await self._load_keys(keys)
        except StorageError:
            pass  # The replica's own read will report it.
        finally:
            del self._loading[key]
            self._loaded[key] = None
            if len(self._loaded) > MAX_REMEMBERED_COMMANDS:
                self._loaded.popitem(last=False)
            self._on_command_loaded()

    def _next_miss(self, plan: Plan) -> Sequence[bytes] | None:
        return next((keys for keys in plan if not self._are_cached(keys)), None)

    def _are_cached(self, keys: Sequence[bytes]) -> bool:
        if len(keys) > MAX_CHECKED_KEYS:
            keys = [keys[number * (len(keys) - 1) // (MAX_CHECKED_KEYS - 1)] for number in range(MAX_CHECKED_KEYS)]
        return all(self._kv.is_cached(ColumnFamily.DATA, key) for key in keys)

    async def _load_in_turn(self, keys: Sequence[bytes]) -> None:
        await self._permits.run_uncancellable(0, partial(self._load_keys, keys))

    def _load_keys(self, keys: Sequence[bytes]) -> asyncio.Future[None]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._unfinished[done] = None
        self._disk.load(keys, partial(self._on_loaded, done))
        return done

    def _on_loaded(self, done: asyncio.Future[None], _failure: BaseException | None) -> None:
        """End a load. The caller's own read will report a failure."""
        del self._unfinished[done]
        resolve_if_pending(done)
