"""What is said beside the log, between this gateway and the cluster: who is at which document."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Protocol

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.transport import Said
from durable_streams_cluster.common.limits import MIB

AGAIN_S = 0.5
"""After a call that ended: another node is called."""
GATHER_S = 0.005
"""What is said within this time travels together."""
MOST_BYTES = MIB
"""Of words that wait for a node; more are lost."""

log = logging.getLogger(__name__)


class Shares(Protocol):
    """Calls a node (``GrpcTransport``)."""

    def share(self, said: AsyncIterator[Said]) -> AsyncGenerator[Said, None]:
        """Tell and hear, until the call ends."""
        ...


class SharedWords:
    """Of one gateway."""

    def __init__(self, shares: Shares) -> None:
        self._shares = shares
        self._said: Said = []
        self._size = 0
        self._some = asyncio.Event()

    def say(self, where: str, words: bytes) -> None:
        """Tell the cluster, soon."""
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
                log.debug("nobody hears who is at which document: %s", error)
            await asyncio.sleep(AGAIN_S)

    async def _saying(self) -> AsyncGenerator[Said, None]:
        while True:
            await self._some.wait()
            await asyncio.sleep(GATHER_S)
            said, self._said, self._size = self._said, [], 0
            self._some.clear()
            yield said
