"""State Protocol workload: a reader that starts at any offset must materialize the same rows despite compaction."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.commands import Append, Create, Producer
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.simulation.clients import BrokenConnection, Client, StreamCall
from tests.simulation.knobs import STATE_STREAM

JSON = "application/json"
Rows = dict[str, dict[str, int]]


class StateWorkload(Client):
    """The stream's only writer, which also reads it and knows the expected rows after each append."""

    async def run(self) -> None:
        self.rows: Rows = {}
        self.rows_at: dict[Offset, Rows] = {START: {}}
        self.reads: list[tuple[str, Offset, Rows]] = []
        """Start offset, end offset and resulting rows of each completed read."""
        create = Create(STATE_STREAM, JSON, None, None, False, b"", None, owner="r")
        assert isinstance(await self.retry_until_response(lambda streams: streams.submit(create)), Created)
        seq = 0
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(8) * self.world.throttle_factor())
            await self.world.clients_enabled.wait()
            if self.random.random() < 0.2:
                await self._read(self.random.choice(list(self.rows_at)))
            else:
                await self._write(seq)
                seq += 1

    async def _write(self, seq: int) -> None:
        events = [self._random_event() for _ in range(self.random.choice((1, 1, 3)))]
        body = ",".join(map(json.dumps, events)).encode()
        command = Append(STATE_STREAM, JSON, body, False, None, Producer("scribe", 0, seq))
        outcome = await self.retry_until_response(lambda streams: streams.submit(command))
        assert isinstance(outcome, Appended), outcome
        self.rows = apply_events(self.rows, events)
        self.rows_at[outcome.next_offset] = self.rows

    def _random_event(self) -> dict[str, Any]:
        operation = self.random.choice(("insert", "update", "upsert", "delete"))
        value = {name: self.random.randrange(100) for name in "abc" if self.random.random() < 0.6}
        key = str(self.random.randrange(6))
        return {"type": "row", "key": key, "value": value, "headers": {"operation": operation}}

    async def _read(self, offset: Offset) -> None:
        """Resume from an earlier offset with the rows as of that offset, and save the result for ``finish``."""
        end, rows = await self._read_to_tail(offset, self.retry_until_response)
        self.reads.append((str(offset), end, rows))

    async def _read_to_tail(self, offset: Offset, send: Callable[[StreamCall], Awaitable[Any]]) -> tuple[Offset, Rows]:
        """Read to the tail and return its offset and the rows. Restart from the beginning if the offset is gone."""
        rows = self.rows_at[offset]
        while True:
            start = offset if offset != START else OffsetSentinel.START
            page = await send(lambda streams: streams.read(STATE_STREAM, start, 300))  # noqa: B023
            if isinstance(page, OffsetGone) and offset != START:
                self.world.coverage["state read restarted"] += 1
                rows = {}
                offset = START
                continue
            assert isinstance(page, Page), page
            rows = apply_events(rows, json.loads(page.content))
            offset = page.next
            if page.up_to_date:
                return offset, rows

    async def finish(self) -> None:
        """Check that every node serves the final rows, and that every earlier read was correct."""
        for node in self.world.nodes:
            try:
                offset, rows = await self._read_to_tail(START, partial(self.send_once, process=node.serving))
            except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                self.world.violations.append(f"{node.name} cannot serve the state stream after healing: {error!r}")
                return
            if rows != self.rows:
                self.world.violations.append(f"{node.name} returned rows {rows} at {offset}, expected {self.rows}")
        for start, offset, rows in self.reads:
            if rows != self.rows_at[offset]:
                self.world.violations.append(
                    f"read from {start} to {offset} returned {rows}, expected {self.rows_at[offset]}"
                )
        leader = self.world.cluster_of(STATE_STREAM).leader
        if leader is not None and leader.process is not None:
            stream = leader.process.streams.expiry.lookup_local(STATE_STREAM)
            assert isinstance(stream, tuple)
            self.world.coverage["state stream compacted"] += stream[1].compacted_prefix is not None
            self.world.coverage["tombstones dropped"] += stream[1].head > 0


def apply_events(rows: Rows, events: list[dict[str, Any]]) -> Rows:
    """Return the rows that result from applying these events."""
    rows = dict(rows)
    for event in events:
        if event["headers"]["operation"] == "delete":
            rows.pop(event["key"], None)
        else:
            rows[event["key"]] = rows.get(event["key"], {}) | event["value"]
    return rows
