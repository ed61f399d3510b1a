"""The randomized schedules of ``test_races``, with SSE and long-poll clients as the readers."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.test_races import RACES, Race
from tests.regression.http_helpers import last_control_event, response_offset, sse_events
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]


class HttpReader:
    """An HTTP client that reads the stream from its start until it is closed or deleted."""

    def __init__(self, race: HttpRace) -> None:
        self.race = race
        self.data = b""
        self.deletes = race.deletes
        """Number of deletions before this client started."""
        self.stream_existed = race.stream_exists
        self.initial_data = race.written[race.stream_id] if race.stream_exists else b""
        self.end_reason = ""
        self.task = asyncio.ensure_future(self.run())

    async def run(self) -> None:
        raise NotImplementedError

    async def wait_for_response(self, exchange: Exchange) -> None:
        """Wait until the response is complete or this client is cancelled."""
        assert exchange._task is not None
        try:
            await asyncio.wait({exchange._task})
        finally:
            exchange.disconnect()
            await exchange.finish()

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})

    def on_missing(self) -> None:
        """Handle a 404 or 410 response."""
        assert not self.stream_existed or self.race.deletes > self.deletes, "an existing stream was reported as missing"
        self.end_reason = "absent"

    def on_up_to_date(self) -> None:
        """Handle the first response that reports the client as up to date."""
        if self.race.deletes == self.deletes and self.stream_existed:
            assert self.data.startswith(self.initial_data), "missed data that was acknowledged before the read started"

    def check(self) -> None:
        assert not self.task.done() or self.task.cancelled() or self.task.result() is None
        if self.task.cancelled():
            return
        candidates = [written for written in self.race.written.values() if written.startswith(self.data)]
        assert candidates, self.data
        if not self.end_reason:
            assert self.race.stream_exists, "client is still waiting on a deleted stream"
            assert self.data == self.race.written[self.race.stream_id]
        elif self.end_reason == "closed":
            assert self.data in candidates


class SseReader(HttpReader):
    async def run(self) -> None:
        self.exchange = asgi.parse("GET /v1/stream/s?offset=-1&live=sse")
        self.exchange.start(self.race.gateway.app)
        await self.wait_for_response(self.exchange)
        if self.exchange.status in (404, 410):
            self.on_missing()
            return
        assert self.exchange.status == 200, self.exchange.body
        if last_control_event(self.exchange).get("streamClosed"):
            self.end_reason = "closed"
        else:
            assert self.race.deletes > self.deletes, "SSE response ended although the stream was not deleted"
            self.end_reason = "deleted"

    def check(self) -> None:
        was_up_to_date = False
        for kind, payload in sse_events(self.exchange) if self.exchange.status == 200 else ():
            if kind == "data":
                self.data += payload.encode()
            elif payload.get("upToDate") and not was_up_to_date:
                was_up_to_date = True
                self.on_up_to_date()
        super().check()


class LongPollReader(HttpReader):
    async def run(self) -> None:
        next_offset = "-1"
        was_up_to_date = False
        while not self.end_reason:
            exchange = asgi.parse(f"GET /v1/stream/s?offset={next_offset}&live=long-poll")
            exchange.start(self.race.gateway.app)
            await self.wait_for_response(exchange)
            if exchange.status in (404, 410):
                self.on_missing()
                return
            assert exchange.status in (200, 204), exchange.body
            self.data += exchange.body
            next_offset = response_offset(exchange)
            if exchange.header(b"stream-up-to-date") and not was_up_to_date:
                was_up_to_date = True
                self.on_up_to_date()
            if exchange.header(b"stream-closed"):
                self.end_reason = "closed"


class HttpRace(Race):
    def __init__(self, gateway: GatewayFixture, rng: Random) -> None:
        super().__init__(gateway, rng)
        self.clients: list[HttpReader] = []
        self.deletes = 0
        self.stream_exists = False

    async def create(self) -> None:
        await super().create()
        self.stream_exists = True

    async def delete(self) -> None:
        self.deletes += self.stream_exists
        self.stream_exists = False
        await super().delete()

    async def add_reader(self) -> None:
        self.clients.append(self.rng.choice([SseReader, LongPollReader])(self))

    async def stop_reader(self) -> None:
        if self.clients:
            await self.rng.choice(self.clients).stop()

    async def verify(self) -> None:
        await asyncio.sleep(60)
        for client in self.clients:
            client.check()
            await client.stop()
        await super().verify()
        assert self.gateway.metrics.live_readers == {"long-poll": 0, "sse": 0}


async def test_http_readers_miss_nothing_under_random_faults(seed: int) -> None:
    limits = replace(Limits(), sse_lifetime_s=1e6)
    for number in range(RACES // 2):
        await HttpRace(GatewayFixture(await start_node(), limits), Random(f"{seed} {number}")).run()
