"""A simulated object store, and the ``Bucket`` through which one process uses it."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from durable_streams_cluster.cold_tier.ownership import DELETING_FILE
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.storage.object_store import REQUEST_TIMEOUT_S

if TYPE_CHECKING:
    from tests.simulation.cold_tier.observer import ColdObserver
    from tests.simulation.node import NodeProcess
    from tests.simulation.world import World


MAX_LATE_S = 6.0
"""The longest time after which a failed request can still take effect."""
SLOW_LATENCY_S = 1.5


class SimObjectStore:
    """The objects that all nodes and shards share, and the faults of the service that stores them.

    Attributes:
        objects: The stored content by path, which may be corrupt.
        uploads: The correct content of every object that was ever uploaded.
        foreign_paths: The objects that the simulation wrote on behalf of an imaginary copy of the cluster.
        owners: The observer of the group that claimed each prefix first.
        erase_within_s: The nodes' setting, from which they derive the deletion delay.
        cache_bytes: The size of each node's cache of downloaded blocks.
    """

    def __init__(self, world: World, random: Random) -> None:
        """Create an empty store without faults. It reports violations and coverage to ``world``."""
        self.world = world
        self.random = random
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, bytes] = {}
        self.foreign_paths: set[str] = set()
        self.owners: dict[str, ColdObserver] = {}
        self.erase_within_s = random.choice((2.0, 4.0, 8.0))
        self.cache_bytes = random.choice((40_000, 1 << 24))
        self.latency_s = random.choice((0.002, 0.02, 0.05))
        self.failure_rate = self.corruption_rate = 0.0
        self.is_down = False

    async def inject_faults(self) -> None:
        """Make requests fail, and cause outages, until the world is healed."""
        random = self.random
        world = self.world
        self.failure_rate = random.choice((0.0, 0.03, 0.15))
        self.corruption_rate = random.choice((0.0, 0.0, 0.2))
        while not world.is_healed:
            self.is_down = random.random() < 0.15
            world.coverage["bucket outage"] += self.is_down
            world.log_event("bucket", "down" if self.is_down else "up")
            await world.wait_until(lambda: world.is_healed, 0.0, random.uniform(0.3, 4.0))
        self.failure_rate = self.corruption_rate = 0.0
        self.is_down = False

    def copy_uploads(self) -> SimObjectStore:
        """Return another store with every object that was ever uploaded, which includes those of any backup."""
        store = SimObjectStore(self.world, self.random)
        store.objects = dict(self.uploads)
        store.uploads = dict(self.uploads)
        store.owners = dict(self.owners)
        return store

    def list_paths(self, prefix: str) -> list[str]:
        return sorted(path for path in self.objects if path.startswith(f"{prefix}/"))

    def record_upload(self, path: str, content: bytes) -> None:
        """Check that a name is never used for other content."""
        if self.uploads.setdefault(path, content) != content:
            self.world.violations.append(f"the object {path} was overwritten with other content")

    def delete(self, path: str) -> None:
        if self.objects.pop(path, None) is not None and (owner := self.owners.get(path.partition("/")[0])):
            self.world.coverage["object deleted"] += 1
            owner.check_state()

    def maybe_damage(self, content: bytes) -> bytes:
        """Return the content, which at the corruption rate is truncated or has a flipped bit."""
        if not content or self.random.random() >= self.corruption_rate:
            return content
        position = self.random.randrange(len(content))
        if self.random.random() < 0.5:
            return content[:position]
        return content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :]


class SimBucket:
    """One process's ``Bucket``. A request that was sent can take effect even if the process dies.

    Attributes:
        damaged_paths: The objects of which this process has received corrupt or truncated content.
    """

    def __init__(self, store: SimObjectStore, process: NodeProcess, observer: ColdObserver) -> None:
        self._store = store
        self._process = process
        self._observer = observer
        self._world = store.world
        self._random = store.random
        self._claimed_prefix = ""
        """The prefix that the process's replica had claimed when its last listing began."""
        self._listed_paths: list[str] = []
        self.damaged_paths: set[str] = set()

    async def put(self, path: str, content: bytes) -> None:
        def store(is_late: bool) -> None:
            # A late request is never corrupt. No client could protect a verified object from that.
            stored = self._store.objects[path] = content if is_late else self._store.maybe_damage(content)
            self._world.coverage["corrupt upload stored"] += stored != content
            self._world.coverage["late upload"] += is_late

        self._store.record_upload(path, content)
        await self._request(f"put {path}", store)

    async def get(self, path: str, start: int, end: int) -> bytes:
        assert start < end, f"the range {start} to {end} of {path} is empty"
        stored = await self._request(f"get {path}", lambda _: self._store.objects.get(path, b"")[start:end])
        content = self._store.maybe_damage(stored)
        if content != stored:
            self._world.coverage["corrupt download"] += 1
            self.damaged_paths.add(path)
        return content

    async def list_paths(self, prefix: str) -> list[str]:
        self._claimed_prefix = self._process.driver.group.view.bucket_state().claim.prefix if _is_data(prefix) else ""
        self._listed_paths = await self._request(f"list {prefix}", lambda _: self._store.list_paths(prefix))
        return self._listed_paths

    async def delete(self, path: str) -> None:
        def remove(is_late: bool) -> None:
            self._world.coverage["late deletion"] += is_late
            self._store.delete(path)

        if _is_data(path):
            is_shared = not self._store.foreign_paths.isdisjoint(self._listed_paths)
            if is_shared or not path.startswith(f"{self._claimed_prefix}/"):
                self._world.violations.append(f"{path} was deleted, but its prefix is not claimed or is used by a copy")
            if not path.endswith(f"/{DELETING_FILE}"):
                self._observer.check_deletion(path, self._process.driver.group.cluster_time_ms())
        await self._request(f"delete {path}", remove)

    async def _request[T](self, description: str, execute: Callable[[bool], T]) -> T:
        """Send a request. The store calls ``execute``, with True if the caller gets an error instead of the result."""
        store = self._store
        random = self._random
        world = self._world
        is_failing = store.is_down or random.random() < store.failure_rate
        latency_s = random.uniform(0, SLOW_LATENCY_S if random.random() < store.failure_rate else store.latency_s)
        world.log_event(self._process.node.name, f"bucket {description}{' fails' if is_failing else ''}")
        if is_failing:
            if random.random() < 0.5:
                world.loop.call_later(random.uniform(0, MAX_LATE_S), execute, True, context=world.external_context)
            is_hanging = random.random() < 0.3
            world.coverage["bucket request timed out" if is_hanging else "bucket request failed"] += 1
            await asyncio.sleep(REQUEST_TIMEOUT_S if is_hanging else latency_s)
            raise Unavailable(f"cannot {description}: the bucket is unavailable")
        response: asyncio.Future[T] = world.loop.create_future()
        world.loop.call_later(latency_s, lambda: response.set_result(execute(False)), context=world.external_context)
        result = await asyncio.shield(response)
        await asyncio.sleep(random.uniform(0, latency_s))
        return result


def _is_data(path: str) -> bool:
    """Return False for the prefix and the object of the access check at startup."""
    return not path.startswith("access-check")
