"""SDK subscriptions against a real node, over gRPC and HTTP."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from itertools import chain
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import Claim, Client, Work, Worker, sync
from durable_streams_client import errors as e
from durable_streams_client.subscriptions.webhooks import RejectedWebhook, WebhookReceiver
from tests.support.fake_webhook import hooks, response
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration

Script = Callable[[Client, str], Awaitable[None]]


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", webhooks_allow="http://127.0.0.1:*") as one:
        yield one


def play(target: str, script: Script) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), Client(target) as client:
            await script(client, f"s{uuid4().hex}")

    asyncio.run(main())


async def write(client: Client, path: str, *messages: Any) -> None:
    stream = client.stream(path, content_type="application/json")
    await stream.create()
    for message in messages:
        await stream.append(message)


async def work_of(client: Client, name: str, count: int) -> list[Work]:
    """Run a worker until it has received ``count`` items and is idle, and return the items."""
    found = list[Work]()
    async with client.subscription(name).worker(idle_s=5) as worker:
        async for work in worker:
            found.append(work)
            if len(found) == count:
                worker._idle_s = 0.0
    return found


def test_one_is_made_read_changed_and_deleted(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        subscription = client.subscription(name)
        wanted: Any = {"pattern": f"{name}/*", "streams": [f"{name}-b"], "lease_s": 5, "description": "for people"}
        made = await subscription.create(**wanted)
        assert (made.id, made.type, made.status, made.lease_s) == (name, "pull-wake", "active", 5)
        assert (made.pattern, made.wake_stream, made.description) == (f"{name}/*", f"wakes/{name}", "for people")
        assert await subscription.create(**wanted) == made
        with pytest.raises(e.SubscriptionExistsError):
            await subscription.create("other")
        await subscription.link(f"{name}-c", f"{name}-d \u00e9/?")
        await subscription.unlink(f"{name}-b", f"{name}-d \u00e9/?")
        assert [(each.path, each.explicit, each.offset) for each in (await subscription.read()).streams] == [
            (f"{name}-c", True, "-1")
        ]
        with pytest.raises(e.NoWorkError):
            await subscription.claim("Ada")
        await subscription.delete()
        await subscription.delete()
        with pytest.raises(e.SubscriptionNotFoundError):
            await subscription.read()
        with pytest.raises(e.BadRequestError):
            await subscription.create("a*b")

    play(target, script)


def test_work_is_claimed_said_to_be_done_and_lost(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        subscription = client.subscription(name)
        await subscription.create(f"{name}/*")
        await write(client, f"{name}/a", 1, 2)
        claim = await subscription.claim("Ada")
        (pending,) = claim.streams
        assert (pending.path, pending.offset, claim.generation) == (f"{name}/a", "-1", 1)
        with pytest.raises(e.ClaimedError) as caught:
            await subscription.claim("Grace")
        assert caught.value.holder == "Ada"
        assert not await claim.ack({})
        assert not await claim.ack({pending.path: pending.tail}, done=True)
        with pytest.raises(e.WorkLostError):
            await claim.release()

    play(target, script)


def test_a_worker_does_what_there_is_and_waits_for_more(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*")
        await write(client, f"{name}/a", 1, 2)
        working = asyncio.create_task(work_of(client, name, 3))
        await write(client, f"{name}/b", 3)
        await client.subscription(name).read()
        await write(client, f"{name}/a", 4)
        found = await working
        assert sorted(message for work in found for message in work.json()) == [1, 2, 3, 4]
        assert {work.path for work in found} == {f"{name}/a", f"{name}/b"}

    play(target, script)


def test_what_an_error_ends_is_given_back(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        subscription = client.subscription(name)
        await subscription.create(f"{name}/*")
        await write(client, f"{name}/a", 1)
        await write(client, f"{name}/b", 2)
        done = list[str]()

        async def fail() -> None:
            async with subscription.worker(max_bytes=1) as worker:
                async for work in worker:
                    if done:
                        raise ZeroDivisionError
                    done.append(work.path)

        with pytest.raises(ZeroDivisionError):
            await fail()
        (rest,) = await work_of(client, name, 1)
        assert {*done, rest.path} == {f"{name}/a", f"{name}/b"}

    play(target, script)


def test_workers_of_one_wake_stream_share_many_subscriptions(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        wakes = f"{name}-wakes"
        for number in range(6):
            await client.subscription(f"{name}-{number}").create(f"{name}/{number}", wake_stream=wakes)
            await write(client, f"{name}/{number}", number)
        together = asyncio.Barrier(3)

        async def work() -> list[Any]:
            done = list[Any]()
            async with client.worker(wakes, idle_s=1) as worker:
                async for each in worker:
                    if not done:
                        await together.wait()
                    done += each.json()
            return done

        found = await asyncio.gather(work(), work(), work())
        assert all(found), "every worker must receive work"
        assert sorted(chain(*found)) == list(range(6))

    play(target, script)


def test_several_streams_at_once(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*")
        for number in range(4):
            await write(client, f"{name}/{number}", number, number + 10)
        together, done = asyncio.Barrier(4), dict[str, list[int]]()

        async def do(work: Work) -> None:
            if work.path not in done:
                await together.wait()
            done.setdefault(work.path, []).extend(work.json())

        async with client.subscription(name).worker(max_bytes=1, idle_s=0.1) as worker:
            await worker.run(do)
        assert done == {f"{name}/{number}": [number, number + 10] for number in range(4)}
        assert not (await client.subscription(name).read()).pending
        await write(client, f"{name}/0", 5)

        async def fail(work: Work) -> None:
            raise ZeroDivisionError

        async def work() -> None:
            async with client.subscription(name).worker() as worker:
                await worker.run(fail)

        with pytest.raises(ZeroDivisionError):
            await work()
        assert [each.json() for each in await work_of(client, name, 1)] == [[5]], "the failed item must be released"

    play(target, script)


def test_a_piece_that_failed_comes_again_in_the_same_block(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*")
        await write(client, f"{name}/a", 1, 2, 3)
        done, failed = list[int](), list[int]()

        async def try_all(worker: Worker) -> None:
            async for work in worker:
                if work.json()[0] not in failed:
                    failed.extend(work.json())
                    raise ZeroDivisionError
                done.extend(work.json())

        async with client.subscription(name).worker(max_bytes=1, idle_s=0.1) as worker:
            while len(failed) < 3:  # Over HTTP, all messages arrive as one item.
                with pytest.raises(ZeroDivisionError):
                    await try_all(worker)
            await try_all(worker)
        assert done == failed == [1, 2, 3]

    play(target, script)


def test_who_blocks_for_too_long_comes_on_all_the_same(target: str) -> None:
    """Regression: the lease expired during each item, and the worker restarted from the same item forever."""

    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*", lease_s=1)
        await write(client, f"{name}/a", 1, 2, 3)
        done = list[int]()
        async with client.subscription(name).worker(max_bytes=1, idle_s=0.5) as worker:
            async for work in worker:
                time.sleep(1.5)  # noqa: ASYNC251 - Block the loop on purpose, so that heartbeats stop.
                done += work.json()
        assert done == [1, 2, 3]

    play(target, script)


def test_who_has_lost_his_work_is_given_no_more_of_it(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        subscription, generations = client.subscription(name), list[int]()
        await subscription.create(f"{name}/*", lease_s=1)
        for number in range(2):
            await write(client, f"{name}/{number}", number)
        async with subscription.worker(idle_s=3) as worker:
            async for work in worker:
                generations.append(work.generation)
                if len(generations) == 1:
                    time.sleep(1.5)  # noqa: ASYNC251 - Block the loop on purpose, so that heartbeats stop.
                    bob = await subscription.claim("Bob")
                    assert worker._lease is not None
                    await worker._lease.lost.wait()
        assert generations[0] < bob.generation < generations[1]

    play(target, script)


def test_one_that_is_deleted_ends_no_worker_of_others(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        wakes = f"{name}-wakes"
        for number in range(2):
            await client.subscription(f"{name}-{number}").create(f"{name}/{number}", wake_stream=wakes)
            await write(client, f"{name}/{number}", number)
        done = list[int]()
        async with client.worker(wakes, idle_s=0.5) as worker:
            async for work in worker:
                if not done:
                    await client.subscription(work.subscription).delete()
                done += work.json()
        assert sorted(done) == [0, 1]

    play(target, script)


def test_a_wake_stream_that_goes_and_comes(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*")
        async with client.subscription(name).worker() as worker:
            coming = asyncio.ensure_future(anext(worker))
            await write(client, f"{name}/a", 1)
            assert (await coming).json() == [1]
            wakes = client.stream(f"wakes/{name}", content_type="application/json")
            await wakes.delete()
            await wakes.create()
            coming = asyncio.ensure_future(anext(worker))
            await write(client, f"{name}/a", 2)
            assert (await coming).json() == [2]
            await wakes.close()
            with pytest.raises(e.StreamClosedError, match=r"wake stream .* is closed"):
                await anext(worker)

    play(target, script)


def test_calls_end_when_another_worker_may_have_their_work(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*", lease_s=1)
        await write(client, f"{name}/a", 1)
        ended, called, rivals = list[int](), list[int](), list[asyncio.Task[Claim]]()

        async def do(work: Work) -> None:
            called.append(work.generation)
            if len(called) > 1:
                return
            time.sleep(1.5)  # noqa: ASYNC251 - Block the loop on purpose, so that heartbeats stop.
            # In a task: the overdue heartbeat may be fenced, and this call cancelled, before the claim returns.
            rivals.append(asyncio.create_task(client.subscription(name).claim("Bob")))
            try:
                await asyncio.sleep(60)
            finally:
                ended.append(1)

        async with client.subscription(name).worker(idle_s=3) as worker:
            await worker.run(do)
        assert ended == [1]
        assert (await rivals[0]).generation > called[0]
        assert len(called) == 2, "the work must return when Bob's lease expires"

        async def fail(work: Work) -> None:
            raise e.UnavailableError("raised by the handler")

        await write(client, f"{name}/a", 2)
        async with client.subscription(name).worker() as worker:
            with pytest.raises(e.UnavailableError, match="raised by the handler"):
                await worker.run(fail)

    play(target, script)


def test_who_is_cut_off_ends_his_calls_when_the_lease_has_ended(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a partitioned worker never learned that its lease had expired, and ran alongside its successor."""

    async def script(client: Client, name: str) -> None:
        await client.subscription(name).create(f"{name}/*", lease_s=1)
        await write(client, f"{name}/a", 1)
        ended = asyncio.Event()

        async def cut(*_: object, done: bool) -> None:
            raise e.UnavailableError("no route")

        async def do(work: Work) -> None:
            monkeypatch.setattr(client.session.transport.subscriptions, "ack", cut)
            try:
                await asyncio.sleep(60)
            finally:
                ended.set()

        async def run() -> None:
            async with client.subscription(name).worker() as worker:
                await worker.run(do)

        working = asyncio.create_task(run())
        async with asyncio.timeout(10):
            await ended.wait()
        working.cancel()
        await asyncio.wait({working})
        monkeypatch.undo()

    play(target, script)


def test_what_is_no_use_of_it(target: str) -> None:
    async def script(client: Client, name: str) -> None:
        subscription = client.subscription(name)
        await subscription.create(f"{name}/*")
        for path in ("..", "../../x", "."):
            with pytest.raises(e.BadRequestError):
                await subscription.unlink(path)
            with pytest.raises(e.BadRequestError):
                await client.stream(f"x/{path}").delete()
        assert (await subscription.read()).id == name
        with pytest.raises(RuntimeError, match="async with"):
            await anext(subscription.worker())

    play(target, script)


def test_a_webhook_is_believed_and_answered_later(target: str, server: Server) -> None:
    async def script(client: Client, name: str) -> None:
        async with hooks() as there:
            subscription = client.subscription(name)
            made = await subscription.create(f"{name}/*", webhook=there.url)
            assert made.jwks_url == f"{server.url}/v1/stream/__ds/jwks.json"
            receiver = WebhookReceiver(client, name)

            async def later(_: Any) -> bytes:
                return response(202, b"")

            there.answer = later
            await write(client, f"{name}/a", 1)
            told = await there.until(1)
            wake = await receiver.wake(told.headers, told.body)
            assert (
                await WebhookReceiver(made.jwks_url, ["x", name]).wake(told.headers, told.body)
            ).wake_id == wake.wake_id
            assert (wake.subscription, wake.streams, wake.generation) == (name, (f"{name}/a",), 1)
            claim = wake.claim(client)
            assert not await claim.ack({each.path: each.tail for each in claim.streams}, done=True)
            assert (await subscription.read()).streams[0].offset == claim.streams[0].tail
            with pytest.raises(ValueError, match="it is a webhook subscription"):
                async with subscription.worker() as worker:
                    await anext(worker)
            for headers, body in (
                (told.headers, told.body + b" "),
                ({}, told.body),
                ({"webhook-signature": told.headers["webhook-signature"].replace("t=", "t=" + "1" * 400)}, told.body),
                ({"webhook-signature": "t=1,kid,ed25519=%,,=="}, told.body),
                ({"webhook-signature": told.headers["webhook-signature"].replace("t=1", "t=2")}, told.body),
                ({"webhook-signature": told.headers["webhook-signature"].replace("kid=ds_", "kid=x")}, told.body),
            ):
                with pytest.raises(RejectedWebhook):
                    await receiver.wake(headers, body)
            with pytest.raises(RejectedWebhook, match="unexpected subscription"):
                await WebhookReceiver(client, "other").wake(told.headers, told.body)
            with pytest.raises(e.DurableStreamError, match="not a JWK set"):
                await WebhookReceiver(f"{server.url}/v1/stream", name).wake(told.headers, told.body)
            old = WebhookReceiver(client, name, now_s=lambda: 5e9)
            with pytest.raises(RejectedWebhook, match="clocks"):
                await old.wake(told.headers, told.body)
            await subscription.delete()

    play(target, script)


def test_without_an_event_loop(server: Server) -> None:
    name = uuid4().hex
    with sync.Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        subscription = client.subscription(name)
        made = subscription.create(f"{name}/*")
        stream = client.stream(f"{name}/a", content_type="application/json")
        stream.create(body=5)
        subscription.link("other")
        subscription.unlink("other")
        assert subscription.read().id == made.id == subscription.id
        with subscription.worker(idle_s=0.1) as worker:
            assert [work.json() for work in worker] == [[5]]
        with client.worker(made.wake_stream or "", idle_s=0.1) as worker:
            assert list(worker) == []
        stream.append(6)
        claim = subscription.claim("Ada")
        assert claim.ack({}) is False
        claim.release()
        subscription.delete()
