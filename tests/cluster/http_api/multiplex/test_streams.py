"""The named streams of a multiplexed read: delivery, errors, flow control and limits."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.prefix_watch import estimate_known_bytes
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.multiplex import outbox, response
from durable_streams_cluster.streams.commands import Delete
from tests.cluster.auth.factories import POLICY
from tests.cluster.http_api.test_auth import start_authenticated_app, token
from tests.support import asgi
from tests.support.memory_shares import override_shares
from tests.support.multiplex import URL, MultiplexedRead
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import WALL_START_MS, World, append, create, start_node

pytestmark = pytest.mark.loop("virtual")


async def node_with(*paths: str) -> World:
    world = await start_node()
    for path in paths:
        await world.streams.submit(create(path))
    return world


@pytest.mark.parametrize("supports_push", [True, False])
async def test_delivers_and_resumes_streams_of_two_shards(supports_push: bool) -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        paths = [deployment.path_on(shard) for shard in (0, 1)]
        for path in paths:
            await router.submit(create(path))
            await router.submit(append(path, b"old\nid:x\n\n"))
        first = MultiplexedRead(deployment.shards[0].app, *paths)
        first.supports_push = supports_push
        await asyncio.sleep(1)
        for path in paths:
            await router.submit(append(path, b"live"))
        await asyncio.sleep(1)
        await first.close()
        for path in paths:
            await router.submit(replace(append(path, b"last"), close=True))
        second = MultiplexedRead(deployment.shards[1].app, *({"url": p, "offset": first.offset(p)} for p in paths))
        await second.finish()  # It ends with its last read.
        for path in paths:
            assert first.names(path) == ["open", "data", "control", "data", "control"]
            assert (first.text(path), second.text(path)) == ("old\nid:x\n\nlive", "last")
            assert second.events(path)[-1].fields["streamClosed"]


async def test_reads_one_stream_from_several_positions_and_in_base64() -> None:
    world = await node_with("s")
    for body in (b"one\r", b"\ntwo"):
        await world.streams.submit(append("s", body))
    entries = [{"url": "s?tail=1", "id": "t"}, {"url": "s?tail=1", "offset": "now", "id": "n"}]
    read = MultiplexedRead(world.app, *entries, {"url": "s?data_encoding=base64", "id": "b"})
    await asyncio.sleep(1)
    await world.streams.submit(append("s", b"\r"))
    await asyncio.sleep(1)
    assert (read.text("t"), read.text("n"), read.binary("b")) == ("two\n", "\n", b"one\r\ntwo\r")
    assert read.events("b")[0].fields == {"contentType": "text/plain", "encoding": "base64"}
    await read.close()


async def test_appends_of_one_batch_share_a_write() -> None:
    paths = [f"s{number}" for number in range(20)]
    world = await node_with(*paths)
    read = MultiplexedRead(world.app, *paths)
    await asyncio.sleep(1)
    writes_before = len(read.response_chunks)
    await asyncio.gather(*(world.streams.submit(append(path)) for path in paths))
    await asyncio.sleep(1)
    assert len(read.response_chunks) == writes_before + 1
    assert [read.text(path) for path in paths] == ["x"] * 20
    await read.close()


async def test_error_ends_only_its_own_stream() -> None:
    server = await start_authenticated_app()
    streams = server.world.streams
    await streams.submit(create("chats/deleted"))
    invalid = ["chats/../secret", "../../openapi.json", "../admin/status", "?prefix=chats/", "__ds/subscriptions/x"]
    gone = {"url": "chats/1", "id": "gone", "offset": f"{999:016}_{1:016}"}
    urls = ["chats/1", "secret", "chats/missing", "chats/deleted", *invalid]
    read = MultiplexedRead(server.app, *urls, gone, token=token("read:chats/"))
    await asyncio.sleep(1)
    await streams.submit(Delete("chats/deleted"))
    await streams.submit(append("chats/1", b"y"))
    await asyncio.sleep(1)
    statuses = {"secret": 403, "chats/missing": 404, "chats/deleted": 404, **dict.fromkeys(invalid, 400)}
    assert {url: read.errors(url) for url in statuses} == {url: [(statuses[url], False)] for url in statuses}
    assert read.names("gone") == ["error"]
    assert (read.text("chats/1"), read.done) == ("xy", False)
    await read.close()


async def test_rejects_stream_with_row_filter() -> None:
    server = await start_authenticated_app()
    read = MultiplexedRead(server.app, {"url": "chats/1?where=a", "id": "rows"}, token=token("read:chats/"))
    await asyncio.sleep(1)
    assert (read.names("rows"), read.errors("rows")) == (["error"], [(400, False)])
    assert b"does not filter rows or columns" in read.body
    await read.close()


async def test_stream_of_an_unavailable_shard_recovers_while_the_others_run() -> None:
    async with running_shards(2) as deployment:
        node = deployment.shards[0]
        paths = [deployment.path_on(shard) for shard in (0, 1)]
        for path in paths:
            await node.router.submit(create(path))
        read = MultiplexedRead(node.app, *paths)
        await asyncio.sleep(1)
        deployment.cut(1)
        for shard, path in enumerate(paths):
            await deployment.shards[shard].local.submit(append(path))
        await asyncio.sleep(50)  # The next linearizable read starts after 30 s, and waits 15 s for the shard.
        assert (read.text(paths[0]), read.text(paths[1]), read.errors(paths[1])) == ("x", "", [(503, True)])
        deployment.heal(1)
        await asyncio.sleep(15)
        assert read.names(paths[1]) == ["open", "control", "error", "open", "data", "control"]
        await read.close()


async def test_streams_that_catch_up_do_not_delay_one_at_the_tail() -> None:
    paths = [f"history{number}" for number in range(20)]
    world = await node_with("live", *paths)
    await asyncio.gather(*(world.streams.submit(append(path, b"h" * 32 * KIB)) for path in paths for _ in range(8)))
    read = MultiplexedRead(world.app, *paths, "live")
    read.pause_after_push = True

    async def read_slowly(writes: int) -> None:
        for _ in range(writes):
            await asyncio.sleep(0.01)
            read.resume_reading()

    await read_slowly(10)
    assert read.names("live") == ["open", "control"]
    await world.streams.submit(append("live"))
    await asyncio.sleep(0.01)
    sent_bytes = len(read.body)
    await read_slowly(2)
    assert read.text("live") == "x"
    assert read.body.index(b"data:x") - sent_bytes < 2 * outbox.MAX_BUFFERED_BYTES
    assert sent_bytes < 2 * MIB
    await read_slowly(200)
    assert {len(read.text(path)) for path in paths} == {256 * KIB}
    await read.close()


async def test_stalled_client_holds_a_bounded_amount_and_loses_nothing() -> None:
    paths = [f"s{number}" for number in range(50)]
    world = await node_with(*paths)
    read = MultiplexedRead(world.app, *paths)
    await asyncio.sleep(1)
    read.paused = True
    for digit in b"0123456789":
        await asyncio.gather(*(world.streams.submit(append(path, bytes([digit]) * 4 * KIB)) for path in paths))
        await asyncio.sleep(0.2)
    assert 0 < world.app.budget.unsent_bytes < 3 * outbox.MAX_BUFFERED_BYTES
    read.resume_reading()
    await asyncio.sleep(1)
    assert {read.text(path) for path in paths} == {"".join(digit * 4 * KIB for digit in "0123456789")}
    await read.close()
    assert world.app.budget.unsent_bytes == world.metrics.live_readers["sse"] == 0


@pytest.mark.parametrize("limit", ["request", "process", "principal"])
async def test_stream_beyond_a_limit_reports_it_and_starts_later(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if limit != "principal":
        monkeypatch.setattr(response, "MAX_OPEN_READS" if limit == "request" else "MAX_READS_PER_NODE", 1)
    server = await start_authenticated_app(POLICY + ("[limits]\nlive-reads = 1" if limit == "principal" else ""))
    await server.world.streams.submit(create("chats/2"))
    read = MultiplexedRead(server.app, "chats/1", "chats/2", token=token("read:chats/"))
    await asyncio.sleep(12)
    assert read.errors("chats/2") == [(429, True)]
    assert "too many" in read.events("chats/2")[0].fields["message"]
    await server.world.streams.submit(Delete("chats/1"))
    await asyncio.sleep(6)
    assert read.names("chats/2") == ["error", "open", "control"]
    await read.close()


async def test_reports_each_limit_that_refuses_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await node_with("s")
    limits = [Limit.PAGE_BYTES, Limit.PAGE_BYTES, Limit.LIVE_READS]

    async def refuse(_request: Any) -> responses.Response:
        return responses.from_error(Overloaded(limits.pop(0)))

    monkeypatch.setattr(world.app._multiplexed, "serve_read", refuse)
    read = MultiplexedRead(world.app, "s")
    await asyncio.sleep(4)
    assert [event.fields["limit"] for event in read.events("s")] == ["page_bytes", "live_reads"]
    await read.close()


async def test_refused_reads_hold_nothing_and_are_not_repeated() -> None:
    server = await start_authenticated_app(POLICY + "[limits]\nlive-reads = 1")
    first = MultiplexedRead(server.app, "chats/1", token=token("read:chats/"))
    await asyncio.sleep(1)
    entries = [{"url": "chats/1", "id": str(number)} for number in range(20)]
    second = MultiplexedRead(server.app, *entries, token=token("read:chats/"))
    await asyncio.sleep(20)
    assert server.app._multiplexed._reads.used == 1
    assert [second.errors(entry["id"]) for entry in entries] == [[(429, True)]] * 20
    await first.close()
    await asyncio.sleep(6)
    assert len(second.events(name="open")) == 1
    await second.close()


async def test_refused_prefix_starts_when_a_live_read_has_ended() -> None:
    server = await start_authenticated_app(POLICY + "[limits]\nlive-reads = 1")
    first = MultiplexedRead(server.app, "chats/1", token=token("read+list:chats/"))
    await asyncio.sleep(1)
    prefixes = [{"url": "chats/", "include": "changes"}]
    second = MultiplexedRead(server.app, prefixes=prefixes, token=token("read+list:chats/"))
    await asyncio.sleep(20)
    await first.close()
    await asyncio.sleep(6)
    assert second.names("chats/") == ["error", "listed"]
    await second.close()


async def test_forbidden_entries_reserve_nothing() -> None:
    server = await start_authenticated_app()
    forbidden = [f"secret/{number}/{'x' * 900}" for number in range(40)]
    read = MultiplexedRead(server.app, "chats/1", *forbidden, prefixes=[{"url": "secret/"}], token=token("read:chats/"))
    await asyncio.sleep(1)
    assert [read.errors(url) for url in forbidden] == [[(403, False)]] * 40
    shared = server.app._multiplexed
    assert shared.known_streams.used == estimate_known_bytes(["chats/1"])
    assert shared._reads.used == 1
    assert server.app._bodies.used == 0
    await read.close()


@pytest.mark.parametrize(("url", "step"), [("secret/1", "authorize"), ("chats/1", "_start_read")])
async def test_concurrent_requests_take_turns_to_process_their_streams(
    url: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: each request did a batch in every iteration, so a client could stretch the iterations at will."""
    monkeypatch.setattr(response, "ENTRIES_PER_TURN", 4)
    server = await start_authenticated_app()
    counts = [0]
    owner = response.MultiplexedReads if step == "authorize" else response._Response
    original = getattr(owner, step)

    def count_call(*arguments: Any) -> Any:
        counts[-1] += 1
        return original(*arguments)

    monkeypatch.setattr(owner, step, count_call)
    entries = [{"url": url, "id": str(number)} for number in range(40)]
    reads = [MultiplexedRead(server.app, *entries, token=token("read:chats/")) for _ in range(8)]
    for _ in range(1000):
        await asyncio.sleep(0)
        counts.append(0)
    assert sum(counts) >= 8 * 40
    assert sum(count for count in counts if count > 2 * 4) <= 8 * 4, "only a request's first batch needs no turn"
    for read in reads:
        await read.close()


async def test_one_request_cannot_take_all_memory_for_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    override_shares(monkeypatch, followed_stream_bytes=128 * estimate_known_bytes(["chats/1"]))
    server = await start_authenticated_app()
    entries = [{"url": "chats/1", "id": str(number)} for number in range(113)]
    reads = [
        MultiplexedRead(server.app, *entries, token=token("read:chats/", sub="eve")),
        MultiplexedRead(server.app, *entries[:110], token=token("read:chats/", sub="eve")),
        MultiplexedRead(server.app, "chats/1", token=token("read:chats/", sub="bob")),
    ]
    await asyncio.sleep(1)
    assert [read.status for read in reads] == [413, 200, 200]
    for read in reads:
        await read.close()


async def test_request_rate_limit_does_not_delay_the_streams_of_an_accepted_request() -> None:
    server = await start_authenticated_app(POLICY + "[limits]\nrequests-per-second = 2")
    paths = [f"chats/s{number}" for number in range(150)]
    await asyncio.gather(*(server.world.streams.submit(create(path)) for path in paths))
    reads = [MultiplexedRead(server.app, *paths, token=token("read:chats/")) for _ in range(20)]
    await asyncio.sleep(0.5)
    assert (len(reads[0].events(name="open")), reads[-1].status) == (len(paths), 429)
    for read in reads:
        await read.close()


@pytest.mark.parametrize("cause", ["lifetime", "expiry", "drain"])
async def test_response_ends_without_errors(cause: str) -> None:
    server = await start_authenticated_app()
    expiry_s = WALL_START_MS // 1000 + (5 - LEEWAY_S if cause == "expiry" else 3600)
    read = MultiplexedRead(server.app, "chats/1", token=token("read:chats/", exp=expiry_s))
    await asyncio.sleep(1)
    if cause == "drain":
        server.app.drain()
    await asyncio.sleep(58 if cause == "lifetime" else 0)
    assert not read.done
    await asyncio.wait_for(read.finish(), 5)
    assert read.ended
    assert read.events(name="error") == []
    keep_alive_counts = (12, 13) if cause == "lifetime" else (1, 2)  # A comment is due when the response ends.
    assert read.body.count(b": keep-alive") in keep_alive_counts


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ("", 400),
        ("{}", 400),
        ('{"streams": [{"path": "s"}]}', 400),
        ('{"streams": [{"url": "s"}, {"url": "s"}]}', 400),
        ('{"streams": [{"url": "s", "id": "a b"}]}', 400),
        ('{"streams": [{"url": "s", "id": "a\\u000aevent: data"}]}', 400),
        ('{"streams": [{"url": "s?' + "a&" * 16 + '"}]}', 400),
        ('{"prefixes": [{"url": "a%00"}]}', 400),
        ('{"prefixes": [{"url": "a/?limit=1"}]}', 400),
        ('{"prefixes": [{"url": "a/", "offset": "now:x"}]}', 400),
        ('{"prefixes": [{"url": "__ds/"}]}', 404),
        ('{"prefixes": [{"url": "a/", "lastReportedAt": "now"}]}', 400),
        ('{"prefixes": [{"url": "a/", "lastReportedAt": -1}]}', 400),
        ('{"prefixes": [{"url": "a/", "lastReportedAt": 9007199254740992}]}', 400),
        ('{"streams": [{"url": "a/1", "streamId": "a b"}]}', 400),
        ('{"prefixes": [' + ",".join(f'{{"url": "{number}"}}' for number in range(101)) + "]}", 413),
    ],
    ids=lambda value: str(value)[:60],
)
async def test_rejects_invalid_request(body: str, status: int) -> None:
    exchange = asgi.parse(f"POST {URL}\n\n{body}")
    exchange.start((await start_node()).app)
    await exchange.finish()
    assert exchange.status == status
