"""Tests of the lifecycle, links, acknowledgements and authorization of subscriptions."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.features.subscriptions import handlers, service
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.features.subscriptions.patterns import Pattern
from durable_streams_cluster.streams.commands import Append, Create, Delete, Trim
from tests.cluster.features.subscriptions.harness import (
    BASE_URL,
    make_request,
    pull_spec,
    subscription_node,
    webhook_spec,
)
from tests.support.divert import divert
from tests.support.packing import pack

pytestmark = pytest.mark.loop("virtual")


async def test_explicit_link_and_unlink() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.write("b/old", 1)
        await node.request("create", body=pull_spec(streams=["b/old", "b/new", "a/named"]))
        link_types = {stream["path"]: stream["link_type"] for stream in (await node.request("read"))[1]["streams"]}
        assert link_types == dict.fromkeys(("a/named", "b/new", "b/old"), "explicit")
        await node.write("b/new", 1)
        await node.write("a/named", 1)
        grant = await node.claim()
        assert {stream["path"] for stream in grant["streams"]} == {"b/new", "a/named"}
        await node.ack(grant)
        for _ in range(2):
            assert (await node.request("unlink", body={"streams": ["b/new", "a/named"]}))[0] == 204
        await node.write("b/new", 2)
        await node.write("a/named", 2)
        grant = await node.claim()
        assert [(stream["path"], stream["link_type"]) for stream in grant["streams"]] == [("a/named", "glob")]
        await node.ack(grant)
        await node.request("link", body={"streams": ["b/new", "a/named"]})
        assert (await node.request("claim", body={"worker": "Ada"}))[0] == 409, "a new link starts at the tail"
        await node.write("a/named", 3)
        assert [stream["link_type"] for stream in (await node.claim())["streams"]] == ["explicit"]


@pytest.mark.parametrize("operation", ["create", "link"])
async def test_failure_after_write_is_unknown_outcome(operation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a failed read after the write was reported as "nothing was stored", so clients sent it again."""
    async with subscription_node() as node:
        await node.write("wake")
        streams = node.world.streams
        if operation == "link":
            await node.request("create", body=pull_spec())
        command_type = Create if operation == "create" else Append
        write = streams.submit

        async def fail(_: str) -> None:
            raise Unavailable("no leader; nothing was stored")

        async def write_then_lose_leader(command: object) -> object:
            outcome = await write(command)
            monkeypatch.setattr(streams, "head", fail)
            if operation == "link":
                raise OutcomeUnknown("no response from the leader")
            return outcome

        monkeypatch.setattr(streams, "submit", divert(streams, command_type, write_then_lose_leader))
        with pytest.raises(OutcomeUnknown):
            await node.request(operation, body=pull_spec() if operation == "create" else {"streams": ["x"]})


async def test_ack_ignores_stream_unlinked_after_claim() -> None:
    """Regression: an ack that named an unlinked stream was rejected, including its offsets for other streams."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec(pattern=None, streams=["x", "y"]))
        await node.write("x", 1)
        await node.write("y", 1)
        grant = await node.claim()
        await node.request("unlink", body={"streams": ["x"]})
        acks = [{"stream": path, "offset": await node.tail(path)} for path in ("x", "y")]
        assert await node.ack(grant, acks=acks) == (200, {"ok": True, "next_wake": False})
        assert await node.acked_offsets() == {"y": await node.tail("y")}


async def test_acknowledges_and_delivers_packed_appends() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/x", 11)
        first = await node.tail("a/x")
        await node.write("a/x", 22, 33)
        tail = await node.tail("a/x")
        await pack(node.world.driver.group, "a/x")

        grant = await node.claim()
        acks = [{"stream": "a/x", "offset": first}]
        assert await node.ack(grant, acks=acks) == (200, {"ok": True, "next_wake": True})
        grant = await node.claim()
        assert [(stream["acked_offset"], stream["tail_offset"]) for stream in grant["streams"]] == [(first, tail)]
        assert await node.ack(grant) == (200, {"ok": True, "next_wake": False})
        assert await node.acked_offsets() == {"a/x": tail}


async def test_limits_explicit_links(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node keeps explicit links in memory. Without a limit, any reader of a prefix could exhaust it."""
    monkeypatch.setattr(service, "MAX_EXPLICIT_LINKS", 5)
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        names = [f"a/{number}" for number in range(6)]
        assert (await node.request("link", body={"streams": names[:5]}))[0] == 204
        assert (await node.request("link", body={"streams": names[:5]}))[0] == 204
        status, response = await node.request("link", body={"streams": names[5:]})
        assert (status, response["error"]["message"][:41]) == (400, "a subscription can link at most 5 streams")


async def test_recreated_stream_starts_unacknowledged() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1, 2, 3)
        old_grant = await node.claim()
        await node.ack(old_grant)
        await node.world.streams.submit(Delete("a/1"))
        assert await node.acked_offsets() == {}
        await node.write("a/1", 4)
        grant = await node.claim()
        assert [stream["acked_offset"] for stream in grant["streams"]] == ["-1"]
        acks = [{"stream": "a/1", "offset": old_grant["streams"][0]["tail_offset"]}]
        assert await node.ack(grant, acks=acks) == (200, {"ok": True, "next_wake": True})


async def test_trimmed_data_is_skipped_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.2)
        stream = node.world.streams.expiry.lookup_local("a/1")
        assert isinstance(stream, tuple)
        await node.world.driver.group.propose(Trim("a/1", stream[0].id, stream[1].tail), 100)
        assert (await node.request("claim", body={"worker": "Ada"}))[1]["error"]["code"] == "NO_PENDING_WORK"
        await asyncio.sleep(60)
        assert len(await node.wake_events()) <= 2
        await node.write("a/1", 2)
        assert len((await node.claim())["streams"]) == 1
        warnings = [vars(record)["fields"] for record in caplog.records if "no longer retained" in record.message]
        assert (warnings[-1]["stream"], warnings[-1]["skipped_bytes"]) == ("a/1", stream[1].tail)


@pytest.mark.parametrize(
    ("offset", "status"),
    [("x", 409), ("GENERATION_0000000000000002", 409), ("GENERATION_0000000000009999", 409), ("-1", 200)],
)
async def test_ack_offset_must_be_append_boundary(offset: str, status: int) -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 11111)
        grant = await node.claim()
        generation = grant["streams"][0]["tail_offset"].partition("_")[0]
        ack = {"stream": "a/1", "offset": offset.replace("GENERATION", generation)}
        assert (await node.ack(grant, acks=[ack]))[0] == status


async def test_create_is_idempotent_and_rejects_different_spec() -> None:
    async with subscription_node() as node:
        body = webhook_spec(streams=["b", "c"])
        assert (await node.request("create", body=body))[0] == 201
        assert (await node.request("create", body=webhook_spec(streams=["c", "b", "b"])))[0] == 200
        status, response = await node.request("create", body=webhook_spec())
        assert (status, response["error"]["code"]) == (409, "SUBSCRIPTION_ALREADY_EXISTS")
        assert (await node.request("delete"))[0] == 204
        assert (await node.request("delete"))[0] == 204
        assert (await node.request("read"))[1]["error"]["code"] == "SUBSCRIPTION_NOT_FOUND"
        await node.write("b", 1)
        await asyncio.sleep(1)
        assert node.deliveries == []
        assert (await node.request("create", body=webhook_spec()))[0] == 201
        assert [info["id"] for info in (await node.request("list"))[1]["subscriptions"]] == ["sub"]


async def test_concurrent_creates_and_claims_have_one_winner() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        responses = await asyncio.gather(*(node.request("create", body=pull_spec()) for _ in range(10)))
        assert sorted(status for status, _ in responses) == [*[200] * 9, 201]
        await node.write("a/1", 1)
        responses = await asyncio.gather(*(node.request("claim", body={"worker": f"{n}"}) for n in range(10)))
        assert sorted(status for status, _ in responses) == [200, *[409] * 9]


async def test_slow_create_does_not_overwrite_concurrent_create(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: both creates returned 201, and the slow one overwrote the other and its worker's lease."""
    async with subscription_node() as node:
        matching = node.index.matching_paths
        scan_started = asyncio.Event()
        resume_scan = asyncio.Event()

        async def slow_scan(pattern: Pattern, owner: str | None) -> AsyncIterator[str]:
            if pattern.prefix == "many":
                scan_started.set()
                await resume_scan.wait()
            async for path in matching(pattern, owner):
                yield path

        monkeypatch.setattr(node.index, "matching_paths", slow_scan)
        await node.write("wake")
        slow_create = asyncio.ensure_future(node.request("create", body=pull_spec(pattern="many/*")))
        await scan_started.wait()
        assert (await node.request("create", body=pull_spec()))[0] == 201
        await node.write("a/1", 1)
        grant = await node.claim()
        resume_scan.set()
        assert (await slow_create)[0] == 409
        assert (await node.ack(grant))[0] == 200


async def test_generations_are_not_reused_after_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a restore, a store that fences by generation rejected the reused lower generations."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        grant = await node.claim()
        view = node.world.driver.replica.store.committed
        state = replace(view.group_state(), fencing_floor=10**12)
        monkeypatch.setattr(type(view), "group_state", lambda _: state)
        node.index._schedule_rebuild()
        await node.index.catch_up("sub")
        assert (await node.ack(grant, done=False))[1]["error"]["code"] == "FENCED"
        await asyncio.sleep(60)
        assert (await node.claim())["generation"] > state.fencing_floor


async def test_rejects_ack_for_deleted_subscription() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        grant = await node.claim()
        await node.request("delete")
        assert (await node.ack(grant))[1]["error"]["code"] == "SUBSCRIPTION_NOT_FOUND"
        await node.request("create", body=pull_spec())
        await node.write("a/1", 2)
        new_grant = await node.claim()
        assert new_grant["generation"] == grant["generation"]
        assert (await node.ack(grant))[1]["error"]["code"] == "FENCED", "same generation, different wake ID"


async def test_operations_require_scopes() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        sufficient_scopes = ("read+subscribe:a/", "create:wake", "append:wake")
        for scopes in (
            (),
            ("read:a/", "create+append:wake"),
            ("subscribe:a/", "create+append:wake"),
            ("read+subscribe:a/",),
            ("read+subscribe:a/b/", "append:wake"),
            ("all:b/", "append:wake"),
            ("read+subscribe:a/", "append:wake"),
        ):
            status, response = await node.request("create", body=pull_spec(), scopes=scopes)
            assert (status, response["error"]["code"]) == (403, "FORBIDDEN")
        assert (await node.request("create", "all", pull_spec(pattern="**"), scopes=sufficient_scopes))[0] == 403
        assert (await node.request("create", body=pull_spec(), scopes=sufficient_scopes))[0] == 201
        assert (await node.request("link", body={"streams": ["b/1"]}, scopes=sufficient_scopes))[0] == 403
        for operation in ("read", "delete", "claim", "unlink"):
            body = {"worker": "x", "streams": ["a"]}
            assert (await node.request(operation, body=body, scopes=("all:b/",)))[0] == 403
        assert (await node.request("list", scopes=("all:b/",)))[1] == {"subscriptions": []}
        assert len((await node.request("list", scopes=sufficient_scopes))[1]["subscriptions"]) == 1


async def test_worker_token_is_bound_to_subscription() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        for name in ("one", "two"):
            await node.request("create", name, pull_spec())
        await node.write("a/1", 1)
        one = await node.claim(name="one")
        two = await node.claim(name="two")
        body = {"wake_id": two["wake_id"], "generation": two["generation"], "done": True}
        for token in (one["token"], "", "x.y.z", two["token"][:-3] + "abc"):
            status, response = await node.request("ack", "two", body, token)
            assert (status, response["error"]["code"]) == (401, "TOKEN_INVALID")
        assert (await node.request("ack", "two", body, two["token"]))[0] == 200


async def test_rejects_disallowed_webhook_url() -> None:
    async with subscription_node() as node:
        body = webhook_spec(webhook={"url": "https://10.0.0.1/"})
        status, response = await node.request("create", body=body)
        assert (status, response["error"]["code"]) == (400, "WEBHOOK_URL_REJECTED")


@pytest.mark.parametrize("iterations", range(0, 15, 3))
async def test_index_update_survives_cancelled_request(iterations: int) -> None:
    """Regression: cancelling a request aborted its index update, so links woke no worker and a node crashed."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        names = [f"b/{number}" for number in range(900)]
        for name in names[-3:]:
            await node.write(name)
        for operation in ("link", "unlink", "link"):
            tail = await node.tail("__ds/subscriptions/sub")
            request = asyncio.ensure_future(node.request(operation, body={"streams": names}))
            while await node.tail("__ds/subscriptions/sub") == tail:  # noqa: ASYNC110  # Counts loop iterations.
                await asyncio.sleep(0)
            for _ in range(iterations):
                await asyncio.sleep(0)
            request.cancel()
            await asyncio.sleep(0.1)
        await node.write(names[-1], 1)
        await asyncio.sleep(0.1)
        assert list(node.index.by_name["sub"].pending) == names[-1:]
        await node.request("delete")
        await node.write(names[-2], 1)
        await asyncio.sleep(0.1)
        assert not node.tasks[0].done()


async def test_catch_up_completes_under_continuous_writes() -> None:
    """Regression: ``catch_up`` waited for an empty queue, which never came with many busy subscriptions."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.write("a/busy", 1)
        for number in range(120):
            await node.request("create", f"sub{number}", pull_spec())
        is_writing = True

        async def write() -> None:
            while is_writing:
                node.index._on_stream_changed("a/busy")
                await asyncio.sleep(0)

        writer = asyncio.ensure_future(write())
        catch_up = asyncio.ensure_future(node.index.catch_up("sub0"))
        for _ in range(1000):
            await asyncio.sleep(0)
        is_writing = False
        assert catch_up.done()
        await writer


async def test_done_response_does_not_affect_recreated_stream() -> None:
    async with subscription_node() as node:

        async def recreate_stream_then_respond(payload: dict[str, object]) -> WebhookResponse:
            await node.world.streams.submit(Delete("a/1"))
            await node.write("a/1", 2)
            acks = [{"stream": "a/1", "offset": await node.tail("a/1")}]
            await node.ack(payload, acks=acks, done=False)
            return WebhookResponse(200, b'{"done": true}')

        node.webhook_handler = recreate_stream_then_respond
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        assert (await node.acked_offsets())["a/1"] == await node.tail("a/1")
        assert len(node.deliveries) == 1
        await node.world.streams.submit(Delete("a/1"))
        await asyncio.sleep(0.1)
        assert node.index.by_name["sub"].links == {}, "the link of a deleted stream is dropped"


async def test_only_owner_or_admin_may_modify() -> None:
    async with subscription_node() as node:
        owner_request = make_request(
            "create", body=webhook_spec(streams=["b"]), scopes=("read+subscribe:*",), owner="ada"
        )
        assert (await node.handler.handle(owner_request))[0] == 201
        for operation, body in (("delete", None), ("link", {"streams": ["a/2"]}), ("unlink", {"streams": ["b"]})):
            status, response = await node.request(operation, body=body, scopes=("read+subscribe:*",))
            assert (status, response["error"]["code"]) == (403, "FORBIDDEN")
        _, info = await node.request("read", scopes=("read+subscribe:*",))
        assert info["webhook"]["url"] is None, "the webhook URL may be a secret"
        assert (await node.request("read", scopes=("read+subscribe:a/",)))[0] == 403, (
            "the explicit link to b needs its own scope"
        )
        other_request = make_request(
            "create", body=webhook_spec(streams=["b"]), scopes=("read+subscribe:*",), owner="eve"
        )
        other_request = dataclasses.replace(other_request, base_url="https://evil.test/v1/stream")
        assert (await node.handler.handle(other_request))[0] == 200
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        assert node.deliveries[0][2]["callback_url"].startswith(BASE_URL), (
            "a repeated create does not change the base URL"
        )
        assert (await node.request("delete"))[0] == 204, "an admin may delete any subscription"


async def test_repeated_create_does_not_reveal_unreadable_links() -> None:
    async with subscription_node() as node:
        await node.request("create", body=webhook_spec())
        await node.request("link", body={"streams": ["private/1"]})
        status, response = await node.request("create", body=webhook_spec(), scopes=("read+subscribe:a/",))
        assert (status, response["error"]["code"]) == (403, "FORBIDDEN")


async def test_globstar_requires_scope_for_prefix_itself() -> None:
    async with subscription_node() as node:
        for scopes, status in ((("read+subscribe:a/",), 403), (("read+subscribe:a/", "read+subscribe:a"), 201)):
            assert (await node.request("create", body=webhook_spec(pattern="a/**"), scopes=scopes))[0] == status


@pytest.mark.parametrize("body", [{"acks": [{"stream": "a", "offset": "-1"}] * 1001}, {"x": "x" * (1 << 20)}])
async def test_rejects_oversized_ack_with_or_without_token(body: dict[str, object]) -> None:
    async with subscription_node() as node:
        ack_body = {"wake_id": "w", "generation": 1, **body}
        status, _ = await node.request("ack", body=ack_body)
        assert status in (400, 401)
        token = (await node.signing_key()).issue_token("sub", 1, 4_000_000_000)
        assert (await node.request("ack", body=ack_body, token=token))[0] == 400


async def test_reports_backlog_with_bounded_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.request("create", body=pull_spec())
        await node.write("a/1", 123)
        await node.write("a/2", 456)
        _, info = await node.request("read")
        first, second = (stream["backlog_bytes"] for stream in info["streams"])
        assert first == second >= 3
        assert info["backlog"] == {"streams": 2, "bytes": first + second, "truncated": False}

        monkeypatch.setattr(handlers, "MAX_BACKLOG_LOOKUPS", 1)
        (listed,) = (await node.request("list"))[1]["subscriptions"]
        assert listed["backlog"] == {"streams": 2, "bytes": first, "truncated": True}
        _, confirmed = await node.request("create", body=pull_spec())
        assert confirmed["backlog"] == listed["backlog"]

        await node.ack(await node.claim())
        assert (await node.request("read"))[1]["backlog"] == {"streams": 0, "bytes": 0, "truncated": False}


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        pytest.param({"a/5": 1}, ["a/1", "a/2", "a/5"], id="one-lags"),
        pytest.param({"a/1": 1, "a/2": 333, "a/3": 1, "a/4": 22, "a/5": 4444}, ["a/2", "a/4", "a/5"], id="all-lag"),
    ],
)
async def test_truncated_read_keeps_the_streams_that_lag_most(
    monkeypatch: pytest.MonkeyPatch, messages: dict[str, int], expected: list[str]
) -> None:
    monkeypatch.setattr(handlers, "MAX_BACKLOG_LOOKUPS", 1)
    monkeypatch.setattr(handlers, "MAX_LISTED_STREAMS", 3)
    async with subscription_node() as node:
        await node.request("create", body=pull_spec())
        for path in ("a/1", "a/2", "a/3"):
            await node.write(path)
        await node.write("a/4")
        for path, message in messages.items():
            await node.write(path, message)
        _, info = await node.request("read")
        assert [stream["path"] for stream in info["streams"]] == expected
        size_bytes = sum(len(str(message)) for message in messages.values())
        assert info["backlog"] == {"streams": len(messages), "bytes": size_bytes, "truncated": False}


async def test_truncated_read_keeps_a_failing_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_LISTED_STREAMS", 1)
    async with subscription_node() as node:
        await node.request("create", body=pull_spec())
        await node.write("a/1", 4444)
        await node.write("a/2", 1)
        failure = {"stream": "a/2", "offset": "-1", "checkpoint": {"checksum": 1, "failures": 1, "error": "KeyError"}}
        assert (await node.ack(await node.claim(), acks=[failure]))[0] == 200
        assert list(await node.acked_offsets()) == ["a/2"]


async def test_read_without_list_scope_names_no_lagging_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_LISTED_STREAMS", 1)
    async with subscription_node() as node:
        await node.request("create", body=pull_spec(streams=["a/1", "a/2"]))
        await node.write("a/2", 1)
        await node.write("a/secret", 4444)
        _, info = await node.request("read", scopes=("read:a/", "subscribe:a/", "wake:wake"))
        assert [stream["path"] for stream in info["streams"]] == ["a/2"]


async def test_accepts_worker_token_on_replica_that_has_not_applied_the_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a claim keeps the wake's generation, so the replica trusted its state and fenced the holder."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        subscription = node.index.by_name["sub"]
        unclaimed = subscription.lease
        grant = await node.claim()
        claimed = subscription.lease
        subscription.lease = unclaimed
        assert claimed.generation == unclaimed.generation

        async def apply_claim(_path: str) -> None:
            subscription.lease = claimed

        monkeypatch.setattr(node.streams, "head", apply_claim)  # The linearizable read.
        await node.api.verify_token("sub", grant["token"])
