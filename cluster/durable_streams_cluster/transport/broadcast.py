"""What is said beside the log: who is at which document. To all, at once, and never again.

Whoever wants to hear it joins: what serves documents here, and each gateway. Other nodes hear it on the stream of
Raft's messages, to which it gives way. What is lost is said anew by who said it.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.transport.listener import OnPayload

MARK = b"\xc1"
"""What is marked so is said beside the log: no message of Raft begins with it."""
GATHER_S = 0.005
"""What is said within this time travels together."""
MOST_BYTES = 256 * KIB
"""Of what travels together."""

Hear = Callable[[str, bytes], object]
"""Is given where something was said, and the words."""

log = logging.getLogger(__name__)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[str, bytes]]).decode


class Others(Protocol):
    """How other nodes are reached (``Peers``)."""

    def tell_all(self, payload: bytes) -> None:
        """Send it to each peer that takes what is said beside the log; it may be lost."""
        ...


class Gathered:
    """Words that are handed on together."""

    def __init__(self, send: Callable[[list[tuple[str, bytes]]], None]) -> None:
        self._send = send
        self._said: list[tuple[str, bytes]] = []
        self._size = 0
        self._due: asyncio.TimerHandle | None = None

    def add(self, where: str, words: bytes) -> None:
        """Hand these on soon."""
        self._said.append((where, words))
        self._size += len(words)
        if self._size >= MOST_BYTES:
            self.flush()
        elif self._due is None:
            self._due = asyncio.get_running_loop().call_later(GATHER_S, self.flush)

    def flush(self) -> None:
        """Do it now."""
        if self._due is not None:
            self._due.cancel()
        said, self._said, self._size, self._due = self._said, [], 0, None
        self._send(said)


class Spreading:
    """Of one node."""

    def __init__(self) -> None:
        self.others: Others | None = None
        self._joined: dict[object, Hear] = {}
        self._gathered = Gathered(self._tell_others)

    def join(self, token: object, hear: Hear) -> None:
        """From now on ``hear`` is told what all others say."""
        self._joined[token] = hear

    def leave(self, token: object) -> None:
        """No more."""
        self._joined.pop(token, None)

    def say(self, token: object, where: str, words: bytes) -> None:
        """Tell all but who says it."""
        self._tell(token, where, words)
        if self.others is not None:
            self._gathered.add(where, words)

    def _tell(self, token: object, where: str, words: bytes) -> None:
        for each, hear in tuple(self._joined.items()):
            if each is not token:
                hear(where, words)

    def _tell_others(self, said: list[tuple[str, bytes]]) -> None:
        if self.others is not None:
            self.others.tell_all(MARK + _encode(said))

    def before(self, on_payload: OnPayload) -> OnPayload:
        """Take from what peers send what is said beside the log; the rest is for ``on_payload``."""

        def deliver(sender: NodeId, incarnation: int, payload: bytes) -> None:
            if not payload.startswith(MARK):
                on_payload(sender, incarnation, payload)
                return
            try:
                said = _decode(payload[1:])
            except (msgspec.DecodeError, UnicodeDecodeError):
                log.warning("%s said what cannot be read", sender)
                return
            for where, words in said:
                self._tell(self, where, words)

        return deliver
