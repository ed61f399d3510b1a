"""Tests of the lifecycle, links, acknowledgements and authorization of subscriptions."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from durable_streams_cluster.features.subscriptions import service
from durable_streams_cluster.features.subscriptions.dispatcher import Answered
from durable_streams_cluster.streams.commands import Delete, Trim
from tests.cluster.features.subscriptions.harness import URL, Office, play, pull, routed, webhook


def test_streams_by_name() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.write("b/old", 1)
        await office.ask("create", body=pull(streams=["b/old", "b/new", "a/named"]))
        types = {each["path"]: each["link_type"] for each in (await office.ask("read"))[1]["streams"]}
        assert types == dict.fromkeys(("a/named", "b/new", "b/old"), "explicit")
        await office.write("b/new", 1)
        await office.write("a/named", 1)
        claimed = await office.claim()
        assert {each["path"] for each in claimed["streams"]} == {"b/new", "a/named"}
        await office.report(claimed)
        for _ in range(2):
            assert (await office.ask("unlink", body={"streams": ["b/new", "a/named"]}))[0] == 204
        await office.write("b/new", 2)
        await office.write("a/named", 2)
        claimed = await office.claim()
        assert [(each["path"], each["link_type"]) for each in claimed["streams"]] == [("a/named", "glob")]
        await office.report(claimed)
        await office.ask("link", body={"streams": ["b/new", "a/named"]})
        assert (await office.ask("claim", body={"worker": "Ada"}))[0] == 409, "a new link starts at the tail"
        await office.write("a/named", 3)
        assert [each["link_type"] for each in (await office.claim())["streams"]] == ["explicit"]
        status, told = await office.ask("link", body={"streams": ["wake"]})
        assert (status, told["error"]["code"]) == (400, "INVALID_REQUEST")

    play(main)


def test_what_was_unlinked_since_it_was_given_out_harms_no_other() -> None:
    """Regression: an ack that named an unlinked stream was rejected, including its offsets for other streams."""

    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull(pattern=None, streams=["x", "y"]))
        await office.write("x", 1)
        await office.write("y", 1)
        claimed = await office.claim()
        await office.ask("unlink", body={"streams": ["x"]})
        acks = [{"stream": path, "offset": await office.tail(path)} for path in ("x", "y")]
        assert await office.report(claimed, acks=acks) == (200, {"ok": True, "next_wake": False})
        assert await office.acked() == {"y": await office.tail("y")}

    play(main)


def test_a_subscription_names_so_many_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node keeps explicit links in memory. Without a limit, any reader of a prefix could exhaust it."""
    monkeypatch.setattr(service, "MAX_EXPLICIT_LINKS", 5)

    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        names = [f"a/{number}" for number in range(6)]
        assert (await office.ask("link", body={"streams": names[:5]}))[0] == 204
        assert (await office.ask("link", body={"streams": names[:5]}))[0] == 204
        status, told = await office.ask("link", body={"streams": names[5:]})
        assert (status, told["error"]["message"][:41]) == (400, "a subscription can link at most 5 streams")

    play(main)


def test_another_stream_at_the_same_path_begins_anew() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1, 2, 3)
        old = await office.claim()
        await office.report(old)
        await office.world.streams.delete(Delete("a/1"))
        assert await office.acked() == {}
        await office.write("a/1", 4)
        claimed = await office.claim()
        assert [each["acked_offset"] for each in claimed["streams"]] == ["-1"]
        acks = [{"stream": "a/1", "offset": old["streams"][0]["tail_offset"]}]
        assert await office.report(claimed, acks=acks) == (200, {"ok": True, "next_wake": True})

    play(main)


def test_what_is_kept_no_longer_need_not_be_done() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        await asyncio.sleep(0.2)
        found = office.world.streams.lifetimes.here("a/1")
        assert isinstance(found, tuple)
        await office.world.driver.group.propose(Trim("a/1", found[0].id, found[1].tail), 100)
        assert (await office.ask("claim", body={"worker": "Ada"}))[1]["error"]["code"] == "NO_PENDING_WORK"
        await asyncio.sleep(60)
        assert len(await office.events()) <= 2
        await office.write("a/1", 2)
        assert len((await office.claim())["streams"]) == 1

    play(main)


@pytest.mark.parametrize(
    ("offset", "status"),
    [("x", 409), ("GENERATION_0000000000000002", 409), ("GENERATION_0000000000009999", 409), ("-1", 200)],
)
def test_only_the_end_of_an_append_is_acked(offset: str, status: int) -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 11111)
        claimed = await office.claim()
        generation = claimed["streams"][0]["tail_offset"].partition("_")[0]
        ack = {"stream": "a/1", "offset": offset.replace("GENERATION", generation)}
        assert (await office.report(claimed, acks=[ack]))[0] == status

    play(main)


def test_the_same_again_is_confirmed_and_another_refused() -> None:
    async def main(office: Office) -> None:
        given = webhook(streams=["b", "c"])
        assert (await office.ask("create", body=given))[0] == 201
        assert (await office.ask("create", body=webhook(streams=["c", "b", "b"])))[0] == 200
        status, told = await office.ask("create", body=webhook())
        assert (status, told["error"]["code"]) == (409, "SUBSCRIPTION_ALREADY_EXISTS")
        assert (await office.ask("delete"))[0] == 204
        assert (await office.ask("delete"))[0] == 204
        assert (await office.ask("read"))[1]["error"]["code"] == "SUBSCRIPTION_NOT_FOUND"
        await office.write("b", 1)
        await asyncio.sleep(1)
        assert office.hooks == []
        assert (await office.ask("create", body=webhook()))[0] == 201
        assert [each["id"] for each in (await office.ask("list"))[1]["subscriptions"]] == ["sub"]

    play(main)


def test_many_ask_for_the_same_at_once() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        asked = await asyncio.gather(*(office.ask("create", body=pull()) for _ in range(10)))
        assert sorted(status for status, _ in asked) == [*[200] * 9, 201]
        await office.write("a/1", 1)
        asked = await asyncio.gather(*(office.ask("claim", body={"worker": f"{n}"}) for n in range(10)))
        assert sorted(status for status, _ in asked) == [200, *[409] * 9]

    play(main)


def test_one_that_takes_long_to_make_does_not_replace_another_of_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: both creates returned 201, and the slow one overwrote the other and its worker's lease."""

    async def main(office: Office) -> None:
        matching, looks, has_looked = office.subscribed.matching_paths, asyncio.Event(), asyncio.Event()

        async def among_many(pattern: str) -> AsyncIterator[str]:
            if pattern == "many/*":
                looks.set()
                await has_looked.wait()
            async for path in matching(pattern):
                yield path

        monkeypatch.setattr(office.subscribed, "matching_paths", among_many)
        await office.write("wake")
        slow = asyncio.ensure_future(office.ask("create", body=pull(pattern="many/*")))
        await looks.wait()
        assert (await office.ask("create", body=pull()))[0] == 201
        await office.write("a/1", 1)
        claimed = await office.claim()
        has_looked.set()
        assert (await slow)[0] == 409
        assert (await office.report(claimed))[0] == 200

    play(main)


def test_no_generation_is_given_out_twice_where_another_cluster_went_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a restore, a store that fences by generation rejected the reused lower generations."""

    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        claimed = await office.claim()
        view = office.world.driver.replica.store.committed
        state = replace(view.group_state(), lost_floor=10**12)
        monkeypatch.setattr(type(view), "group_state", lambda _: state)
        office.subscribed._on_all_moved()
        await office.subscribed.learn()
        assert (await office.report(claimed, done=False))[1]["error"]["code"] == "FENCED"
        await asyncio.sleep(60)
        assert (await office.claim())["generation"] > state.lost_floor

    play(main)


def test_a_deleted_one_takes_nothing_from_its_worker() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        claimed = await office.claim()
        await office.ask("delete")
        assert (await office.report(claimed))[1]["error"]["code"] == "SUBSCRIPTION_NOT_FOUND"
        await office.ask("create", body=pull())
        await office.write("a/1", 2)
        again = await office.claim()
        assert again["generation"] == claimed["generation"]
        assert (await office.report(claimed))[1]["error"]["code"] == "FENCED", "same generation, different wake ID"

    play(main)


def test_who_may_do_what() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        own = ("read:a/", "create:wake", "append:wake")
        for scopes in (
            (),
            ("read:a/",),
            ("read:a/b/", "append:wake"),
            ("all:b/", "append:wake"),
            ("read:a/", "append:wake"),
        ):
            status, told = await office.ask("create", body=pull(), scopes=scopes)
            assert (status, told["error"]["code"]) == (403, "FORBIDDEN")
        assert (await office.ask("create", "all", pull(pattern="**"), scopes=own))[0] == 403
        assert (await office.ask("create", body=pull(), scopes=own))[0] == 201
        assert (await office.ask("link", body={"streams": ["b/1"]}, scopes=own))[0] == 403
        for operation in ("read", "delete", "claim", "unlink"):
            body = {"worker": "x", "streams": ["a"]}
            assert (await office.ask(operation, body=body, scopes=("all:b/",)))[0] == 403
        assert (await office.ask("list", scopes=("all:b/",)))[1] == {"subscriptions": []}
        assert len((await office.ask("list", scopes=own))[1]["subscriptions"]) == 1

    play(main)


def test_tokens_are_of_one_subscription() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        for name in ("one", "two"):
            await office.ask("create", name, pull())
        await office.write("a/1", 1)
        one, two = await office.claim(name="one"), await office.claim(name="two")
        given = {"wake_id": two["wake_id"], "generation": two["generation"], "done": True}
        for token in (one["token"], "", "x.y.z", two["token"][:-3] + "abc"):
            status, told = await office.ask("ack", "two", given, token)
            assert (status, told["error"]["code"]) == (401, "TOKEN_INVALID")
        assert (await office.ask("ack", "two", given, two["token"]))[0] == 200

    play(main)


def test_a_url_that_may_not_be_asked() -> None:
    async def main(office: Office) -> None:
        given = webhook(webhook={"url": "https://10.0.0.1/"})
        status, told = await office.ask("create", body=given)
        assert (status, told["error"]["code"]) == (400, "WEBHOOK_URL_REJECTED")

    play(main)


@pytest.mark.parametrize("iterations", range(3, 30, 3))
def test_it_is_known_whoever_is_called_off(iterations: int) -> None:
    """Regression: cancelling a request aborted its index update, so links woke no worker and a node crashed."""

    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        names = [f"b/{number}" for number in range(900)]
        for name in names[-3:]:
            await office.write(name)
        for operation in ("link", "unlink", "link"):
            asking = asyncio.ensure_future(office.ask(operation, body={"streams": names}))
            for _ in range(iterations):
                await asyncio.sleep(0)
            asking.cancel()
            await asyncio.sleep(0.1)
        await office.write(names[-1], 1)
        await asyncio.sleep(0.1)
        assert list(office.subscribed.by_name["sub"].pending) == names[-1:]
        await office.ask("delete")
        await office.write(names[-2], 1)
        await asyncio.sleep(0.1)
        assert not office.running[0].done()

    play(main)


def test_what_is_written_all_the_time_keeps_nobody_waiting() -> None:
    """Regression: ``catch_up`` waited for an empty queue, which never came with many busy subscriptions."""

    async def main(office: Office) -> None:
        await office.write("wake")
        await office.write("a/busy", 1)
        for number in range(120):
            await office.ask("create", f"sub{number}", pull())
        writing = True

        async def write() -> None:
            while writing:
                office.subscribed._on_moved("a/busy")
                await asyncio.sleep(0)

        busy = asyncio.ensure_future(write())
        learning = asyncio.ensure_future(office.subscribed.learn())
        for _ in range(1000):
            await asyncio.sleep(0)
        writing = False
        assert learning.done()
        await busy

    play(main)


def test_what_is_done_of_a_stream_says_nothing_of_the_next_one_there() -> None:
    async def main(office: Office) -> None:
        async def late(told: dict[str, object]) -> Answered:
            await office.world.streams.delete(Delete("a/1"))
            await office.write("a/1", 2)
            acks = [{"stream": "a/1", "offset": await office.tail("a/1")}]
            await office.report(told, acks=acks, done=False)
            return Answered(200, b'{"done": true}')

        office.answer = late
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(1)
        assert (await office.acked())["a/1"] == await office.tail("a/1")
        assert len(office.hooks) == 1
        await office.world.streams.delete(Delete("a/1"))
        await asyncio.sleep(0.1)
        assert office.subscribed.by_name["sub"].links == {}, "the link of a deleted stream is dropped"

    play(main)


def test_one_that_belongs_to_somebody() -> None:
    async def main(office: Office) -> None:
        mine = routed("create", body=webhook(streams=["b"]), scopes=("read:*",), owner="ada")
        assert (await office.handler.handle(mine))[0] == 201
        for operation, body in (("delete", None), ("link", {"streams": ["a/2"]}), ("unlink", {"streams": ["b"]})):
            status, told = await office.ask(operation, body=body, scopes=("read:*",))
            assert (status, told["error"]["code"]) == (403, "FORBIDDEN")
        _, shown = await office.ask("read", scopes=("read:*",))
        assert shown["webhook"]["url"] is None, "the webhook URL may be a secret"
        assert (await office.ask("read", scopes=("read:a/",)))[0] == 403, "the explicit link to b needs its own scope"
        other = routed("create", body=webhook(streams=["b"]), scopes=("read:*",), owner="eve")
        other = dataclasses.replace(other, base_url="https://evil.test/v1/stream")
        assert (await office.handler.handle(other))[0] == 200
        await office.write("a/1", 1)
        await asyncio.sleep(1)
        assert office.hooks[0][2]["callback_url"].startswith(URL), "a repeated create does not change the base URL"
        assert (await office.ask("delete"))[0] == 204, "an admin may delete any subscription"

    play(main)


def test_to_ask_for_what_is_there_shows_nothing_that_one_may_not_read() -> None:
    async def main(office: Office) -> None:
        await office.ask("create", body=webhook())
        await office.ask("link", body={"streams": ["private/1"]})
        status, told = await office.ask("create", body=webhook(), scopes=("read:a/",))
        assert (status, told["error"]["code"]) == (403, "FORBIDDEN")

    play(main)


def test_what_may_be_nothing_is_asked_for_too() -> None:
    async def main(office: Office) -> None:
        for scopes, status in ((("read:a/",), 403), (("read:a/", "read:a"), 201)):
            assert (await office.ask("create", body=webhook(pattern="a/**"), scopes=scopes))[0] == status

    play(main)


@pytest.mark.parametrize("body", [{"acks": [{"stream": "a", "offset": "-1"}] * 1001}, {"x": "x" * (1 << 20)}])
def test_who_has_no_token_is_not_listened_to_and_nobody_for_long(body: dict[str, object]) -> None:
    async def main(office: Office) -> None:
        given = {"wake_id": "w", "generation": 1, **body}
        status, _ = await office.ask("ack", body=given)
        assert status in (400, 401)
        token = (await office.key()).token("sub", 1, 4_000_000_000)
        assert (await office.ask("ack", body=given, token=token))[0] == 400

    play(main)
