"""Response outcomes after completion, failure, abort, shutdown and process death."""

import asyncio

from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.egress.client import UpstreamError, UpstreamTimeout
from durable_streams_cluster.streams.commands import Append
from tests.cluster.features.proxy.servers import Process, Said
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import settle, simulate, started

WITHIN_S = 10
"""The maximum time from the death of a recording process until its readers are notified."""


def outcome(exchange: Exchange) -> tuple[bytes, bytes | None, bytes | None]:
    return exchange.body, exchange.header(b"upstream-outcome"), exchange.header(b"stream-closed")


def test_each_way_to_end_is_told_apart() -> None:
    async def main() -> None:
        broken, late, large = Said().say(b"some"), Said().say(b"some"), Said().say(b"12345", b"67890")
        broken.fail(UpstreamError("reset"))
        late.fail(UpstreamTimeout("timed out"))
        one = Process(await started(), broken, late, large, Said(204, {}).end(), max_bytes=7)
        found = []
        for _ in range(4):
            url = await one.url()
            await asyncio.sleep(1)
            found.append(outcome(await one.ask(f"GET {url}")))
        assert found == [
            (b"some", b"error", b"true"),
            (b"some", b"timeout", b"true"),
            (b"1234567", b"too-large", b"true"),
            (b"", b"complete", b"true"),
        ]
        assert large.closed

    simulate(main)


def test_readers_are_told_when_the_process_that_stores_it_dies() -> None:
    async def main() -> None:
        world = await started()
        one, other = Process(world, Said().say(b"some")), Process(world, seed=2)
        url = await one.url()
        live = await other.begin(f"GET {url}&offset=-1&live=sse")
        await asyncio.sleep(30)  # The recorder is alive, so the response stays open.
        assert not live.done
        await one.die()
        async with asyncio.timeout(WITHIN_S):
            await live.finish()
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"error", b"true")

    simulate(main)


def test_who_comes_later_is_told_at_once() -> None:
    async def main() -> None:
        world = await started()
        one, other = Process(world, Said().say(b"some")), Process(world, seed=2)
        url = await one.url()
        await settle()
        await one.die()
        await asyncio.sleep(3600)
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"error", b"true")

    simulate(main)


def test_a_body_is_closed_also_when_its_process_died_in_between() -> None:
    """Regression: the outcome was already recorded, so no process ever closed the body."""

    async def main() -> None:
        world = await started()
        one, other = Process(world, Said().say(b"some")), Process(world, seed=2)
        url = await one.url()
        await settle()
        await one.die()
        assert (await other.ask(f"PATCH {url}&action=abort")).status == 204
        assert outcome(await other.ask(f"GET {url}"))[1:] == (b"aborted", None)
        live = await other.begin(f"GET {url}&offset=-1&live=sse")
        async with asyncio.timeout(WITHIN_S):
            await live.finish()
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"aborted", b"true")

    simulate(main)


def test_any_process_ends_it() -> None:
    async def main() -> None:
        world = await started()
        answer = Said().say(b"some")
        one, other = Process(world, answer), Process(world, seed=2)
        url = await one.url()
        await settle()
        assert (await other.ask(f"PATCH {url}&action=abort")).status == 204
        await settle()
        assert answer.closed
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"aborted", b"true")

    simulate(main)


def test_it_is_stored_once_whatever_the_cluster_answers() -> None:
    async def main() -> None:
        world = await started()
        answer = Said()
        one = Process(world, answer)
        url = await one.url()
        append, refusals = world.streams.append, [Unavailable("no leader"), OutcomeUnknown("timed out"), None] * 9

        def failing(command: Append) -> object:
            error = refusals.pop() if refusals else None
            if error is None or isinstance(error, OutcomeUnknown):
                stored = append(command)
                if error is None:
                    return stored
            raise error

        world.streams.append = failing  # type: ignore[method-assign, assignment]
        for number in range(8):
            answer.say(b"%d" % number)
            await asyncio.sleep(1)
        answer.end()
        await asyncio.sleep(10)
        assert outcome(await one.ask(f"GET {url}")) == (b"01234567", b"complete", b"true")

    simulate(main)


def test_who_is_held_dead_and_is_not_stops() -> None:
    async def main() -> None:
        world = await started()
        answer = Said().say(b"some")
        one, other = Process(world, answer), Process(world, seed=2)
        url = await one.url()
        read = world.streams.read
        await settle()

        async def cut_off(*_: object, **__: object) -> None:
            raise Unavailable("no leader")

        world.streams.read = cut_off  # type: ignore[method-assign, assignment]
        await asyncio.sleep(WITHIN_S)  # The lease is not renewed and expires.
        world.streams.read = read  # type: ignore[method-assign]
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"error", b"true")
        answer.say(b"more")
        await asyncio.sleep(1)
        assert answer.closed
        assert outcome(await other.ask(f"GET {url}")) == (b"some", b"error", b"true")

    simulate(main)


def test_a_server_is_not_read_faster_than_it_is_stored() -> None:
    async def main() -> None:
        world = await started()
        answer = Said()
        one = Process(world, answer)
        url = await one.url()
        await settle()
        world.disk.hold = True
        answer.say(*[b"x" * 10_000] * 100).end()
        await settle()
        assert answer.taken < 20
        world.disk.release()
        await asyncio.sleep(5)
        assert outcome(await one.ask(f"GET {url}")) == (b"x" * 1_000_000, b"complete", b"true")

    simulate(main)


def test_what_is_under_way_at_the_end_of_a_process_comes_to_its_end_or_says_so() -> None:
    async def main() -> None:
        world = await started()
        quick, slow = Said().say(b"some"), Said().say(b"some")
        one, other = Process(world, quick, slow), Process(world, seed=2)
        urls = [await one.url(), await one.url()]
        one.app.drain()
        finishing = asyncio.ensure_future(one.proxy.finish(10))
        await asyncio.sleep(5)
        quick.say(b" more").end()
        assert (await one.ask("POST /v1/proxy")).status == 401
        await asyncio.sleep(4)
        assert not finishing.done()
        await asyncio.sleep(1)
        assert finishing.done()
        assert [outcome(await other.ask(f"GET {url}")) for url in urls] == [
            (b"some more", b"complete", b"true"),
            (b"some", b"error", b"true"),
        ]

    simulate(main)


def test_a_look_at_an_old_answer_does_not_end_a_new_one() -> None:
    """Regression: an idle recorder was cached as dead, so the response that it started a second later was closed."""

    async def main() -> None:
        world = await started()
        fresh = Said().say(b"new ")
        one, other = Process(world, Said().say(b"old").end(), fresh), Process(world, seed=2)
        old = await one.url()
        await asyncio.sleep(10)
        assert outcome(await other.ask(f"GET {old}")) == (b"old", b"complete", b"true")
        new = await one.url()
        await other.ask(f"GET {new}")
        fresh.say(b"answer").end()
        await asyncio.sleep(2)
        assert outcome(await other.ask(f"GET {new}")) == (b"new answer", b"complete", b"true")

    simulate(main)
