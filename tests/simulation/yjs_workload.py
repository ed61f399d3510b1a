"""Yjs workload: a reader that starts at any offset must converge on the written document despite compaction."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from pycrdt import Doc, Text, TransactionEvent

from durable_streams_client.yjs.updates import UpdateApplier
from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.features.yjs.paths import BINARY, LOG_PREFIX
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from durable_streams_proto import lib0 as frames
from tests.simulation.access import GATEWAY_TOKEN
from tests.simulation.clients import BrokenConnection, Client, StreamCall

PATH = f"{LOG_PREFIX}sim/notes"
ReaderState = tuple[bytes, Offset]
"""A reader's document state, encoded as an update, and the offset that it has reached."""


class YjsWorkload(Client):
    """The document's only writer. Its updates may be reordered or duplicated."""

    token = GATEWAY_TOKEN
    """The workload writes to the internal stream of the document, as a gateway does."""

    async def run(self) -> None:
        self.doc: Doc[Any] = Doc(client_id=1)
        self._updates = list[bytes]()
        subscription = self.doc.observe(self._on_update)
        text = self.doc.get("text", type=Text)
        unsent = list[bytes]()
        self._reader_states: list[ReaderState] = [(self.doc.get_update(), START)]
        create = Create(PATH, BINARY, None, None, False, b"", None)
        assert isinstance(await self.retry_until_response(lambda streams: streams.submit(create)), Created)
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(8) * self.world.throttle_factor())
            await self.world.clients_enabled.wait()
            if self.random.random() < 0.2:
                await self._read(self.random.choice(self._reader_states), self.retry_until_response)
                continue
            size = len(str(text))
            if size > 10 and self.random.random() < 0.3:
                index = self.random.randrange(size - 5)
                del text[index : index + 5]
            else:
                text.insert(self.random.randrange(size + 1), f"{self.count} ")
                self.count += 1
            unsent += self._updates
            self._updates.clear()
            self.random.shuffle(unsent)
            while unsent and self.random.random() < 0.7:
                await self._write(unsent.pop())
        # The observer forms a reference cycle through Rust code. Python cannot collect it, so the ``World`` would leak.
        self.doc.unobserve(subscription)
        for update in unsent:
            await self._write(update)

    def _on_update(self, event: TransactionEvent) -> None:
        self._updates.append(event.update)

    async def _write(self, update: bytes) -> None:
        command = Append(PATH, BINARY, frames.frame(update), False, None, None)
        assert isinstance(await self.retry_until_response(lambda streams: streams.submit(command)), Appended)

    async def _read(self, state: ReaderState, send: Callable[[StreamCall], Awaitable[Any]]) -> str:
        """Read from a saved reader state to the tail, and return the resulting text."""
        (update, offset) = state
        doc = Doc[Any]()
        applier = UpdateApplier(doc)
        has_more = True
        applier.apply([update])
        while has_more:
            start = offset if offset != START else OffsetSentinel.START
            page = await send(lambda streams: streams.read(PATH, start, 300))  # noqa: B023
            assert isinstance(page, Page), page
            if page.content:
                applier.apply(frames.split(page.content))
            offset = page.next
            has_more = not page.up_to_date
        if not applier._pending:  # With pending updates, the offset would cover more than the document contains.
            self._reader_states.append((doc.get_update(), offset))
        return str(doc.get("text", type=Text))

    async def finish(self) -> None:
        """Check that every node serves the complete document to both a new and a resuming reader."""
        expected = str(self.doc.get("text", type=Text))
        for node in self.world.nodes:
            for state in (self._reader_states[0], self.random.choice(self._reader_states)):
                try:
                    actual = await self._read(state, partial(self.send_once, process=node.serving))
                except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                    self.world.violations.append(f"{node.name} cannot serve the Yjs document after healing: {error!r}")
                    return
                if actual != expected:
                    self.world.violations.append(f"{node.name}: read {actual!r} from {state[1]}, expected {expected!r}")
        leader = self.world.cluster_of(PATH).leader
        if leader is not None and leader.process is not None:
            stream = leader.process.streams.expiry.lookup_local(PATH)
            assert isinstance(stream, tuple)
            self.world.coverage["Yjs document compacted"] += stream[1].compacted_prefix is not None
