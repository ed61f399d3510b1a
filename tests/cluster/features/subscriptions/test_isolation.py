"""Tests that one owner's subscriptions neither delay those of another nor reveal anything to them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.features.subscriptions import dispatcher, quota, service
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.features.subscriptions.patterns import Pattern
from durable_streams_cluster.streams.commands import Create, Delete
from tests.cluster.features.subscriptions.harness import (
    JSON,
    SubscriptionNode,
    pull_spec,
    respond_done,
    subscription_node,
    webhook_spec,
)

pytestmark = pytest.mark.loop("virtual")

ADA: dict[str, Any] = {"scopes": ("all:a/", "all:wake"), "owner": "ada"}
EVE: dict[str, Any] = {"scopes": ("all:e/",), "owner": "eve"}


async def test_long_scan_does_not_delay_another_owner_after_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.request("create", "large", webhook_spec(pattern="e/*"), **EVE)
        await node.request("create", "small", webhook_spec(), **ADA)
        node.stop()
        restarted = SubscriptionNode(node.world, seed=2)
        matching = restarted.index.matching_paths

        async def scan(pattern: Pattern, owner: str | None) -> AsyncIterator[str]:
            if owner == "eve":
                await asyncio.sleep(3600)
            async for path in matching(pattern, owner):
                yield path

        monkeypatch.setattr(restarted.index, "matching_paths", scan)
        async with asyncio.timeout(2):
            await restarted.write("a/1", 1)
            assert (await restarted.request("create", "new", webhook_spec(), **ADA))[0] == 201
            assert len((await restarted.request("list", **ADA))[1]["subscriptions"]) == 2
            await asyncio.sleep(1)
        assert [payload["subscription_id"] for _, _, payload in restarted.deliveries] == ["small"]
        restarted.stop()


async def test_scan_of_deep_paths_yields_early() -> None:
    async with subscription_node() as node:
        for number in range(60):
            await node.write(f"e/{'a/' * 490}{number}", 1)
        matched = list[str]()

        async def scan() -> None:
            async for path in node.index.matching_paths(Pattern("e/**"), "eve"):
                matched.append(path)

        task = asyncio.ensure_future(scan())
        while not task.done():
            before = len(matched)
            await asyncio.sleep(0)
            assert len(matched) - before < 30
        assert len(matched) == 60


async def test_slow_webhooks_do_not_delay_another_owner_on_the_same_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAX_IN_FLIGHT_PER_HOST", 2)
    async with subscription_node() as node:

        async def respond(payload: dict[str, Any]) -> WebhookResponse:
            if payload["subscription_id"] != "fast":
                await asyncio.sleep(20)
            return await respond_done(payload)

        node.webhook_handler = respond
        for number in range(3):
            await node.request("create", f"slow{number}", webhook_spec(pattern="e/*"), **EVE)
        await node.request("create", "fast", webhook_spec(), **ADA)
        for path in ("e/1", "a/1"):
            await node.write(path, 1)
            await asyncio.sleep(1)
        assert await node.acked_offsets("fast") == {"a/1": await node.tail("a/1")}


async def test_limits_per_owner_hold_for_concurrent_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "MAX_SUBSCRIPTIONS_PER_OWNER", 2)
    monkeypatch.setattr(quota, "MAX_EXPLICIT_LINKS_PER_OWNER", 3)
    async with subscription_node() as node:
        spec = webhook_spec(pattern="e/*")
        created = await asyncio.gather(*(node.request("create", f"s{number}", spec, **EVE) for number in range(5)))
        assert sorted(status for status, _ in created) == [201, 201, 409, 409, 409]
        body = {"streams": ["e/1", "e/2"]}
        linked = await asyncio.gather(*(node.request("link", name, body, **EVE) for name in list(node.index.by_name)))
        assert sorted(status for status, _ in linked) == [204, 400]
        assert (await node.request("create", body=webhook_spec(), **ADA))[0] == 201


async def test_wake_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "MAX_PATH_BYTES_PER_WAKE", 1500)
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        for letter in "xyz":
            await node.write(f"a/{letter * 1000}", 1)
        grant = await node.claim()
        assert len(grant["streams"]) == 2
        assert (await node.ack(grant))[1]["next_wake"]


@pytest.mark.parametrize("operation", ["read", "delete", "link", "unlink", "claim"])
async def test_rejection_reveals_nothing_about_the_subscription(operation: str) -> None:
    async with subscription_node() as node:
        await node.request("create", body=pull_spec(pattern="a/secret/*", streams=["a/secret"]), **ADA)
        body = {"worker": "w", "streams": ["e/1"]}
        status, response = await node.request(operation, body=body, **EVE)
        assert (status, "secret" in str(response)) == (403, False)
        existing, missing = [await node.request(operation, name, body, scopes=("read:*",)) for name in ("sub", "none")]
        assert existing == missing, "without a subscribe scope, not even existence is revealed"


async def test_matching_streams_are_listed_only_with_the_list_scope() -> None:
    async with subscription_node() as node:
        await node.write("a/unguessable")
        spec = webhook_spec(streams=["a/known"])
        for scope, paths in (("read+subscribe:a/", ["a/known"]), ("all:a/", ["a/known", "a/unguessable"])):
            _, info = await node.request("create", body=spec, scopes=(scope,))
            assert [stream["path"] for stream in info["streams"]] == paths


async def test_limits_the_patterns_of_an_owner_that_can_match_one_stream() -> None:
    async with subscription_node() as node:
        spec = webhook_spec(pattern="e/*/jobs")
        created = await asyncio.gather(*(node.request("create", f"s{number}", spec, **EVE) for number in range(20)))
        assert [status for status, _ in created].count(201) == quota.MAX_OVERLAPPING_PATTERNS
        assert node.world.metrics.limit_registry.rejections[Limit.OVERLAPPING_PATTERNS] == 4
        node.stop()
        restarted = SubscriptionNode(node.world, seed=2)
        status, response = await restarted.request("create", "wide", webhook_spec(pattern="e/*/**"), **EVE)
        assert (status, response["error"]["code"]) == (409, "TOO_MANY_SUBSCRIPTIONS")
        assert (await restarted.request("create", "other", webhook_spec(pattern="e/*/mail"), **EVE))[0] == 201
        assert (await restarted.request("create", "one", webhook_spec(pattern="e/1/jobs"), **EVE))[0] == 201
        assert (await restarted.request("create", "admin", spec, scopes=("all:e/", "admin"), owner="eve"))[0] == 201
        restarted.stop()


async def test_partitions_do_not_count_as_overlapping() -> None:
    async with subscription_node() as node:
        for number, pattern in enumerate([*(f"e/{number}/*" for number in range(30)), "e/*/*"]):
            assert (await node.request("create", f"s{number}", webhook_spec(pattern=pattern), **EVE))[0] == 201


async def test_limits_the_bytes_of_explicit_paths_even_after_unlinking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "MAX_EXPLICIT_PATH_BYTES_PER_OWNER", 2500)
    async with subscription_node() as node:
        body = {"streams": [f"e/{1:0998}"]}
        spec = webhook_spec(pattern=None, **body)
        assert (await node.request("create", body=spec, **EVE))[0] == 201
        assert (await node.request("link", body={"streams": [f"e/{2:0998}"]}, **EVE))[0] == 400
        assert (await node.request("unlink", body=body, **EVE))[0] == 204
        assert (await node.request("create", "second", spec, **EVE))[0] == 400
        await node.request("delete", **EVE)
        assert (await node.request("create", "second", spec, **EVE))[0] == 201


async def test_restart_keeps_one_copy_of_a_pending_path_and_no_needless_cursor() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.write("a/empty")
        for name in ("sub", "other"):
            await node.request("create", name, pull_spec())
        await node.write("a/deleted", 1)
        await node.ack(await node.claim())
        await node.streams.submit(Delete("a/deleted"))
        await node.write("a/pending", 1)
        node.stop()
        restarted = SubscriptionNode(node.world, seed=2)
        await restarted.index.catch_up_all()
        (first,), (second,) = (subscription.pending for subscription in restarted.index.by_name.values())
        assert first is second
        assert not restarted.index.by_name["sub"].links
        restarted.stop()


async def test_new_work_gets_an_event_after_a_claim_found_none() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec(lease_ttl_ms=600_000))
        await node.write("a/eve", 1)
        await asyncio.sleep(1)
        await node.streams.submit(Delete("a/eve"))
        assert (await node.request("claim", body={"worker": "w"}))[1]["error"]["code"] == "NO_PENDING_WORK"
        await node.write("a/bob", 1)
        await asyncio.sleep(1)
        assert [event["stream"] for event in await node.wake_events()] == ["a/eve", "a/bob"]


async def test_wakes_rotate_among_owners_and_their_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "MAX_STREAMS_PER_WAKE", 2)
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        for name in ("eve1", "eve2", "eve3", "bob1"):
            await node.streams.submit(Create(f"a/{name}", JSON, None, None, False, b"1", None, owner=name[:3]))
        for expected in ("a/eve1", "a/eve2", "a/eve3", "a/eve1"):
            grant = await node.claim()
            assert [stream["path"] for stream in grant["streams"]] == [expected, "a/bob1"]
            for stream in grant["streams"]:
                await node.write(stream["path"], 2)
            await node.ack(grant)


@pytest.mark.parametrize(
    ("constant", "limit"),
    [
        ("MAX_SUBSCRIPTIONS", Limit.SUBSCRIPTIONS),
        ("MAX_SUBSCRIPTIONS_PER_OWNER", Limit.SUBSCRIPTIONS_PER_OWNER),
        ("MAX_OVERLAPPING_PATTERNS", Limit.OVERLAPPING_PATTERNS),
        ("MAX_EXPLICIT_LINKS_PER_OWNER", Limit.LINKED_STREAMS),
        ("MAX_EXPLICIT_PATH_BYTES_PER_OWNER", Limit.LINKED_PATH_BYTES),
    ],
)
async def test_rejection_names_and_counts_its_limit(
    constant: str, limit: Limit, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with subscription_node() as node:
        registry = node.world.metrics.limit_registry
        spec = webhook_spec(pattern="e/*", streams=["e/1"])
        assert (await node.request("create", "first", spec, **EVE))[0] == 201
        usage = registry.measure()[limit]
        assert usage.capacity == getattr(quota, constant)
        assert usage.used > 0 or limit is Limit.OVERLAPPING_PATTERNS
        monkeypatch.setattr(quota, constant, 1)
        _, response = await node.request("create", "second", spec, **EVE)
        assert response["error"]["limit"] == limit.label
        assert response["error"]["message"].endswith(f"(limit: {limit.label})")
        assert registry.rejections == {limit: 1}
