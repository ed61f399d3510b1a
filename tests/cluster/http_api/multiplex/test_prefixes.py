"""The prefixes of a multiplexed read: discovery across shards, resumption, authorization and limits."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api import prefix_watch
from durable_streams_cluster.api.interface import PrefixShard, StreamService
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.multiplex import response
from durable_streams_cluster.service import listing_changes
from durable_streams_cluster.streams.commands import Delete, Fork, LeaseTerms, ReplaceMetadata
from tests.cluster.auth.factories import POLICY, STATIC_TOKEN
from tests.cluster.http_api.test_auth import start_authenticated_app, token
from tests.support.garbage import count_instances
from tests.support.memory_shares import override_shares
from tests.support.multiplex import MultiplexedRead
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")

RUNS = {"url": "runs/", "id": "p"}


async def put(streams: StreamService, path: str, body: bytes = b"x", *, closed: bool = False) -> None:
    await streams.submit(replace(create(path), body=body, closed=closed))


@pytest.mark.parametrize("shard", [0, 1])
async def test_reports_creations_data_and_deletions(shard: int) -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        old, new, source, expiring = (deployment.path_on(shard, f"runs/{name}") for name in ("o", "n", "s", "e"))
        await put(router, old, b"old", closed=True)
        await put(router, source, closed=True)
        await router.submit(create(deployment.path_on(1 - shard, "fork"), fork=Fork(source, None, 0)))
        read = MultiplexedRead(deployment.shards[0].app, prefixes=[RUNS])
        await asyncio.sleep(1)
        assert (read.text(f"p {old}"), read.names("p")) == ("old", ["listed"])
        await put(router, new, b"first")
        await put(router, "runs-other")
        await router.submit(append(new, b"second"))
        await router.submit(
            create(expiring, ttl_s=None, expires_at_ms=deployment.shards[0].world.clock.wall_ms() + 2000)
        )
        await asyncio.sleep(1)
        for path in (old, new, source):
            await router.submit(Delete(path))
        await asyncio.sleep(5)
        assert read.text(f"p {new}") == "firstsecond"
        for path in (old, new, source, expiring):
            assert [name for name in read.names(f"p {path}") if name not in ("data", "control")] == [
                "created",
                "open",
                "deleted",
            ]
        assert len({event.label for event in read.events()}) == 5
        await read.close()


async def test_resumes_with_the_changes_made_while_disconnected() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        for name in ("kept", "deleted", "recreated"):
            await put(router, f"runs/{name}", b"1")
        await put(router, "runs/was empty", b"")
        await put(router, "runs/finished", closed=True)
        first = MultiplexedRead(deployment.shards[0].app, prefixes=[RUNS])
        await asyncio.sleep(1)
        await first.close()
        await router.submit(append("runs/kept", b"2"))
        for name in ("deleted", "recreated", "was empty"):
            await router.submit(Delete(f"runs/{name}"))
        for name in ("recreated", "was empty", "new"):
            await put(router, f"runs/{name}", b"new")
        prefix = {**RUNS, "lastReportedAt": first.events(name="created")[-1].fields["reportedAt"]}
        second = MultiplexedRead(deployment.shards[1].app, *first.resume_entries(), prefixes=[prefix])
        await asyncio.sleep(1)
        assert second.text("runs/kept") == "2"
        for label in ("p runs/kept", "p runs/finished"):
            assert [(event.name, event.fields["skipped"]) for event in second.events(label)] == [("created", True)]
        assert second.names("p runs/deleted") == []
        for url in ("runs/deleted", "runs/recreated", "runs/was%20empty"):
            assert second.names(url) == ["error"]
            assert second.events(url)[0].fields["code"] in ("not_found", "deleted")
        for label in ("p runs/new", "p runs/recreated", "p runs/was%20empty"):
            assert (second.names(label), second.text(label)) == (["created", "open", "data", "control"], "new")
        await second.close()


async def test_never_mixes_the_data_of_a_stream_and_its_successor() -> None:
    world = await start_node()
    await put(world.streams, "runs/1", b"")
    read = MultiplexedRead(world.app, prefixes=[RUNS])
    await asyncio.sleep(1)
    await asyncio.gather(world.streams.submit(Delete("runs/1")), put(world.streams, "runs/1", b"new"))
    await asyncio.sleep(1)
    assert read.names("p runs/1") == ["created", "open", "control", "deleted", "created", "open", "data", "control"]
    await read.close()


async def test_now_skips_only_the_history_of_existing_streams() -> None:
    world = await start_node()
    await put(world.streams, "runs/old", b"history")
    await asyncio.sleep(1)
    read = MultiplexedRead(world.app, prefixes=[{**RUNS, "offset": "now"}])
    await asyncio.sleep(1)
    await world.streams.submit(append("runs/old", b"live"))
    await put(world.streams, "runs/new", b"first")
    await asyncio.sleep(1)
    assert (read.text("p runs/old"), read.text("p runs/new")) == ("live", "first")
    await read.close()


async def test_now_keeps_its_meaning_when_a_request_ends_before_all_shards_are_listed() -> None:
    async with running_shards(2) as deployment:
        old = deployment.path_on(1, "runs/old")
        new = deployment.path_on(0, "runs/new")
        await put(deployment.shards[1].local, old, b"history")
        await asyncio.sleep(1)
        deployment.cut(1)
        first = MultiplexedRead(deployment.shards[0].app, prefixes=[{**RUNS, "offset": "now"}])
        await asyncio.sleep(1)
        await first.close()
        await put(deployment.shards[0].local, new, b"first")
        deployment.heal(1)
        (started,) = first.events("p")
        second = MultiplexedRead(deployment.shards[0].app, prefixes=[{**RUNS, **started.fields}])
        await asyncio.sleep(10)
        assert (second.names(f"p {old}"), second.text(f"p {new}")) == (["created", "open", "control"], "first")
        await second.close()


@pytest.mark.parametrize(
    ("include", "old_events", "new_event"),
    [("streams", ["created", "deleted"], "created"), ("changes", ["deleted"], "changed")],
)
async def test_reports_streams_without_their_data(include: str, old_events: list[str], new_event: str) -> None:
    world = await start_node()
    await put(world.streams, "old")
    read = MultiplexedRead(world.app, prefixes=[{"url": "", "include": include}])
    await asyncio.sleep(1)
    await world.streams.submit(replace(create("new"), user_metadata='{"a":1}'))
    await put(world.streams, "__ds/internal")
    await world.streams.submit(Delete("old"))
    await asyncio.sleep(1)
    assert {event.label for event in read.events()} == {"*", "* old", "* new"}
    assert (read.names("* old"), read.names("* new")) == (old_events, [new_event])
    assert read.events("* new")[0].fields["metadata"] == {"a": 1}
    await read.close()


@pytest.mark.parametrize("shard", [0, 1])
async def test_changes_include_closures_and_metadata_but_no_appends(shard: int) -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        finished = deployment.path_on(shard, "runs/finished")
        abandoned = deployment.path_on(shard, "runs/abandoned")
        await put(router, finished)
        await router.submit(replace(create(abandoned), lease=LeaseTerms(3000)))
        read = MultiplexedRead(deployment.shards[0].app, prefixes=[RUNS | {"include": "changes"}])
        for command in (append(finished), replace(append(finished), close=True), ReplaceMetadata(finished, '{"a":1}')):
            await asyncio.sleep(1)
            await router.submit(command)
        await asyncio.sleep(5)

        def states(path: str) -> list[tuple[object, ...]]:
            events = read.events(f"p {path}")
            return [tuple(event.fields[name] for name in ("closed", "leaseExpired", "metadata")) for event in events]

        assert states(finished) == [(True, False, {}), (True, False, {"a": 1})]
        assert states(abandoned) == [(True, True, {})]
        await read.close()


async def test_unavailable_shard_delays_only_its_own_streams() -> None:
    async with running_shards(2) as deployment:
        paths = [deployment.path_on(shard, "runs/r") for shard in (0, 1)]
        read = MultiplexedRead(deployment.shards[0].app, prefixes=[RUNS])
        await asyncio.sleep(1)
        deployment.cut(1)
        for node, path in zip(deployment.shards, paths, strict=True):
            await put(node.local, path)
        await asyncio.sleep(30)
        assert ([read.text(f"p {path}") for path in paths], read.errors("p")) == (["x", ""], [(503, True)])
        deployment.heal(1)
        await asyncio.sleep(20)
        assert (read.text(f"p {paths[1]}"), read.names("p")) == ("x", ["listed", "error", "listed"])
        await read.close()


@pytest.mark.parametrize("limit", ["MAX_PATHS", "HISTORY_PATHS"])
async def test_lists_again_after_too_many_changes(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing_changes, limit, 2)
    async with running_shards(2) as deployment:
        remote = deployment.shards[1].local
        read = MultiplexedRead(deployment.shards[0].app, prefixes=[RUNS])
        await asyncio.sleep(1)
        deployment.cut(1)  # The changes then fall between two polls.
        paths = [deployment.path_on(1, f"runs/{number}") for number in range(5)]
        for path in paths:
            await put(remote, path)
        deployment.heal(1)
        await asyncio.sleep(5)
        assert [read.text(f"p {path}") for path in paths] == ["x"] * 5
        assert read.names("p") == ["listed", "listed"]
        await read.close()


async def test_closed_streams_may_outnumber_the_open_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response, "MAX_OPEN_READS", 2)
    world = await start_node()
    for number in range(10):
        await put(world.streams, f"runs/{number}", closed=True)
    read = MultiplexedRead(world.app, prefixes=[RUNS])
    await asyncio.sleep(1)
    assert [read.text(f"p runs/{number}") for number in range(10)] == ["x"] * 10
    await read.close()


async def test_prefix_with_too_many_streams_fails_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_watch, "MAX_PREFIX_STREAMS", 2)
    world = await start_node()
    for path in ("runs/1", "runs/2", "runs/3", "other"):
        await put(world.streams, path)
    read = MultiplexedRead(world.app, "other", prefixes=[RUNS])
    await asyncio.sleep(1)
    assert (read.errors("p"), read.text("other")) == ([(413, False)], "x")
    assert world.metrics.live_readers["sse"] == 1
    await read.close()
    assert world.app._multiplexed.known_streams.used == 0


async def test_discovery_waits_while_the_memory_for_known_streams_is_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    override_shares(monkeypatch, followed_stream_bytes=1000)
    world = await start_node()
    paths = [f"runs/{name * 60}" for name in "ab"]
    for path in paths:
        await put(world.streams, path)
    read = MultiplexedRead(world.app, prefixes=[RUNS])
    await asyncio.sleep(3)
    assert (read.errors("p"), read.names(f"p {paths[1]}")) == ([(429, True)], [])
    await world.streams.submit(Delete(paths[0]))
    await asyncio.sleep(3)
    assert (read.names(f"p {paths[0]}")[-1], read.text(f"p {paths[1]}")) == ("deleted", "x")
    await read.close()


async def test_refused_prefix_is_listed_again_only_when_there_is_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    list_shard = prefix_watch.PrefixWatch._list
    listings = []

    async def count_listing(watch: prefix_watch.PrefixWatch, shard: PrefixShard, emit: prefix_watch.Emit) -> None:
        listings.append(shard)
        await list_shard(watch, shard, emit)

    monkeypatch.setattr(prefix_watch.PrefixWatch, "_list", count_listing)
    world = await start_node()
    await put(world.streams, "runs/1")
    known_streams = world.app._multiplexed.known_streams
    with known_streams.hold(known_streams.capacity):
        read = MultiplexedRead(world.app, prefixes=[RUNS])
        await asyncio.sleep(20)
        await put(world.streams, "runs/2")
        await asyncio.sleep(20)
        assert (read.errors("p"), read.names("p"), len(listings)) == ([(429, True)], ["error"], 1)
    await asyncio.sleep(1)
    assert (read.text("p runs/1"), read.text("p runs/2")) == ("x", "x")
    assert (read.names("p"), len(listings)) == (["error", "listed"], 2)
    await read.close()


async def test_reads_refused_by_the_response_budget_retry_one_at_a_time() -> None:
    world = await start_node()
    paths = [f"runs/{number}" for number in range(20)]
    for path in paths:
        await put(world.streams, path, b"x" * 100_000)
    read_page = world.streams.page_budget.load
    with world.app.budget.hold(Limits().max_unsent_bytes):
        read = MultiplexedRead(world.app, prefixes=[RUNS])
        await asyncio.sleep(1)
        with patch.object(world.streams.page_budget, "load", wraps=read_page) as load:
            await asyncio.sleep(10)
        assert 0 < load.call_count <= 11
    await asyncio.sleep(3)
    assert {len(read.text(f"p {path}")) for path in paths} == {100_000}
    await read.close()


async def test_prefix_needs_list_and_each_stream_needs_read() -> None:
    server = await start_authenticated_app()
    await put(server.world.streams, "chats/2")
    await put(server.world.streams, "secret/1")
    prefixes = [{"url": "chats/"}, {"url": "secret/"}]
    read = MultiplexedRead(server.app, prefixes=prefixes, token=token("list:chats/ read:chats/1"))
    await asyncio.sleep(1)
    assert (read.text("chats/ chats/1"), read.errors("chats/ chats/2")) == ("x", [(403, False)])
    assert [(event.name, event.label) for event in read.events() if "secret" in event.label] == [("error", "secret/")]
    await read.close()


async def test_policy_change_ends_the_reads_that_it_forbids() -> None:
    def policy(scopes: str) -> str:
        return POLICY.replace('"read+append:billing/"', scopes)

    server = await start_authenticated_app(policy('"read+list:chats/", "read:billing/"'))
    await put(server.world.streams, "billing/1")
    read = MultiplexedRead(server.app, "chats/1", "billing/1", prefixes=[{"url": "chats/"}], token=STATIC_TOKEN)
    await asyncio.sleep(1)
    server.authenticator.set_policy(parse(policy('"read:billing/"')))
    await asyncio.sleep(5)
    await put(server.world.streams, "chats/new")
    for path in ("chats/1", "billing/1"):
        await server.world.streams.submit(append(path, b"y"))
    await asyncio.sleep(1)
    assert read.errors("chats/1") == read.errors("chats/") == [(403, False)]
    assert [read.text(label) for label in ("chats/1", "chats/ chats/1", "billing/1")] == ["x", "x", "xy"]
    assert b"chats/new" not in read.body
    await read.close()


async def test_lists_again_after_a_snapshot_has_replaced_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    notifier = world.driver.group.notifier
    read = MultiplexedRead(world.app, prefixes=[RUNS])
    await asyncio.sleep(1)
    monkeypatch.setattr(notifier, "notify_listing", lambda _: None)  # A snapshot reports no paths.
    await put(world.streams, "runs/1")
    notifier.notify_reset()
    await asyncio.sleep(1)
    assert (read.text("p runs/1"), read.names("p")) == ("x", ["listed", "listed"])
    await read.close()


@pytest.mark.parametrize("kind", [prefix_watch.PrefixWatch, response._Response])
async def test_frees_ended_read_without_garbage_collection(kind: type) -> None:
    world = await start_node()
    await put(world.streams, "runs/a")
    with count_instances(kind) as count:
        read = MultiplexedRead(world.app, prefixes=[RUNS])
        await asyncio.sleep(1)
        assert count() == 1
        await read.close()
        await asyncio.sleep(1)
        assert count() == 0
