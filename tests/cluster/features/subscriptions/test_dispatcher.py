"""Tests of wake delivery, retries, lease expiry and fencing."""

import asyncio
from typing import Any

import pytest

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.egress.errors import UpstreamUnreachable
from durable_streams_cluster.features.subscriptions import dispatcher
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.streams.commands import Append, LeaseHolder, RenewLease
from tests.cluster.features.subscriptions.harness import (
    BASE_URL,
    WEBHOOK_URL,
    SubscriptionNode,
    pull_spec,
    respond_accepted,
    respond_done,
    subscription_node,
    webhook_spec,
)
from tests.support.divert import divert
from tests.support.metrics import scrape

pytestmark = pytest.mark.loop("virtual")


async def test_webhook_receives_only_new_data() -> None:
    async with subscription_node() as node:
        await node.write("a/old", 1, 2)
        status, info = await node.request("create", body=webhook_spec(description="agents"))
        assert (status, info["status"], info["description"]) == (201, "active", "agents")
        assert info["webhook"]["signing"]["jwks_url"] == f"{BASE_URL}/__ds/jwks.json"
        assert [stream["link_type"] for stream in info["streams"]] == ["glob"]
        await asyncio.sleep(1)
        assert node.deliveries == []
        await node.write("a/new", 3)
        await node.write("b/other", 3)
        await asyncio.sleep(1)
        ((url, headers, payload),) = node.deliveries
        assert url == WEBHOOK_URL
        assert headers["Webhook-Signature"].startswith("t=")
        assert (payload["generation"], payload["callback_url"]) == (1, f"{BASE_URL}/__ds/subscriptions/sub/callback")
        assert [(stream["path"], stream["acked_offset"]) for stream in payload["streams"]] == [("a/new", "-1")]
        assert (await node.acked_offsets())["a/new"] == payload["streams"][0]["tail_offset"]
        await node.write("a/old", 4)
        await asyncio.sleep(1)
        assert [stream["path"] for stream in node.deliveries[-1][2]["streams"]] == ["a/old"]
        assert node.deliveries[-1][2]["generation"] == 2
        samples = scrape(node.world.metrics)
        outcomes = {name: n for name, n in samples.items() if n and name.startswith("webhook_deliveries_total")}
        assert outcomes == {"webhook_deliveries_total{outcome=done}": 2}
        assert (samples["webhook_seconds_count{}"], samples["subscription_backlog_streams{}"]) == (2, 0)


async def test_final_message_of_writer_lease_wakes_subscription_but_heartbeat_does_not() -> None:
    async with subscription_node() as node:
        streams = node.world.streams
        holder = LeaseHolder("writer", 0)
        node.tasks.append(asyncio.ensure_future(streams.leases.run()))
        await node.write("a/chat")
        await node.request("create", body=webhook_spec())
        await streams.submit(RenewLease("a/chat", holder, 2_000, b"1", "application/json"))
        await streams.submit(RenewLease("a/chat", holder))
        await asyncio.sleep(1)
        assert node.deliveries == []
        await asyncio.sleep(5)
        ((_, _, payload),) = node.deliveries
        assert [stream["tail_offset"] for stream in payload["streams"]] == [await node.tail("a/chat")]


async def test_drops_queued_delivery_of_deleted_subscription(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAX_IN_FLIGHT_PER_HOST", 1)
    async with subscription_node() as node:

        async def respond_slowly(_: dict[str, Any]) -> WebhookResponse:
            await asyncio.sleep(5)
            return WebhookResponse(200, b'{"done": true}')

        node.webhook_handler = respond_slowly
        for name in ("first", "second"):
            await node.request("create", name, webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        (delivery,) = node.deliveries
        (queued_name,) = {"first", "second"} - {delivery[2]["subscription_id"]}
        await node.request("delete", queued_name)
        await asyncio.sleep(30)
        assert node.deliveries == [delivery]


async def test_append_during_delivery_starts_another_wake() -> None:
    async with subscription_node() as node:

        async def respond_slowly(_: dict[str, Any]) -> WebhookResponse:
            await asyncio.sleep(5)
            return WebhookResponse(200, b'{"done": true}')

        node.webhook_handler = respond_slowly
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        await node.write("a/1", 2)
        await node.write("a/2", 1)
        await asyncio.sleep(3)
        assert len(node.deliveries) == 1
        await asyncio.sleep(2)
        assert [stream["path"] for stream in node.deliveries[1][2]["streams"]] == ["a/2", "a/1"]
        assert node.deliveries[1][2]["streams"][1]["acked_offset"] == node.deliveries[0][2]["streams"][0]["tail_offset"]


async def test_callbacks_renew_lease_of_accepted_wake() -> None:
    async with subscription_node() as node:
        node.webhook_handler = respond_accepted
        await node.request("create", body=webhook_spec(lease_ttl_ms=10_000))
        await node.write("a/1", 1)
        for _ in range(5):
            await asyncio.sleep(8)
            assert await node.ack(node.deliveries[0][2], done=False, acks=[]) == (
                200,
                {"ok": True, "next_wake": False},
            )
        assert len(node.deliveries) == 1, "the lease was renewed in time"
        assert await node.ack(node.deliveries[0][2]) == (200, {"ok": True, "next_wake": False})
        status, response = await node.ack(node.deliveries[0][2])
        assert (status, response["error"]["code"]) == (409, "FENCED")
        await node.write("a/1", 2)
        await asyncio.sleep(15)
        assert len(node.deliveries) == 3, "the lease expired, so the wake was redelivered"
        assert (await node.ack(node.deliveries[1][2]))[0] == 409
        assert (await node.ack(node.deliveries[2][2]))[0] == 200


async def test_retries_failed_webhook_with_backoff() -> None:
    async with subscription_node() as node:

        async def respond_with_failure(_: dict[str, Any]) -> WebhookResponse:
            if len(node.deliveries) < 4:
                raise UpstreamUnreachable("connection refused")
            return WebhookResponse(503, b"")

        node.webhook_handler = respond_with_failure
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(20)
        assert 5 <= len(node.deliveries) <= 6
        generations = [delivery[2]["generation"] for delivery in node.deliveries]
        assert generations[:5] == [1, 1, 1, 1, 2], "only a delivery that may have arrived is fenced"
        assert len({delivery[2]["wake_id"] for delivery in node.deliveries}) == len(set(generations))
        _, info = await node.request("read")
        assert (info["status"], info["last_error"]["message"]) == ("failed", "webhook responded with status 503")
        node.webhook_handler = respond_done
        await asyncio.sleep(40)
        _, info = await node.request("read")
        assert (info["status"], info["last_error"]) == ("active", None)
        delivery_count = len(node.deliveries)
        await asyncio.sleep(100)
        assert len(node.deliveries) == delivery_count


async def test_fences_timed_out_webhook() -> None:
    async with subscription_node() as node:

        async def never_respond(_: dict[str, Any]) -> WebhookResponse:
            await asyncio.sleep(1e6)
            raise AssertionError

        node.webhook_handler = never_respond
        await node.request("create", body=webhook_spec(lease_ttl_ms=2000))
        await node.write("a/1", 1)
        await asyncio.sleep(4)
        first, second = (delivery[2] for delivery in node.deliveries)
        assert (first["generation"], second["generation"]) == (1, 2)
        assert (await node.ack(first))[1]["error"]["code"] == "FENCED"
        assert (await node.ack(second))[0] == 200


async def test_callback_may_precede_webhook_response() -> None:
    """The next wake does not wait for the webhook's response, and the response does not move the cursor back."""
    async with subscription_node() as node:

        async def ack_before_responding(payload: dict[str, Any]) -> WebhookResponse:
            if payload["generation"] == 1:
                await node.write("a/1", 2)
                acks = [{"stream": "a/1", "offset": await node.tail("a/1")}]
                assert (await node.ack(payload, acks=acks))[0] == 200
                await asyncio.sleep(10)
            return WebhookResponse(200, b'{"done": true}')

        node.webhook_handler = ack_before_responding
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        await node.write("a/1", 3)
        await asyncio.sleep(1)
        assert [delivery[2]["generation"] for delivery in node.deliveries] == [1, 2]
        tail = await node.tail("a/1")
        assert (await node.acked_offsets())["a/1"] == tail
        await asyncio.sleep(20)
        assert (await node.acked_offsets())["a/1"] == tail
        assert len(node.deliveries) == 2


async def test_pull_wake_claim_ack_and_release() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        assert (await node.request("create", body=pull_spec(pattern="**")))[0] == 201
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        (event,) = await node.wake_events()
        assert (event["type"], event["subscription_id"], event["stream"], event["generation"]) == (
            "wake",
            "sub",
            "a/1",
            1,
        )
        grant = await node.claim()
        assert grant["generation"] == 1
        assert [entry["path"] for entry in grant["streams"]] == ["a/1"], "the wake stream is excluded"
        status, conflict = await node.request("claim", body={"worker": "Grace"})
        assert (status, conflict["error"]["code"], conflict["error"]["current_holder"]) == (
            409,
            "ALREADY_CLAIMED",
            "Ada",
        )
        assert await node.ack(grant) == (200, {"ok": True, "next_wake": False})
        status, response = await node.request("claim", body={"worker": "Grace"})
        assert (status, response["error"]["code"]) == (409, "NO_PENDING_WORK")
        await node.write("a/1", 2)
        second_grant = await node.claim("Grace")
        assert second_grant["generation"] == 2, "a claim sees every append that has completed"
        assert (await node.ack(second_grant, operation="release"))[0] == 204
        await asyncio.sleep(0.5)
        assert [entry["generation"] for entry in await node.wake_events()][-1] == 3
        assert await node.ack(await node.claim(), acks=[]) == (200, {"ok": True, "next_wake": True})


async def test_redelivers_work_after_lease_expiry() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        grant = await node.claim()
        await asyncio.sleep(0.9)
        assert (await node.ack(grant, done=False, acks=[]))[0] == 200
        await asyncio.sleep(0.9)
        before = await node.wake_events()
        assert {event["generation"] for event in before} <= {1}
        await asyncio.sleep(0.5)
        assert (await node.wake_events())[-1]["generation"] == 2
        assert (await node.ack(grant))[1]["error"]["code"] == "FENCED"
        assert (await node.claim("Grace"))["generation"] == 2


async def test_repeats_unclaimed_wake_event() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(8)
        assert [event["generation"] for event in await node.wake_events()] == [1, 1, 1, 1]


async def test_recovers_once_wake_stream_is_created() -> None:
    async with subscription_node() as node:
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(2)
        _, info = await node.request("read")
        assert (info["status"], info["last_error"]["message"]) == ("failed", "wake stream does not exist")
        await node.write("wake")
        await asyncio.sleep(5)
        assert len(await node.wake_events()) >= 1
        grant = await node.claim()
        assert (await node.request("read"))[1]["status"] == "active"
        assert (await node.ack(grant))[0] == 200


async def test_follower_that_becomes_leader_delivers_the_pending_wakes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.request("create", body=webhook_spec())
        with monkeypatch.context() as patch:
            patch.setattr(type(node.world.driver.group), "is_active_leader", False)
            await asyncio.sleep(2)
            await node.write("a/1", 1)
            await asyncio.sleep(2)
            assert node.deliveries == []
        await asyncio.sleep(2)
        assert node.deliveries


async def test_new_leader_resumes_dispatch() -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", "pulled", pull_spec())
        await node.request("create", body=webhook_spec())

        async def respond_with_failure(_: dict[str, Any]) -> WebhookResponse:
            return WebhookResponse(500, b"")

        node.webhook_handler = respond_with_failure
        await node.write("a/1", 1)
        grant = await node.claim(name="pulled")
        await asyncio.sleep(12)
        node.stop()
        attempts = len(node.deliveries)
        lease_before = node.index.by_name["sub"].lease
        successor = SubscriptionNode(node.world, seed=2)
        await asyncio.sleep(1)
        assert successor.index.by_name["sub"].lease == lease_before, "the retry schedule is preserved"
        assert successor.deliveries == []
        await asyncio.sleep(10)
        (_, _, payload) = successor.deliveries[0]
        last = node.deliveries[-1][2]
        assert payload["generation"] == last["generation"] + 2, "one for the last failure and one for the leader change"
        assert (await successor.ack(last))[1]["error"]["code"] == "FENCED"
        assert attempts == 4
        assert (await successor.claim("Grace", "pulled"))["generation"] > grant["generation"]
        successor.stop()


async def test_claim_resolves_unknown_append_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        append = node.world.streams.submit
        lost = list[ClusterError]()

        class AmbiguousAppend:
            def __init__(self, command: Append) -> None:
                self._future = append(command)

            def __await__(self) -> Any:
                yield from self._future.__await__()
                lost.append(OutcomeUnknown("injected failure"))
                raise lost[-1]

        monkeypatch.setattr(
            node.world.streams,
            "submit",
            divert(
                node.world.streams, Append, lambda command: AmbiguousAppend(command) if not lost else append(command)
            ),
        )
        grant = await node.claim()
        assert len(lost) == 1
        assert (await node.ack(grant))[0] == 200


@pytest.mark.parametrize("response_body", [b'{"x":' + b"[" * 2000 + b"]" * 2000 + b"}", b"[", b"\xff"])
async def test_tolerates_malformed_webhook_response(response_body: bytes) -> None:
    """Regression: an undecodable response crashed the task that records the outcome, and delivery stopped."""
    async with subscription_node() as node:

        async def respond(_: dict[str, Any]) -> WebhookResponse:
            return WebhookResponse(200, response_body)

        node.webhook_handler = respond
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(100)
        assert len(node.deliveries) > 1, "the work was not acknowledged, so it is redelivered"


async def test_retries_after_unexpected_delivery_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:

        async def raise_error(_: dict[str, Any]) -> WebhookResponse:
            raise RuntimeError("injected bug")

        node.webhook_handler = raise_error
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(100)
        assert len(node.deliveries) > 3


async def test_rejected_wake_event_marks_subscription_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        append = node.world.streams.submit
        rejected = list[str]()

        def reject_wake_events(command: Append) -> Any:
            if command.path == "wake":
                rejected.append(command.path)
                raise BadRequest("message", "is not a change event")
            return append(command)

        monkeypatch.setattr(node.world.streams, "submit", divert(node.world.streams, Append, reject_wake_events))
        await node.write("a/1", 1)
        await asyncio.sleep(100)
        assert 3 < len(rejected) < 12, "retries back off"
        assert (await node.request("read"))[1]["status"] == "failed"


async def test_records_webhook_outcome_under_write_contention() -> None:
    """Regression: a write conflict was mistaken for a deleted subscription, and delivery stopped."""
    async with subscription_node() as node:

        async def respond_slowly(_: dict[str, Any]) -> WebhookResponse:
            await asyncio.sleep(0.5)
            return WebhookResponse(200, b'{"done": true}')

        node.webhook_handler = respond_slowly
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        responses = await asyncio.gather(*(node.request("link", body={"streams": [f"b/{n}"]}) for n in range(100)))
        assert {status for status, _ in responses} == {204}
        await node.write("a/1", 2)
        await asyncio.sleep(3)
        assert len(node.deliveries) == 2


@pytest.mark.parametrize("spec", [pull_spec(lease_ttl_ms=600_000), webhook_spec()])
async def test_retries_rejected_write(spec: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=spec)
        append = node.world.streams.submit
        rejected = list[str]()

        def append_when_overloaded(command: Append) -> Any:
            if command.path != "a/1" and len(rejected) < 4:
                rejected.append(command.path)
                raise Overloaded(Limit.WRITES, "too many writes in flight")
            return append(command)

        monkeypatch.setattr(node.world.streams, "submit", divert(node.world.streams, Append, append_when_overloaded))
        await node.write("a/1", 1)
        await asyncio.sleep(10)
        assert len(rejected) == 4
        assert node.deliveries or await node.wake_events()


async def test_wake_events_are_not_work() -> None:
    async with subscription_node() as node:
        for name in ("one", "two"):
            await node.write(f"wakes/{name}")
            await node.request("create", name, pull_spec(pattern="**", wake_stream=f"wakes/{name}"))
        await node.write("a/1", 1)
        for name in ("one", "two"):
            grant = await node.claim(name=name)
            assert [stream["path"] for stream in grant["streams"]] == ["a/1"]
        await node.write("wakes/two", 1)
        await node.index.catch_up("one")
        assert "wakes/two" in node.index.by_name["one"].pending, "any other append to a wake stream is work"


async def test_wakes_count_against_the_share_of_the_subscriptions_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the dispatch task inherited the principal of whichever request had started the index's queue."""
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec(), owner="backend")
        submit = node.world.streams.submit
        principals = []

        def record_principal(command: Any) -> Any:
            if command.path == "wake":
                principals.append(current_principal.get())
            return submit(command)

        monkeypatch.setattr(node.world.streams, "submit", record_principal)
        current_principal.set("eve")
        await node.write("a/1", 1)
        await node.index.catch_up("")
        await asyncio.sleep(0.5)
        assert principals == ["backend"]
