"""State Protocol workload: a reader that starts at any offset must materialize the same rows despite compaction."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from durable_streams_cluster.api.interface import From, OffsetGone, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.commands import Append, Create, Producer
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.simulation.clients import BrokenConnection, Client, What
from tests.simulation.knobs import ROWS

JSON = "application/json"
Rows = dict[str, dict[str, int]]


class Scribe(Client):
    """The stream's only writer, which also reads it and knows the expected rows after each append."""

    async def run(self) -> None:
        self.rows: Rows = {}
        self.after: dict[Offset, Rows] = {START: {}}
        self.read_up_to: list[tuple[str, Offset, Rows]] = []
        """Start offset, end offset and resulting rows of each completed read."""
        create = Create(ROWS, JSON, None, None, False, b"", None, owner="r")
        assert isinstance(await self.until_done(lambda streams: streams.create(create)), Created)
        number = 0
        while not self.world.resting:
            await asyncio.sleep(self.random.expovariate(8) * self.world.ahead())
            await self.world.goes_on.wait()
            if self.random.random() < 0.2:
                await self._read(self.random.choice(list(self.after)))
            else:
                await self._write(number)
                number += 1

    async def _write(self, number: int) -> None:
        events = [self._event() for _ in range(self.random.choice((1, 1, 3)))]
        body = ",".join(map(json.dumps, events)).encode()
        command = Append(ROWS, JSON, body, False, None, Producer("scribe", 0, number))
        outcome = await self.until_done(lambda streams: streams.append(command))
        assert isinstance(outcome, Appended), outcome
        self.rows = folded(self.rows, events)
        self.after[outcome.next_offset] = self.rows

    def _event(self) -> dict[str, Any]:
        operation = self.random.choice(("insert", "update", "upsert", "delete"))
        value = {name: self.random.randrange(100) for name in "abc" if self.random.random() < 0.6}
        key = str(self.random.randrange(6))
        return {"type": "row", "key": key, "value": value, "headers": {"operation": operation}}

    async def _read(self, at: Offset) -> None:
        """Resume from an earlier offset with the rows as of that offset, and save the result for ``finish``."""
        place, rows = await self._on_from(at, self.until_done)
        self.read_up_to.append((str(at), place, rows))

    async def _on_from(self, at: Offset, ask: Callable[[What], Awaitable[Any]]) -> tuple[Offset, Rows]:
        """Read to the tail and return its offset and the rows. Restart from the beginning if the offset is gone."""
        rows = self.after[at]
        while True:
            place = at if at != START else From.START
            page = await ask(lambda streams: streams.read(ROWS, place, 300))  # noqa: B023
            if isinstance(page, OffsetGone) and at != START:
                self.world.marks["state read restarted"] += 1
                rows, at = {}, START
                continue
            assert isinstance(page, Page), page
            rows, at = folded(rows, json.loads(page.content)), page.next
            if page.up_to_date:
                return at, rows

    async def finish(self) -> None:
        """Check that every node serves the final rows, and that every earlier read was correct."""
        for node in self.world.nodes:
            try:
                at, rows = await self._on_from(START, partial(self.once, None, life=node.serving))  # type: ignore[arg-type]
            except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                self.world.wrong.append(f"{node.name} cannot serve the state stream after healing: {error!r}")
                return
            if rows != self.rows:
                self.world.wrong.append(f"{node.name} returned rows {rows} at {at}, expected {self.rows}")
        for began, at, rows in self.read_up_to:
            if rows != self.after[at]:
                self.world.wrong.append(f"read from {began} to {at} returned {rows}, expected {self.after[at]}")
        assert all(node.life.compactor.puzzled == 0 for node in self.world.nodes if node.life is not None)
        leader = self.world.leader
        if leader is not None and leader.life is not None:
            found = leader.life.streams.lifetimes.here(ROWS)
            assert isinstance(found, tuple)
            self.world.marks["state stream compacted"] += found[1].base is not None
            self.world.marks["tombstones dropped"] += found[1].head > 0


def folded(rows: Rows, events: list[dict[str, Any]]) -> Rows:
    """Return the rows that result from applying these events."""
    rows = dict(rows)
    for event in events:
        if event["headers"]["operation"] == "delete":
            rows.pop(event["key"], None)
        else:
            rows[event["key"]] = rows.get(event["key"], {}) | event["value"]
    return rows
