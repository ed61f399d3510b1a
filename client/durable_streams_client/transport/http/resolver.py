"""The host lookups of the HTTP transport, which never wait for the event loop's default executor."""

import asyncio
import socket
from concurrent.futures import Future
from typing import Any, cast

import aiohttp
from aiohttp.abc import ResolveResult

from durable_streams_client._internal.dns import start_lookup
from durable_streams_client.transport.clock import loop_time

MAX_SHARED_AGE_S = 0.5
"""The age up to which new connections share a lookup in flight. An older one may be waiting for a lost packet."""


class Resolver(aiohttp.ThreadedResolver):
    """The system's resolver, with a timeout. aiohttp's default would be aiodns, if that is installed."""

    def __init__(self, timeout_s: float) -> None:
        super().__init__(loop=cast("asyncio.AbstractEventLoop", _Lookups()))
        self._timeout_s = timeout_s

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of a host. Raise ``OSError`` if the lookup fails or times out."""
        try:
            async with asyncio.timeout(self._timeout_s):
                return await super().resolve(host, port, family)
        except TimeoutError:
            raise socket.gaierror(socket.EAI_AGAIN, f"the lookup of {host} timed out") from None


class _Lookups:
    """The two methods of an event loop that ``ThreadedResolver`` calls. A burst of connections starts one thread."""

    def __init__(self) -> None:
        self._recent: dict[tuple[object, ...], tuple[Future[Any], float]] = {}
        """The latest lookup for each set of arguments, and the time at which it started."""

    async def getaddrinfo(self, host: str, port: int, *, family: int, type: int, flags: int) -> Any:  # noqa: A002
        now_s = loop_time()
        self._recent = {
            key: (lookup, started_at_s)
            for key, (lookup, started_at_s) in self._recent.items()
            if not lookup.done() and now_s - started_at_s < MAX_SHARED_AGE_S
        }
        arguments = (host, port, family, type, 0, flags)
        if arguments not in self._recent:
            self._recent[arguments] = (start_lookup(*arguments), now_s)
        lookup, _ = self._recent[arguments]
        return await asyncio.wrap_future(lookup)

    async def getnameinfo(self, address: tuple[str, int, int, int], flags: int) -> tuple[str, str]:
        return socket.getnameinfo(address, flags)  # aiohttp asks only for the numeric form, which needs no I/O.
