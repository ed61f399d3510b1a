"""Best-effort exchange of non-replicated messages, such as Yjs awareness updates, with the cluster."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Protocol

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.transport import Said
from durable_streams_cluster.common.limits import MIB

AGAIN_S = 0.5
"""Delay between the end of a Broadcast call and the next call, which may go to another node."""
GATHER_S = 0.005
"""Messages that are published within this interval are sent as one batch."""
MOST_BYTES = MIB
"""Limit on the payload bytes queued for sending. Further messages are dropped."""

log = logging.getLogger(__name__)


class Shares(Protocol):
    """The part of ``GrpcTransport`` that opens a Broadcast call."""

    def share(self, said: AsyncIterator[Said]) -> AsyncGenerator[Said, None]:
        """Send the outgoing batches to a node and yield the incoming ones until the call ends."""
        ...


class SharedWords:
    """A gateway's client for the Broadcast RPC. It batches outgoing messages and reconnects as needed."""

    def __init__(self, shares: Shares) -> None:
        self._shares = shares
        self._said: Said = []
        self._size = 0
        self._some = asyncio.Event()

    def say(self, where: str, words: bytes) -> None:
        """Queue a message for the cluster, or drop it if the queue is full."""
        if self._size < MOST_BYTES:
            self._said.append((where, words))
            self._size += len(words)
            self._some.set()

    async def run(self, deliver: Callable[[str, bytes], object]) -> None:
        """Exchange messages with a node until cancelled, and pass each received topic and payload to ``deliver``."""
        while True:
            try:
                async for heard in self._shares.share(self._saying()):
                    for where, words in heard:
                        deliver(where, words)
            except DurableStreamError as error:
                log.debug("broadcast call failed; will reconnect", extra={"fields": {"error": str(error)}})
            await asyncio.sleep(AGAIN_S)

    async def _saying(self) -> AsyncGenerator[Said, None]:
        while True:
            await self._some.wait()
            await asyncio.sleep(GATHER_S)
            said, self._said, self._size = self._said, [], 0
            self._some.clear()
            yield said
