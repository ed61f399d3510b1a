"""Lifetime workload: changes between a TTL, an expiry time and no lifetime, which race with the old deadline."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams import expiry
from durable_streams_cluster.streams.commands import Create, Delete, Expire, SetLifetime, Stamp
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.outcomes import Created, LifetimeSet, MetadataVersionMismatch, NotFound
from tests.simulation.clients import TEXT, Client
from tests.simulation.lifetime_checker import Change, LifetimeChecker
from tests.simulation.node import WALL_START_MS, BrokenConnection, NodeProcess

if TYPE_CHECKING:
    from tests.simulation.world import World

PATH_PREFIX = "lifetime-"
SHORT_S = 1
"""The longest of the lifetimes that end during a run."""
LONG_S = 86_400
OVERDUE_S = 20.0
"""Time within which the expiry scan of one leader without faults must delete a stream with a short lifetime."""
POLL_INTERVAL_S = 0.25
UNKNOWN = object()
"""The outcome of a write that may be applied at any later time."""


class LifetimeWorkload(Client):
    """A client that changes the lifetime of one stream after another, and usually reuses the path."""

    def __init__(self, world: World, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self.timeout_s = 60.0  # A late write is harmless only if the server has answered before the path is reused.
        self._paths = (f"{PATH_PREFIX}{self.name}-{index}" for index in count())
        self._abandoned: list[LifetimeChecker] = []
        self._latency_s = 0.01
        """The duration of the last acknowledged change."""

    async def run(self) -> None:
        previous: LifetimeChecker | None = None
        while await self._may_continue():
            stream = await self._create(previous.path if previous else next(self._paths))
            if stream is not None and previous is not None:
                await self._send_delayed_change(previous)
            previous = None
            if stream is not None:
                await self._change_repeatedly(stream)
                previous = await self._end(stream)

    async def _may_continue(self) -> bool:
        await asyncio.sleep(self.random.uniform(0.01, 0.1) * self.world.throttle_factor())
        await self.world.clients_enabled.wait()
        return not self.world.clients_stopped

    async def _create(self, path: str) -> LifetimeChecker | None:
        """Create a stream. After a failure, return None: the path is unusable, because the create may arrive late."""
        outcome = await self._submit(Create(path, TEXT, None, None, False, b"", None, owner="e"))
        if outcome is None or outcome is UNKNOWN:
            return None
        assert isinstance(outcome, Created), f"creating {path} returned {outcome}"
        assert not outcome.existed, f"{path} was gone, but came back"
        info = await self.retry_until_response(lambda streams: streams.head(path))
        assert isinstance(info, StreamInfo), f"{path} was created without a lifetime, but is missing"
        observer = self.world.cluster_of(path).observer
        stream = LifetimeChecker(info, observer.logged_wall_ms, self.world.early_expiry_fraction)
        stream.on_found(info)
        return stream

    async def _send_delayed_change(self, previous: LifetimeChecker) -> None:
        """Send a change that was meant for the previous stream at the path. It would expire the new one at once."""
        outcome = await self._submit(SetLifetime(previous.path, 0, None, expected_stream_id=previous.stream_id))
        assert not isinstance(outcome, LifetimeSet), f"a delayed change reached the recreated stream {previous.path}"
        self.world.coverage["delayed change rejected"] += isinstance(outcome, NotFound)

    async def _change_repeatedly(self, stream: LifetimeChecker) -> None:
        for _ in range(self.random.randint(2, 6)):
            if stream.is_gone or not await self._may_continue():
                return
            remaining_s = self._time_to_deadline_s(stream.path)
            if remaining_s is not None and 0 < remaining_s <= SHORT_S and self.random.random() < 0.8:
                await self._race_deadline(stream, remaining_s)
            else:
                await self._change(stream, is_short=self.random.random() < 0.8)
            await self._head(stream)

    async def _race_deadline(self, stream: LifetimeChecker, remaining_s: float) -> None:
        """Have a change in flight at the deadline, when a HEAD request makes the leader propose the expiry."""

        async def head_at_deadline() -> Any:
            await asyncio.sleep(remaining_s)
            with contextlib.suppress(BrokenConnection, ConnectionRefusedError, ClusterError):
                return await self.send_once(lambda streams: streams.head(stream.path), self._leader(stream.path))
            return None

        async def change_near_deadline() -> None:
            await asyncio.sleep(remaining_s - self._latency_s * self.random.uniform(0.3, 1.2))
            await self._change(stream, is_short=self.random.random() < 0.4)

        self.world.coverage["change raced deadline"] += 1
        info, _ = await asyncio.gather(head_at_deadline(), change_near_deadline())
        # If the change was acknowledged, the stream can only have expired after it, under the new lifetime.
        if isinstance(info, NotFound):
            stream.on_missing(self.world.loop.now_s)

    async def _end(self, stream: LifetimeChecker) -> LifetimeChecker | None:
        """Delete the stream or leave it to ``finish``, unless it has expired. Return it if its path is free."""
        if stream.is_gone:
            self.world.coverage["changed lifetime ended"] += 1
            await self._change(stream, is_short=False)  # This must not revive the stream.
        elif self.world.clients_stopped or self.random.random() < 0.5:
            self._abandoned.append(stream)
            return None
        else:
            await self.retry_until_response(lambda streams: streams.submit(Delete(stream.path)))
        self.world.coverage["recreated after unknown change"] += bool(stream.unknown)
        return stream

    # ------------------------------------------------------------------------------------------------------- requests

    async def _change(self, stream: LifetimeChecker, *, is_short: bool) -> None:
        random = self.random
        coverage = self.world.coverage
        change = self._pick_change(stream.path, is_short=is_short)
        if_match = random.choice((None, None, stream.versions[-1], random.choice(stream.versions)))
        stream_id = random.choice((None, stream.stream_id))
        command = SetLifetime(
            stream.path, change.ttl_s, change.expires_at_ms, change.metadata, if_match, expected_stream_id=stream_id
        )
        outcome = await self._submit(command)
        if isinstance(outcome, LifetimeSet):
            coverage[f"lifetime changed from {stream.acknowledged.kind} to {change.kind}"] += 1
            self._latency_s = self.world.loop.now_s - change.sent_s
            stream.on_acknowledged(change, if_match, outcome.metadata_version)
        elif isinstance(outcome, MetadataVersionMismatch):
            coverage["change rejected by If-Match"] += 1
            stream.on_version_mismatch(if_match)
        elif isinstance(outcome, NotFound):
            stream.on_missing(self.world.loop.now_s)
        elif outcome is UNKNOWN:
            coverage["change with unknown outcome"] += 1
            stream.unknown.append(change)
        else:
            assert outcome is None, f"{command} returned {outcome}"

    def _pick_change(self, path: str, *, is_short: bool) -> Change:
        random = self.random
        now_s = self.world.loop.now_s
        ttl_s = expires_at_ms = None
        kind = random.choice(("TTL", "expiry time") if is_short else ("TTL", "expiry time", "never"))
        if kind == "TTL":
            ttl_s = SHORT_S if is_short else LONG_S
        elif kind == "expiry time":
            group = self._leader_group(path)
            wall_ms = group.wall_ms() if group is not None else WALL_START_MS + round(now_s * 1000)
            expires_at_ms = wall_ms + round(1000 * (random.uniform(0.2, SHORT_S) if is_short else LONG_S))
        self.count += 1
        metadata = random.choice((None, f'{{"change":{self.count}}}'))
        logged_count = len(self.world.cluster_of(path).observer.logged_wall_ms)
        return Change(ttl_s, expires_at_ms, metadata, now_s, logged_count)

    async def _submit(self, command: Create | SetLifetime) -> Any:
        """Send a write once. Return its outcome, ``UNKNOWN``, or None if it has failed without an effect."""
        try:
            outcome = await self.send_once(lambda streams: streams.submit(command), self.pick_process())
        except BrokenConnection:
            outcome = UNKNOWN
        except ClusterError as error:
            outcome = UNKNOWN if error.maybe_applied else None
        except ConnectionRefusedError:
            outcome = None
        self.world.log_event(self.name, f"{command}: {'unknown' if outcome is UNKNOWN else outcome}")
        return outcome

    async def _head(self, stream: LifetimeChecker) -> None:
        info = await self.retry_until_response(lambda streams: streams.head(stream.path))
        if isinstance(info, StreamInfo):
            stream.on_found(info)
        else:
            stream.on_missing(self.world.loop.now_s)

    # ----------------------------------------------------------------------------------------------- the leader's view

    def _leader(self, path: str) -> NodeProcess | None:
        leader = self.world.cluster_of(path).leader
        return leader.serving if leader is not None else None

    def _leader_group(self, path: str) -> GroupHandle | None:
        process = self._leader(path)
        return process.driver.group if process is not None else None

    def _time_to_deadline_s(self, path: str) -> float | None:
        """Return the time until the leader considers a stream due, or None if that is unknown or never happens."""
        process = self._leader(path)
        if process is None or process.node.disk.corrupt_keys:
            return None
        group = process.driver.group
        found = group.view.find_live(path)
        if found is None or (deadline_ms := expiry.deadline(found[1])) is None:
            return None
        if found[1].ttl_s is None:
            return (deadline_ms - group.wall_ms()) / 1000
        return (deadline_ms - group.cluster_time_ms()) / 1000 / process.rate

    # --------------------------------------------------------------------------------------------------- final checks

    async def finish(self) -> None:
        """Check that the scan deletes the abandoned streams with a short lifetime, and that the others remain."""
        await asyncio.gather(*map(self._wait_for_scan, self._abandoned))
        await asyncio.gather(*map(self._head, self._abandoned))

    async def _wait_for_scan(self, stream: LifetimeChecker) -> None:
        """Watch the leader's store, because a request would expire the stream even without its index entry."""
        loop = self.world.loop
        leader = None
        since_s = loop.now_s
        while (group := self._leader_group(stream.path)) is not None:
            if not all(_ends_soon(change, group) for change in stream.candidates):
                return
            if group.is_active_leader and group.view.find_live(stream.path) is None:
                self.world.coverage["shortened lifetime enforced"] += 1
                return
            if group is not leader:
                leader = group
                since_s = loop.now_s
            assert loop.now_s - since_s < OVERDUE_S, f"{stream.path} has outlived {stream.candidates}"
            await asyncio.sleep(POLL_INTERVAL_S)


def _ends_soon(change: Change, leader: GroupHandle) -> bool:
    """Return whether a leader must end a lifetime within seconds. Healing does not correct the wall clocks."""
    if change.expires_at_ms is None:
        return change.ttl_s == SHORT_S
    return not leader.has_clock_skew() and change.expires_at_ms <= leader.wall_ms() + SHORT_S * 1000


@contextlib.contextmanager
def count_cancelled_expiries(coverage: Counter[str]) -> Iterator[None]:
    """Count the ``Expire`` commands that a change has cancelled. Nothing else can renew this workload's streams."""
    is_still_due = expiry.is_still_due

    def observe(meta: StreamMeta, command: Expire, stamp: Stamp) -> bool:
        is_due = is_still_due(meta, command, stamp)
        if meta.path.startswith(PATH_PREFIX) and command.touched_at != expiry.NEVER_TOUCHED:
            coverage["Expire cancelled by a change"] += not is_due
        return is_due

    with patch.object(expiry, "is_still_due", observe):
        yield
