"""The randomized schedules of ``test_races``, with SSE and long-poll clients as the readers."""

import asyncio
from dataclasses import replace
from random import Random

from durable_streams_cluster.common.limits import Limits
from tests.cluster.gateway.fake_channel import Gateway
from tests.cluster.gateway.test_races import RACES, Race
from tests.regression.http_helpers import control, events, offset
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import simulate, started


class Client:
    """An HTTP client that reads the stream from its start until it is closed or deleted."""

    def __init__(self, race: "HttpRace") -> None:
        self.race = race
        self.got = b""
        self.deletes = race.deletes
        """Number of deletions before this client started."""
        self.was_there = race.present
        self.before = race.written[race.stream] if race.present else b""
        self.ended = ""
        self.task = asyncio.ensure_future(self.run())

    async def run(self) -> None:
        raise NotImplementedError

    async def finished(self, exchange: Exchange) -> None:
        """Wait until the response is complete or this client is cancelled."""
        assert exchange._task is not None
        try:
            await asyncio.wait({exchange._task})
        finally:
            exchange.leave()
            await exchange.finish()

    async def leave(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})

    def absent(self) -> None:
        """Handle a 404 or 410 response."""
        assert not self.was_there or self.race.deletes > self.deletes, "an existing stream was reported as missing"
        self.ended = "absent"

    def up_to_date(self) -> None:
        """Handle the first response that reports the client as up to date."""
        if self.race.deletes == self.deletes and self.was_there:
            assert self.got.startswith(self.before), "missed data that was acknowledged before the read started"

    def check(self) -> None:
        assert not self.task.done() or self.task.cancelled() or self.task.result() is None
        if self.task.cancelled():
            return
        all_of_it = [written for written in self.race.written.values() if written.startswith(self.got)]
        assert all_of_it, self.got
        if not self.ended:
            assert self.race.present, "client is still waiting on a deleted stream"
            assert self.got == self.race.written[self.race.stream]
        elif self.ended == "closed":
            assert self.got in all_of_it


class Sse(Client):
    async def run(self) -> None:
        self.exchange = asgi.parse("GET /v1/stream/s?offset=-1&live=sse")
        self.exchange.begin(self.race.gateway.app)
        await self.finished(self.exchange)
        if self.exchange.status in (404, 410):
            self.absent()
            return
        assert self.exchange.status == 200, self.exchange.body
        if control(self.exchange).get("streamClosed"):
            self.ended = "closed"
        else:
            assert self.race.deletes > self.deletes, "SSE response ended although the stream was not deleted"
            self.ended = "deleted"

    def check(self) -> None:
        told = False
        for kind, what in events(self.exchange) if self.exchange.status == 200 else ():
            if kind == "data":
                self.got += what.encode()
            elif what.get("upToDate") and not told:
                told = True
                self.up_to_date()
        super().check()


class Poller(Client):
    async def run(self) -> None:
        at, told = "-1", False
        while not self.ended:
            exchange = asgi.parse(f"GET /v1/stream/s?offset={at}&live=long-poll")
            exchange.begin(self.race.gateway.app)
            await self.finished(exchange)
            if exchange.status in (404, 410):
                self.absent()
                return
            assert exchange.status in (200, 204), exchange.body
            self.got += exchange.body
            at = offset(exchange)
            if exchange.header(b"stream-up-to-date") and not told:
                told = True
                self.up_to_date()
            if exchange.header(b"stream-closed"):
                self.ended = "closed"


class HttpRace(Race):
    def __init__(self, gateway: Gateway, chance: Random) -> None:
        super().__init__(gateway, chance)
        self.clients: list[Client] = []
        self.deletes = 0
        self.present = False

    async def create(self) -> None:
        await super().create()
        self.present = True

    async def delete(self) -> None:
        self.deletes += self.present
        self.present = False
        await super().delete()

    async def arrive(self) -> None:
        self.clients.append(self.chance.choice([Sse, Poller])(self))

    async def leave(self) -> None:
        if self.clients:
            await self.chance.choice(self.clients).leave()

    async def end(self) -> None:
        await asyncio.sleep(60)
        for client in self.clients:
            client.check()
            await client.leave()
        await super().end()
        assert self.gateway.metrics.live_readers == {"long-poll": 0, "sse": 0}


def test_race(seed: int) -> None:
    limits = replace(Limits(), sse_lifetime_s=1e6)

    async def main() -> None:
        for number in range(RACES // 2):
            await HttpRace(Gateway(await started(), limits), Random(f"{seed} {number}")).run()

    simulate(main)
