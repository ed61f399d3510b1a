"""Writer lease workload: writers that finish, pause or die, and whose runs must each end exactly once."""

import asyncio
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.raft import Role
from durable_streams_cluster.streams.commands import Append, Create, LeaseHolder, LeaseTerms, Producer, RenewLease
from durable_streams_cluster.streams.outcomes import Appended, Created, LeaseExpired, LeaseRenewed
from tests.simulation.clients import TEXT, Client

if TYPE_CHECKING:
    from tests.simulation.world import World

SHARED_PATH = "chat"
"""The stream of all runs with a producer lease."""
EXPIRY_TIMEOUT_S = 8.0
"""Deadline for all leases of dead writers to expire, once the faults are healed and the clients have stopped."""


@dataclass
class Run:
    """The output of one writer under one lease. ``holder`` is None for a stream lease."""

    name: str
    path: str
    holder: LeaseHolder | None
    duration_ms: int
    lines: list[str] = field(default_factory=list)
    """The acknowledged appends."""
    is_finished: bool = False
    """Whether the writer ended the lease itself. Otherwise the final message must follow ``lines``."""

    @property
    def final_message(self) -> str:
        return f"{self.name} died\n"

    def batch(self, seq: int, *, is_last: bool = False) -> Append:
        body = f"{self.name} {seq}\n".encode()
        producer = Producer(self.name, 0, seq)
        closes = is_last and self.holder is None
        return Append(self.path, TEXT, body, closes, None, producer, release_lease=is_last and not closes)


class LeaseWorkload(Client):
    """A sequence of writers, each with a stream lease or with a producer lease."""

    def __init__(self, world: World, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._runs: list[Run] = []

    async def run(self) -> None:
        create = Create(SHARED_PATH, TEXT, None, None, False, b"", None, owner="l")
        await self.retry_until_response(lambda streams: streams.submit(create))
        while not self.world.clients_stopped:
            name = f"{self.name}-{len(self._runs)}"
            duration_ms = self.random.choice((1_000, 1_000, 2_000))
            path, holder = self.random.choice(((name, None), (SHARED_PATH, LeaseHolder(name, 0))))
            self._runs.append(Run(name, path, holder, duration_ms))
            await self._write_run(self._runs[-1])
            await self.world.clients_enabled.wait()

    async def _write_run(self, run: Run) -> None:
        heartbeats = asyncio.ensure_future(self._send_heartbeats(run))
        try:
            await self._acquire(run)
            for _ in range(self.random.randint(1, 3)):
                await self._append_while_healthy(run)
            if self.random.random() < 0.5:  # Pause for about as long as the lease lasts, to race its expiry.
                heartbeats.cancel()
                await asyncio.sleep(run.duration_ms / 1000 * self.random.uniform(0.9, 1.4))
                heartbeats = asyncio.ensure_future(self._send_heartbeats(run))
                if not await self._append(run):
                    self.world.coverage["paused writer fenced"] += 1
                    retry = await self._send(run.batch(len(run.lines) - 1))
                    assert isinstance(retry, Appended), f"{run.name}: the retry of a stored batch returned {retry}"
                    return
            if self.random.random() < 0.5:
                await self._append_while_healthy(run, is_last=True)
                run.is_finished = True
            else:
                self.world.coverage["leased writer died"] += 1
        finally:
            heartbeats.cancel()

    async def _acquire(self, run: Run) -> None:
        message = run.final_message.encode()
        if run.holder is None:
            lease = LeaseTerms(run.duration_ms, message)
            create = Create(run.path, TEXT, None, None, False, b"", None, owner="l", lease=lease)
            outcome = await self.retry_until_response(lambda streams: streams.submit(create))
        else:
            acquire = RenewLease(run.path, run.holder, run.duration_ms, message, TEXT)
            outcome = await self.retry_until_response(lambda streams: streams.submit(acquire))
        assert isinstance(outcome, Created | LeaseRenewed), f"{run.name} kept renewing its lease, but got {outcome}"

    async def _send_heartbeats(self, run: Run) -> None:
        """Renew the lease at every node that acts as a leader, so that no fault excuses an expiry."""
        command = RenewLease(run.path, run.holder)
        while True:
            await asyncio.sleep(run.duration_ms / 3000)
            for node in self.world.nodes:
                if (process := node.serving) is not None and process.replica.core.role is Role.LEADER:
                    process.request(lambda streams=process.streams: streams.submit(command), 0.0003, 0.0003)  # type: ignore[misc]

    async def _append_while_healthy(self, run: Run, *, is_last: bool = False) -> None:
        await asyncio.sleep(self.random.expovariate(2))
        assert await self._append(run, is_last=is_last), f"the lease of {run.name} expired although it kept renewing"

    async def _append(self, run: Run, *, is_last: bool = False) -> bool:
        """Append the next batch, and return False if the lease has expired."""
        command = run.batch(len(run.lines), is_last=is_last)
        outcome = await self._send(command)
        assert isinstance(outcome, Appended | LeaseExpired), outcome
        if isinstance(outcome, Appended):
            run.lines.append(command.body.decode())
        return isinstance(outcome, Appended)

    async def _send(self, command: Append) -> Any:
        return await self.retry_until_response(lambda streams: streams.submit(command))

    async def finish(self) -> None:
        """Check that each run holds its acknowledged appends, followed by one final message if its writer died."""
        deadline_s = self.world.loop.now_s + EXPIRY_TIMEOUT_S
        while self._has_leases() and self.world.loop.now_s < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        pages: dict[str, Page] = {}
        for run in self._runs:
            if run.path not in pages:
                pages[run.path] = await self.retry_until_response(
                    lambda streams, path=run.path: streams.read(path, OffsetSentinel.START)  # type: ignore[misc]
                )
            page = pages[run.path]
            lines = [line for line in page.content.decode().splitlines(True) if line.startswith(f"{run.name} ")]
            expected = run.lines if run.is_finished else [*run.lines, run.final_message]
            if (lines, page.closed) != (expected, run.holder is None):
                self.world.violations.append(f"{run.path} holds {lines} (closed: {page.closed}), expected {expected}")

    def _has_leases(self) -> bool:
        processes = [node.serving for node in self.world.nodes]
        return any(process is None or process.driver.group.view.leased_streams(None, 1) for process in processes)
