"""Yjs workload: a reader that starts at any offset must converge on the written document despite compaction."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from pycrdt import Doc, Text, TransactionEvent

from durable_streams_client._internal import lib0 as frames
from durable_streams_client.yjs.updates import Placing
from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.features.yjs.paths import BINARY, LOGS
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.simulation.clients import BrokenConnection, Client, What

PATH = f"{LOGS}sim/notes"
Known = tuple[bytes, Offset]
"""A reader's document state, encoded as an update, and the offset that it has reached."""


class Editor(Client):
    """The document's only writer. Its updates may be reordered or duplicated."""

    async def run(self) -> None:
        self.doc: Doc[Any] = Doc(client_id=1)
        self._updates = list[bytes]()
        watching = self.doc.observe(self._changed)
        text = self.doc.get("text", type=Text)
        late = list[bytes]()
        self._known: list[Known] = [(self.doc.get_update(), START)]
        create = Create(PATH, BINARY, None, None, False, b"", None)
        assert isinstance(await self.until_done(lambda streams: streams.create(create)), Created)
        while not self.world.resting:
            await asyncio.sleep(self.random.expovariate(8) * self.world.ahead())
            await self.world.goes_on.wait()
            if self.random.random() < 0.2:
                await self._read(self.random.choice(self._known), self.until_done)
                continue
            size = len(str(text))
            if size > 10 and self.random.random() < 0.3:
                at = self.random.randrange(size - 5)
                del text[at : at + 5]
            else:
                text.insert(self.random.randrange(size + 1), f"{self.count} ")
                self.count += 1
            late += self._updates
            self._updates.clear()
            self.random.shuffle(late)
            while late and self.random.random() < 0.7:
                await self._write(late.pop())
        # The collector cannot see this reference cycle through Rust, which would leak the whole world.
        self.doc.unobserve(watching)
        for each in late:
            await self._write(each)

    def _changed(self, event: TransactionEvent) -> None:
        self._updates.append(event.update)

    async def _write(self, update: bytes) -> None:
        command = Append(PATH, BINARY, frames.frame(update), False, None, None)
        assert isinstance(await self.until_done(lambda streams: streams.append(command)), Appended)

    async def _read(self, known: Known, ask: Callable[[What], Awaitable[Any]]) -> str:
        """Read from a saved reader state to the tail, and return the resulting text."""
        (update, at), doc = known, Doc[Any]()
        placing, more = Placing(doc), True
        placing.place([update])
        while more:
            place = at if at != START else From.START
            page = await ask(lambda streams: streams.read(PATH, place, 300))  # noqa: B023
            assert isinstance(page, Page), page
            if page.content:
                placing.place(frames.split(page.content))
            at, more = page.next, not page.up_to_date
        if not placing._left:  # With pending updates, the offset would cover more than the document contains.
            self._known.append((doc.get_update(), at))
        return str(doc.get("text", type=Text))

    async def finish(self) -> None:
        """Check that every node serves the complete document to both a new and a resuming reader."""
        wanted = str(self.doc.get("text", type=Text))
        for node in self.world.nodes:
            for known in (self._known[0], self.random.choice(self._known)):
                try:
                    found = await self._read(known, partial(self.once, None, life=node.serving))  # type: ignore[arg-type]
                except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                    self.world.wrong.append(f"{node.name} cannot serve the Yjs document after healing: {error!r}")
                    return
                if found != wanted:
                    self.world.wrong.append(f"{node.name}: read {found!r} from {known[1]}, expected {wanted!r}")
        leader = self.world.leader
        if leader is not None and leader.life is not None:
            stream = leader.life.streams.lifetimes.here(PATH)
            assert isinstance(stream, tuple)
            self.world.marks["Yjs document compacted"] += stream[1].base is not None
