"""One stream to one peer: dials, makes sure who answers, hands over what waits, and begins again when that ends."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.transport.connection import HELLO, REFUSED, Connection, dial, frame, heard, payloads, said
from durable_streams_cluster.transport.handshake import (
    LANE,
    Accept,
    Identity,
    Reason,
    Refused,
    introduce,
    judge_listener,
    reason_in,
)
from durable_streams_cluster.transport.send_queue import Kind, Lane, Outbox

log = logging.getLogger(__name__)

MAX_SAID = 16
"""Different troubles of one stream that are logged, until it has been open for a while."""
REFUSED_BY = "refused: "
"""What the other end said stands behind it."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """How attempts are spread."""

    clock: Clock = field(default_factory=SystemClock)
    """Steady time, to tell a stream that lived from one that did not."""
    rng: Random = field(default_factory=Random)
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep
    """Waits for so many seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialing:
    """What all dialers of a node share."""

    identity: Identity
    accept: Accept
    limits: PeerLimits
    backoff: Backoff
    lost: Callable[[NodeId], None]
    connected: Callable[[NodeId], None]
    told_old: Callable[[NodeId, str], None]
    """A peer refuses this node's life: its data directory is an older image of itself."""
    told_removed: Callable[[NodeId], None]
    """A peer refuses this node's directory: it was removed from the cluster."""
    certificates: Certificates | None
    """None: nodes speak without encryption."""


class Dialer:
    """Keeps one stream open. All of it runs on the loop, in one task."""

    def __init__(self, peer: NodeId, lane: Lane, address: Address, shared: Dialing) -> None:
        self.peer = peer
        self.lane = lane
        self.sent_bytes = 0
        """Of payloads handed over."""
        self.sent_payloads = 0
        self.last_error = ""
        """Why the last attempt or stream ended; empty once the next is open."""
        self._address = address
        self._shared = shared
        self._outbox = Outbox(lane, shared.limits)
        self._stream: _Stream | None = None
        """Once the peer accepted it."""
        self._due = False
        """More leaves with the next turn of the loop."""
        self._tasks: list[asyncio.Task[None]] = []
        """The one that dials; before it, those that it waits for."""
        self._said: set[str] = set()
        self._since_ms = 0
        self._refused = False
        self._unreached = False
        """Nobody took the connection of the last attempt."""
        self._attempts = 0

    @property
    def connected(self) -> bool:
        """The peer accepted the stream, and it has not ended."""
        return self._stream is not None

    @property
    def queued_bytes(self) -> int:
        """What waits, in bytes."""
        return self._outbox.queued_bytes

    @property
    def dropped(self) -> int:
        """Payloads that were given and not sent."""
        return self._outbox.dropped

    def start(self) -> None:
        """Begin to dial."""
        before = [task for task in self._tasks if not task.done()]
        task = asyncio.get_running_loop().create_task(self._run(before), name=f"{self.lane.value} {self.peer}")
        self._tasks = [*before, task]

    def redial(self, address: Address) -> None:
        """Give up the stream, if there is one, and dial another address at once."""
        self._address = address
        self._attempts = 0
        self._said.clear()
        if self._tasks:
            self.start()

    def hurry(self) -> None:
        """The peer was heard from: if it could not be reached, dial now, and not when the back-off is over.

        A node that is back may lead in the next moment, and commits nothing while its followers cannot answer. One that
        is reached and hangs up is not dialed sooner: two such would hurry each other without end.
        """
        if self._unreached and self._tasks:
            self._unreached = False
            self.start()

    async def stop(self) -> None:
        """Close the stream."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            await _end(task)

    def send(self, payload: bytes, kind: Kind) -> bool:
        """See ``Peers.send``."""
        outbox = self._outbox
        if self._stream is None:
            outbox.check(payload, kind)
            outbox.dropped += 1
            return False
        was_full = outbox.full
        taken = outbox.put(payload, kind)
        if outbox.full and not was_full:
            self._shared.lost(self.peer)
        if not self._due:
            self._flush()
        return taken

    async def _run(self, before: list[asyncio.Task[None]]) -> None:
        for task in before:
            await _end(task)
        limits, backoff = self._shared.limits, self._shared.backoff
        while True:
            try:
                self.last_error = await self._session()
            except Exception as error:
                # A mistake of ours or of a handler's; a task that ended would leave the peer without a word for ever.
                log.exception("peer %s (%s)", self.peer, self.lane.value)
                self.last_error = f"{type(error).__name__}: {error}"
            self._say(self.last_error)
            longest = limits.refused_backoff_s if self._refused else limits.last_backoff_s
            delay = min(limits.first_backoff_s * 2 ** min(self._attempts, 16), longest)
            self._attempts += 1
            # Half of it at random, or all nodes would come back in step.
            await backoff.pause(delay * (1 + backoff.rng.random()) / 2)

    async def _session(self) -> str:
        """Dial once, and be there until the stream ends; returns why it ended."""
        self._refused = False
        shared, timeout_s = self._shared, self._shared.limits.handshake_timeout_s
        try:
            made = partial(_Stream, shared.limits, self._flush)
            stream = await dial(self._address, timeout_s, made, shared.certificates)
        except (OSError, UnicodeError) as error:
            self._unreached = True
            return f"cannot be reached: {str(error) or 'no connection in time'}"
        self._unreached = False
        try:
            stream.write([frame(HELLO, said((*introduce(shared.identity, self.peer), (LANE, self.lane.value))))])
            either: set[asyncio.Future[Any]] = {stream.greeted, stream.ended}
            await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if stream.greeted.done():
                judge_listener(shared.identity, self.peer, shared.accept, stream.greeted.result())
                self._up(stream)
            elif not stream.ended.done():
                return f"no answer within {timeout_s:g} s"
            return self._told(await stream.ended)
        except Refused as refusal:
            self._refused = True
            return str(refusal)
        finally:
            self._down()
            stream.end("")

    def _told(self, why: str) -> str:
        """Act on what the other end said, if it refused."""
        self._refused = why.startswith(REFUSED_BY)
        reason, words = reason_in(why.removeprefix(REFUSED_BY)) if self._refused else (None, "")
        if reason is Reason.IMAGE:
            self._shared.told_old(self.peer, words)
        elif reason is Reason.REMOVED:
            self._shared.told_removed(self.peer)
        return why

    def _flush(self) -> None:
        """Hand over some of what waits, if the peer takes it: else the outbox fills, and nothing else.

        The rest, and all that comes in this turn of the loop, leaves together with the next: others have theirs, too.
        """
        self._due = False
        if self._stream is None or self._stream.full or not (batch := self._outbox.take()):
            return
        self._stream.write(payloads(batch))
        self.sent_payloads += len(batch)
        self.sent_bytes += sum(map(len, batch))
        self._due = True
        asyncio.get_running_loop().call_soon(self._flush)

    def _up(self, stream: "_Stream") -> None:
        self._stream = stream
        self.last_error = ""
        self._since_ms = self._shared.backoff.clock.steady_ms()
        log.info("peer %s (%s): connected to %s", self.peer, self.lane.value, self._address)
        self._shared.connected(self.peer)

    def _down(self) -> None:
        if self._stream is None:
            return
        self._stream = None
        self._outbox.clear()
        if self._shared.backoff.clock.steady_ms() - self._since_ms >= 1000 * self._shared.limits.last_backoff_s:
            # It lived: what comes now is a new trouble, and not one of somebody who ends every stream at once.
            self._attempts = 0
            self._said.clear()
        self._shared.lost(self.peer)

    def _say(self, why: str) -> None:
        """Log why there is no stream: once, not with every attempt; what the system says of one trouble varies."""
        head = why if self._refused else why.partition(":")[0]
        if head not in self._said and len(self._said) < MAX_SAID:
            self._said.add(head)
            log.warning("peer %s (%s) at %s: %s", self.peer, self.lane.value, self._address, why)


class _Stream(Connection):
    """This end of one."""

    def __init__(self, limits: PeerLimits, has_room: Callable[[], None]) -> None:
        super().__init__(limits)
        self.greeted: asyncio.Future[list[tuple[str, str]]] = asyncio.get_running_loop().create_future()
        """What the other end says of itself, once it accepted."""
        self._has_room = has_room

    def take(self, kind: int, body: bytes) -> None:
        """See ``Connection``."""
        if kind == REFUSED:
            self.end(f"{REFUSED_BY}{body.decode('ascii', 'replace')}")
        elif kind == HELLO and not self.greeted.done():
            self.greeted.set_result(heard(body))

    def has_room(self) -> None:
        """See ``Connection``."""
        self._has_room()


async def _end(task: asyncio.Future[Any]) -> None:
    """Cancel and wait until it is gone; whatever it had to say is of no interest any more."""
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled():
        task.exception()
