"""Who is still there: each process that stores responses keeps a stream alive, and the others look at it.

The stream is empty and lives for a few seconds; reading it renews that (PROTOCOL 5.1). So there is no clock to compare,
and none but the cluster decides. Whoever is held dead and is not loses nothing that it was told is stored: its
responses are closed, which it finds out with its next append.
"""

import asyncio
import contextlib
from collections.abc import Callable

from durable_streams_cluster.api.interface import Described, From, Page, Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.commands import Create

LIFE_S = 4
RENEWAL_S = 1.0
LOOK_S = 1.0
"""How old an answer may be."""
REMEMBERED = 1000
"""Processes of which the last answer is kept."""


class Leases:
    """Of this process, and its view of the others."""

    def __init__(self, streams: Streams, owner: str, clock: Clock, wanted: Callable[[], bool]) -> None:
        """``owner``: this process's name, which none has had before; ``wanted``: whether it still needs to be there."""
        self.owner = owner
        self._streams = streams
        self._clock = clock
        self._wanted = wanted
        self._renewing: asyncio.Task[None] | None = None
        self._seen: dict[str, int] = {}
        """Who was there, and when (steady ms). Who was not may be by now, with the next response: that is not kept."""

    async def hold(self) -> None:
        """Be there from now on. Raises ClusterError."""
        if self._renewing is None or self._renewing.done():
            await self._renew()
            self._renewing = asyncio.create_task(self._keep_on(), name="proxy lease")

    async def aclose(self) -> None:
        """Be there no more."""
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait({self._renewing})

    async def lives(self, owner: str) -> bool:
        """Whether a process is there, or was a second ago. Raises ClusterError."""
        if owner == self.owner:
            return True
        now_ms = self._clock.steady_ms()
        seen_ms = self._seen.get(owner)
        if seen_ms is not None and now_ms - seen_ms < LOOK_S * 1000:
            return True
        if not isinstance(await self._streams.head(_path(owner)), Described):
            return False
        if len(self._seen) >= REMEMBERED:
            self._seen.clear()
        self._seen[owner] = now_ms
        return True

    async def _keep_on(self) -> None:
        await asyncio.sleep(RENEWAL_S)
        while self._wanted():
            with contextlib.suppress(ClusterError):  # Then nobody else is told that it ended, either.
                await self._renew()
            await asyncio.sleep(RENEWAL_S)

    async def _renew(self) -> None:
        if not isinstance(await self._streams.read(_path(self.owner), From.NOW), Page):
            await self._streams.create(Create(_path(self.owner), "text/plain", LIFE_S, None, False, b"", None))


def _path(owner: str) -> str:
    return f"__ds/proxy-owners/{owner}"
