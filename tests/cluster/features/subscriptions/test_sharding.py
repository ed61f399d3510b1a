"""Subscriptions whose logs, streams and wake streams are on different shards."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.subscriptions import handlers, quota, signing, watch_server
from durable_streams_cluster.features.subscriptions.indexed import LOG_PREFIX, IndexedSubscription
from durable_streams_cluster.features.subscriptions.model import Change, encode
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_proto.slots import SIGNING_KEY_STREAM
from tests.cluster.features.subscriptions.harness import JSON, SubscriptionNode, pull_spec, webhook_spec
from tests.support.sharded import Deployment, running_shards

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

HOME = 1
"""The shard of the subscription ``Cluster.name``."""
RECONNECT_S = 20
ADA: dict[str, Any] = {"scopes": ("all:a/",), "owner": "ada"}
EVE: dict[str, Any] = {"scopes": ("all:e/",), "owner": "eve"}


class Cluster:
    """Three shards with the subscriptions feature. Requests go to shard 2 unless a test picks another node."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self._seeds = count(1)
        self.nodes = [self._start(shard) for shard in range(3)]
        self.name = self.name_on(HOME)
        self.paths = [deployment.path_on(shard, "a/job") for shard in range(3)]
        self.wake_stream = deployment.path_on(2, "wake")

    def _start(self, shard: int) -> SubscriptionNode:
        node = self.deployment.shards[shard]
        return SubscriptionNode(node.world, next(self._seeds), router=node.router, shards=node.calls)

    async def restart(self, shard: int) -> None:
        self.nodes[shard].stop()
        await self.deployment.restart(shard)
        self.nodes[shard] = self._start(shard)

    def name_on(self, shard: int, name: str = "sub") -> str:
        return self.deployment.path_on(shard, LOG_PREFIX + name).removeprefix(LOG_PREFIX)

    @property
    def subscription(self) -> IndexedSubscription:
        return self.nodes[HOME].index.by_name[self.name]

    async def write(self, path: str, *messages: int) -> None:
        """Write through the stream's own shard, which also works while that shard is cut off."""
        await self.nodes[self.deployment.slots.shard_of(path)].write(path, *messages)

    async def request(self, operation: str, body: Any = None, token: str = "") -> tuple[int, Any]:
        return await self.nodes[2].request(operation, self.name, body, token)

    async def subscribe(self, lease_ttl_ms: int = 600_000, **overrides: Any) -> None:
        await self.write(self.wake_stream)
        spec = pull_spec(wake_stream=self.wake_stream, lease_ttl_ms=lease_ttl_ms, **overrides)
        assert (await self.request("create", spec))[0] == 201

    async def claim(self) -> Any:
        return await self.nodes[2].claim(name=self.name)

    async def ack(self, grant: Any, offsets: dict[str, str], **overrides: Any) -> tuple[int, Any]:
        acks = [{"stream": path, "offset": offset} for path, offset in offsets.items()]
        body = {"wake_id": grant["wake_id"], "generation": grant["generation"], "acks": acks, "done": True}
        return await self.request("ack", body | overrides, grant["token"])

    async def process(self) -> dict[str, str]:
        """Claim and acknowledge the pending work. Return the offset at which it started in each stream."""
        grant = await self.claim()
        assert (await self.ack(grant, {stream["path"]: stream["tail_offset"] for stream in grant["streams"]}))[0] == 200
        return {stream["path"]: stream["acked_offset"] for stream in grant["streams"]}

    async def assert_idle(self) -> None:
        _, response = await self.request("claim", {"worker": "Ada"})
        assert response["error"]["code"] == "NO_PENDING_WORK"


@asynccontextmanager
async def running_cluster() -> AsyncIterator[Cluster]:
    async with running_shards(3) as deployment:
        cluster = Cluster(deployment)
        try:
            yield cluster
        finally:
            for node in cluster.nodes:
                node.stop()
        for shard in deployment.shards:
            errors = shard.world.metrics.background_task_errors
            assert not [name for (name, kind), number in errors.items() if kind == "failed" and number]


async def test_claim_includes_every_acknowledged_append_after_the_starting_tails() -> None:
    async with running_cluster() as cluster:
        for path in cluster.paths:
            await cluster.write(path, 1)
        tails = {path: await cluster.nodes[0].tail(path) for path in cluster.paths}
        await cluster.subscribe()
        await cluster.assert_idle()
        for path in cluster.paths:
            await cluster.write(path, 22)
        _, info = await cluster.request("read")
        assert info["backlog"] == {"streams": 3, "bytes": 6, "truncated": False}
        assert [stream["path"] for stream in info["streams"]] == sorted(cluster.paths)
        assert await cluster.process() == tails
        await cluster.assert_idle()
        assert not cluster.subscription.remote_streams, "only pending streams take memory"
        await cluster.write(cluster.paths[0], 3)
        await asyncio.sleep(1)
        assert (await cluster.nodes[0].wake_events(cluster.wake_stream))[-1]["stream"] == cluster.paths[0]


async def test_webhook_acknowledges_streams_of_all_shards() -> None:
    async with running_cluster() as cluster:
        await cluster.request("create", webhook_spec())
        for path in cluster.paths:
            await cluster.write(path, 1)
        await asyncio.sleep(5)
        delivered = [stream["path"] for _, _, body in cluster.nodes[HOME].deliveries for stream in body["streams"]]
        assert sorted(delivered) == sorted(cluster.paths)
        tails = {path: await cluster.nodes[0].tail(path) for path in cluster.paths}
        assert await cluster.nodes[0].acked_offsets(cluster.name) == tails


async def test_links_and_unlinks_stream_on_another_shard() -> None:
    async with running_cluster() as cluster:
        path = cluster.deployment.path_on(0, "other")
        await cluster.write(path, 1)
        tail = await cluster.nodes[0].tail(path)
        await cluster.subscribe()
        await cluster.request("link", {"streams": [path]})
        await cluster.write(path, 2)
        assert await cluster.process() == {path: tail}
        await cluster.write(path, 3)
        await cluster.request("unlink", {"streams": [path]})
        await cluster.assert_idle()


async def test_rejections_survive_forwarding() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        path = cluster.paths[0]
        await cluster.write(path, 1234)
        grant = await cluster.claim()
        tail = grant["streams"][0]["tail_offset"]
        for offset in (f"{tail[:-1]}2", f"{tail[:-1]}9", "nonsense"):
            assert (await cluster.ack(grant, {path: offset}))[1]["error"]["code"] == "INVALID_OFFSET"
        assert (await cluster.ack(grant, {}, generation=10**30))[1]["error"]["code"] == "FENCED"
        assert (await cluster.request("claim", {"worker": "Bob"}))[1]["error"]["current_holder"] == "Ada"
        assert (await cluster.request("create", webhook_spec(lease_ttl_ms=10**30)))[0] == 400
        assert (await cluster.nodes[0].request("read", cluster.name, **EVE))[0] == 403


async def test_recreated_stream_starts_unacknowledged() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        path = cluster.paths[0]
        await cluster.write(path, 1, 2)
        await cluster.process()
        await cluster.nodes[0].streams.submit(Delete(path))
        await cluster.assert_idle()
        assert not cluster.subscription.links
        await cluster.write(path, 3)
        assert await cluster.process() == {path: "-1"}


async def test_unreachable_shard_delays_only_its_streams_and_keeps_their_cursors() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await cluster.write(cluster.paths[0], 1)
        await cluster.process()
        acked = await cluster.nodes[0].tail(cluster.paths[0])
        await cluster.write(cluster.paths[0], 2)
        await asyncio.sleep(1)
        cluster.deployment.cut(0)
        await asyncio.sleep(RECONNECT_S)
        for operation, name, body in (
            ("claim", cluster.name, {"worker": "Ada"}),
            ("read", cluster.name, None),
            ("list", "", None),
            ("create", cluster.name_on(HOME, "new"), webhook_spec()),
        ):
            with pytest.raises(Unavailable):
                await cluster.nodes[2].request(operation, name, body)
        await cluster.write(cluster.paths[2], 1)
        assert await cluster.process() == {cluster.paths[2]: "-1"}
        cluster.deployment.heal(0)
        await asyncio.sleep(RECONNECT_S)
        assert await cluster.process() == {cluster.paths[0]: acked}


async def test_signs_tokens_after_restart_while_shard_0_is_down() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await asyncio.sleep(5)
        _, keys = await cluster.nodes[0].request("jwks")
        cluster.deployment.cut(0)
        await cluster.restart(HOME)
        await asyncio.sleep(RECONNECT_S)
        cluster.nodes[HOME].world.clock.wall_offset_ms += signing.ROTATION_MS  # A rotation is due, but cannot be made.
        await cluster.write(cluster.paths[2], 1)
        assert await cluster.process() == {cluster.paths[2]: "-1"}
        assert (await cluster.nodes[HOME].request("jwks"))[1] == keys


@pytest.mark.parametrize("cause", ["due rotation", "unknown key ID"])
async def test_claim_does_not_wait_for_the_keys_on_shard_0(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await cluster.write(cluster.paths[2], 1)
        await asyncio.sleep(5)
        router = cluster.deployment.shards[HOME].router
        read = router.read

        async def hang_on_key_stream(path: str, *args: Any, **options: Any) -> Any:
            return await (asyncio.Future() if path == SIGNING_KEY_STREAM else read(path, *args, **options))

        monkeypatch.setattr(router, "read", hang_on_key_stream)
        if cause == "due rotation":
            cluster.nodes[HOME].world.clock.wall_offset_ms += signing.ROTATION_MS
        else:
            token = signing.Key(signing.StoredKey(bytes(32), 0)).issue_token(cluster.name, 1, 1 << 40)
            _, response = await cluster.ack({"wake_id": "w", "generation": 1, "token": token}, {})
            assert response["error"]["code"] == "TOKEN_INVALID"
        assert await cluster.process() == {cluster.paths[2]: "-1"}


async def test_finds_appends_after_restart_of_the_streams_shard() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await cluster.restart(0)
        await cluster.write(cluster.paths[0], 1)
        await asyncio.sleep(RECONNECT_S)
        assert len(await cluster.nodes[0].wake_events(cluster.wake_stream)) == 1


async def test_rescans_after_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_server, "MAX_CHANGED_PATHS", 2)
    monkeypatch.setattr(watch_server, "PATHS_PER_BATCH", 3)
    async with running_cluster() as cluster:
        await cluster.subscribe()
        paths = [cluster.deployment.path_on(0, f"a/{number}") for number in range(20)]
        streams = cluster.nodes[0].streams
        await asyncio.gather(*(streams.submit(Create(path, JSON, None, None, False, b"1", None)) for path in paths))
        await asyncio.sleep(RECONNECT_S)
        assert sorted(cluster.subscription.pending) == sorted(paths)


@pytest.mark.parametrize("shard", [0, 2], ids=["other shard", "same shard"])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
async def test_append_to_wake_stream_is_work_even_between_wake_events(shard: int, restarts: bool) -> None:
    async with running_cluster() as cluster:
        cluster.name = cluster.name_on(shard)
        path = cluster.deployment.path_on(2, "a/wakes")
        await cluster.write(path)
        await cluster.subscribe()
        message = Append(path, JSON, b"1", False, None, None)
        event = replace(message, is_wake_event=True)
        start = "-1"
        for _ in range(2):
            if restarts:
                cluster.nodes[shard].stop()  # Only the stored metadata can then reveal the work.
            streams = cluster.nodes[2].streams
            await asyncio.gather(*(streams.submit(command) for command in (event, message, event, event)))
            if restarts:
                for each in {shard, 2}:
                    await cluster.restart(each)
            await asyncio.sleep(RECONNECT_S)
            assert cluster.nodes[shard].index.by_name[cluster.name].lease.wake is not None
            grant = await cluster.claim()
            assert [(stream["path"], stream["acked_offset"]) for stream in grant["streams"]] == [(path, start)]
            start = grant["streams"][0]["tail_offset"]
            assert (await cluster.ack(grant, {path: start}))[0] == 200
            await cluster.assert_idle()


async def test_wake_event_wakes_no_subscription_even_after_a_restart() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        other = cluster.name_on(0)
        node = cluster.nodes[0]
        await node.request("create", other, webhook_spec(pattern="*"))
        await cluster.write(cluster.paths[0], 1)
        await asyncio.sleep(1)
        assert await node.wake_events(cluster.wake_stream)
        cluster.deployment.cut(HOME)
        await cluster.restart(2)
        await asyncio.sleep(RECONNECT_S)
        assert not node.deliveries
        cluster.deployment.heal(HOME)
        await asyncio.sleep(RECONNECT_S)
        assert not node.deliveries
        await cluster.request("delete")
        await asyncio.sleep(RECONNECT_S)
        assert not node.deliveries
        await cluster.write(cluster.wake_stream, 1)
        await asyncio.sleep(1)
        assert [body["streams"][0]["path"] for _, _, body in node.deliveries] == [cluster.wake_stream]


async def test_listing_and_limits_span_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "MAX_SUBSCRIPTIONS_PER_OWNER", 2)
    async with running_cluster() as cluster:
        node = cluster.nodes[0]
        names = [cluster.name_on(shard) for shard in (2, 1, 0)]
        responses = [await node.request("create", name, webhook_spec(), **ADA) for name in names]
        assert [status for status, _ in responses[:2]] == [201, 201]
        assert responses[2][1]["error"]["code"] == "TOO_MANY_SUBSCRIPTIONS"
        assert (await node.request("create", names[2], webhook_spec(pattern="e/*"), **EVE))[0] == 201
        assert [info["id"] for info in (await node.request("list"))[1]["subscriptions"]] == sorted(names)
        assert [info["id"] for info in (await node.request("list", **ADA))[1]["subscriptions"]] == sorted(names[:2])


async def test_truncated_read_keeps_the_stream_that_lags_most_on_any_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_LISTED_STREAMS", 1)
    async with running_cluster() as cluster:
        await cluster.subscribe()
        for path in cluster.paths:
            await cluster.write(path, 1)
        for size, path in enumerate(cluster.paths, start=1):
            await cluster.write(path, int("1" * size))
            _, info = await cluster.request("read")
            assert [(stream["path"], stream["backlog_bytes"]) for stream in info["streams"]] == [(path, 1 + size)]


async def test_backlog_is_a_lower_bound_while_a_shard_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await cluster.assert_idle()
        monkeypatch.setattr(cluster.nodes[0].index, "catch_up_owner", lambda _: asyncio.sleep(3600))
        await cluster.write(cluster.paths[0], 1)
        (listed,) = (await cluster.nodes[HOME].request("list"))[1]["subscriptions"]
        assert listed["backlog"]["truncated"]


async def test_scan_of_one_owner_does_not_delay_another(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster() as cluster:
        index = cluster.nodes[0].index
        node = cluster.nodes[HOME]
        catch_up_owner = index.catch_up_owner

        async def stall_eve(owner: str | None) -> None:
            await (asyncio.sleep(3600) if owner == "eve" else catch_up_owner(owner))

        monkeypatch.setattr(index, "catch_up_owner", stall_eve)
        await node.request("create", cluster.name_on(HOME, "large"), webhook_spec(pattern="e/*"), **EVE)
        await node.request("create", cluster.name, webhook_spec(), **ADA)
        await cluster.write(cluster.paths[0], 1)
        await asyncio.sleep(1)
        assert [body["subscription_id"] for _, _, body in node.deliveries] == [cluster.name]
        assert (await node.request("read", cluster.name_on(HOME, "large"), **EVE))[1]["backlog"]["truncated"]


async def test_cursor_from_after_a_restored_checkpoint_skips_no_new_data() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        path = cluster.paths[0]
        await cluster.write(path, 1)
        await cluster.process()
        # The cursor of a lost stream that had the same ID: its generation precedes the restore.
        link = cluster.subscription.links[path]
        change = Change(links={path: replace(link, acked=1000, generation=link.generation - 1)})
        await cluster.nodes[HOME].streams.submit(
            Append(LOG_PREFIX + cluster.name, JSON, encode(change), False, None, None)
        )
        await cluster.restart(HOME)
        await asyncio.sleep(RECONNECT_S)
        assert await cluster.process() == {path: "-1"}
        await cluster.assert_idle()


async def test_append_to_stream_that_the_scan_has_passed_is_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster() as cluster:
        first, last = sorted(cluster.deployment.path_on(0, f"a/{name}") for name in "xy")
        for path in (first, last):
            await cluster.write(path, 1)
        await cluster.subscribe()
        await cluster.assert_idle()
        advance_scans = watch_server.WatchServer._advance_scans
        has_written = False

        async def write_during_scan(server: watch_server.WatchServer, watch: Any, paths: list[str]) -> int:
            nonlocal has_written
            flushed = await advance_scans(server, watch, paths)
            if last in paths and not has_written:
                has_written = True
                await cluster.write(first, 2)
            return flushed

        monkeypatch.setattr(watch_server, "PATHS_PER_BATCH", 1)
        monkeypatch.setattr(watch_server.WatchServer, "_advance_scans", write_during_scan)
        await cluster.restart(HOME)
        await asyncio.sleep(RECONNECT_S)
        assert list(cluster.subscription.pending) == [first]


async def test_every_append_is_delivered_and_wakes_end_whichever_streams_are_wake_streams(seed: int) -> None:
    random = Random(seed)
    async with running_cluster() as cluster:
        paths = [cluster.deployment.path_on(random.randrange(3), f"a/{number}") for number in range(3)]
        for path in paths:
            await cluster.write(path)
        followed: dict[str, list[str]] = {}
        for number in range(4):
            name = cluster.name_on(random.randrange(3), f"sub-{number}")
            pattern = random.choice(["a/*", None])
            links = random.sample(paths, 2)
            followed[name] = paths if pattern else links
            spec = pull_spec(pattern=pattern, streams=links, wake_stream=random.choice(paths), lease_ttl_ms=600_000)
            status, _ = await cluster.nodes[2].request("create", name, spec, scopes=("all:a/",), owner=name)
            assert status == 201

        async def process(name: str) -> list[str]:
            status, grant = await cluster.nodes[2].request("claim", name, {"worker": "worker"})
            if status != 200:
                assert grant["error"]["code"] == "NO_PENDING_WORK"
                return []
            acks = [{"stream": stream["path"], "offset": stream["tail_offset"]} for stream in grant["streams"]]
            body = {"wake_id": grant["wake_id"], "generation": grant["generation"], "acks": acks, "done": True}
            assert (await cluster.nodes[2].request("ack", name, body, grant["token"]))[0] == 200
            return [stream["path"] for stream in grant["streams"]]

        for restarts in (False, True, False):
            path = random.choice(paths)
            await cluster.write(path, 1)
            await asyncio.sleep(1)
            if restarts:
                await cluster.restart(random.randrange(3))
                await asyncio.sleep(RECONNECT_S)
            for name, its_paths in followed.items():
                assert await process(name) == ([path] if path in its_paths else [])
            await asyncio.sleep(1)
            for name in followed:
                assert await process(name) == []


@pytest.mark.parametrize("shard", range(3))
async def test_ack_confirms_attempt_only_while_its_stream_exists(shard: int) -> None:
    async with running_cluster() as cluster:
        path = cluster.paths[shard]
        await cluster.subscribe()
        await cluster.write(path, 1)
        offset = await cluster.nodes[shard].tail(path)
        await cluster.write(path, 2)
        grant = await cluster.claim()
        start = {"stream": path, "offset": offset, "checkpoint": {"checksum": 1, "running": True}}

        async def start_attempt() -> Any:
            return (await cluster.ack(grant, {}, acks=[start], done=False))[1]

        assert await start_attempt() == {"ok": True, "next_wake": False, "confirmed": True}
        await cluster.deployment.shards[shard].world.streams.submit(Delete(path))
        assert await start_attempt() == {"ok": True, "next_wake": False}
        await cluster.write(path, 1)
        await cluster.write(path, 2)
        assert await start_attempt() == {"ok": True, "next_wake": False}
