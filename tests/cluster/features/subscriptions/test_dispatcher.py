"""Tests of wake delivery, retries, lease expiry and fencing."""

import asyncio
from typing import Any

import pytest

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Overloaded
from durable_streams_cluster.features.subscriptions import dispatcher
from durable_streams_cluster.features.subscriptions.dispatcher import Answered, Unreached
from durable_streams_cluster.streams.commands import Append
from tests.cluster.features.subscriptions.harness import HOOK, URL, Office, done, play, pull, taken, webhook
from tests.support.metrics import scrape


def test_a_webhook_is_told_of_what_is_new_and_only_of_that() -> None:
    async def main(office: Office) -> None:
        await office.write("a/old", 1, 2)
        status, made = await office.ask("create", body=webhook(description="agents"))
        assert (status, made["status"], made["description"]) == (201, "active", "agents")
        assert made["webhook"]["signing"]["jwks_url"] == f"{URL}/__ds/jwks.json"
        assert [each["link_type"] for each in made["streams"]] == ["glob"]
        await asyncio.sleep(1)
        assert office.hooks == []
        await office.write("a/new", 3)
        await office.write("b/other", 3)
        await asyncio.sleep(1)
        ((url, headers, told),) = office.hooks
        assert url == HOOK
        assert headers["Webhook-Signature"].startswith("t=")
        assert (told["generation"], told["callback_url"]) == (1, f"{URL}/__ds/subscriptions/sub/callback")
        assert [(each["path"], each["acked_offset"]) for each in told["streams"]] == [("a/new", "-1")]
        assert (await office.acked())["a/new"] == told["streams"][0]["tail_offset"]
        await office.write("a/old", 4)
        await asyncio.sleep(1)
        assert [each["path"] for each in office.hooks[-1][2]["streams"]] == ["a/old"]
        assert office.hooks[-1][2]["generation"] == 2
        outcomes = {
            name: n for name, n in scrape(office.world.metrics).items() if name.startswith("webhook_deliveries_total")
        }
        assert outcomes == {"webhook_deliveries_total{outcome=done}": 2}

    play(main)


def test_a_webhook_that_waited_for_its_turn_is_not_told_of_what_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAX_IN_FLIGHT_PER_HOST", 1)

    async def main(office: Office) -> None:
        async def slow(_: dict[str, Any]) -> Answered:
            await asyncio.sleep(5)
            return Answered(200, b'{"done": true}')

        office.answer = slow
        for name in ("first", "second"):
            await office.ask("create", name, webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(1)
        (told,) = office.hooks
        (waits,) = {"first", "second"} - {told[2]["subscription_id"]}
        await office.ask("delete", waits)
        await asyncio.sleep(30)
        assert office.hooks == [told]

    play(main)


def test_what_comes_while_a_webhook_works_is_another_wake() -> None:
    async def main(office: Office) -> None:
        async def slow(_: dict[str, Any]) -> Answered:
            await asyncio.sleep(5)
            return Answered(200, b'{"done": true}')

        office.answer = slow
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(1)
        await office.write("a/1", 2)
        await office.write("a/2", 1)
        await asyncio.sleep(3)
        assert len(office.hooks) == 1
        await asyncio.sleep(2)
        assert [each["path"] for each in office.hooks[1][2]["streams"]] == ["a/1", "a/2"]
        assert office.hooks[1][2]["streams"][0]["acked_offset"] == office.hooks[0][2]["streams"][0]["tail_offset"]

    play(main)


def test_a_worker_that_answers_later() -> None:
    async def main(office: Office) -> None:
        office.answer = taken
        await office.ask("create", body=webhook(lease_ttl_ms=10_000))
        await office.write("a/1", 1)
        for _ in range(5):
            await asyncio.sleep(8)
            assert await office.report(office.hooks[0][2], done=False, acks=[]) == (
                200,
                {"ok": True, "next_wake": False},
            )
        assert len(office.hooks) == 1, "the lease was renewed in time"
        assert await office.report(office.hooks[0][2]) == (200, {"ok": True, "next_wake": False})
        status, told = await office.report(office.hooks[0][2])
        assert (status, told["error"]["code"]) == (409, "FENCED")
        await office.write("a/1", 2)
        await asyncio.sleep(15)
        assert len(office.hooks) == 3, "the lease expired, so the wake was redelivered"
        assert (await office.report(office.hooks[1][2]))[0] == 409
        assert (await office.report(office.hooks[2][2]))[0] == 200

    play(main)


def test_a_webhook_that_fails_is_told_again_less_and_less_often() -> None:
    async def main(office: Office) -> None:
        async def fails(_: dict[str, Any]) -> Answered:
            if len(office.hooks) < 4:
                raise Unreached("connection refused")
            return Answered(503, b"")

        office.answer = fails
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(20)
        assert 5 <= len(office.hooks) <= 6
        generations = [each[2]["generation"] for each in office.hooks]
        assert generations[:5] == [1, 1, 1, 1, 2], "only a delivery that may have arrived is fenced"
        assert len({each[2]["wake_id"] for each in office.hooks}) == len(set(generations))
        assert (await office.ask("read"))[1]["status"] == "failed"
        office.answer = done
        await asyncio.sleep(40)
        assert (await office.ask("read"))[1]["status"] == "active"
        told = len(office.hooks)
        await asyncio.sleep(100)
        assert len(office.hooks) == told

    play(main)


def test_who_is_only_late_is_fenced() -> None:
    async def main(office: Office) -> None:
        async def hangs(_: dict[str, Any]) -> Answered:
            await asyncio.sleep(1e6)
            raise AssertionError

        office.answer = hangs
        await office.ask("create", body=webhook(lease_ttl_ms=2000))
        await office.write("a/1", 1)
        await asyncio.sleep(4)
        first, second = (each[2] for each in office.hooks)
        assert (first["generation"], second["generation"]) == (1, 2)
        assert (await office.report(first))[1]["error"]["code"] == "FENCED"
        assert (await office.report(second))[0] == 200

    play(main)


def test_a_worker_may_be_done_before_his_answer_is_here() -> None:
    """The next wake does not wait for the webhook's response, and the response does not move the cursor back."""

    async def main(office: Office) -> None:
        async def calls_back(told: dict[str, Any]) -> Answered:
            if told["generation"] == 1:
                await office.write("a/1", 2)
                newer = [{"stream": "a/1", "offset": await office.tail("a/1")}]
                assert (await office.report(told, acks=newer))[0] == 200
                await asyncio.sleep(10)
            return Answered(200, b'{"done": true}')

        office.answer = calls_back
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(1)
        await office.write("a/1", 3)
        await asyncio.sleep(1)
        assert [each[2]["generation"] for each in office.hooks] == [1, 2]
        tail = await office.tail("a/1")
        assert (await office.acked())["a/1"] == tail
        await asyncio.sleep(20)
        assert (await office.acked())["a/1"] == tail
        assert len(office.hooks) == 2

    play(main)


def test_workers_claim_what_a_stream_tells_of() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        assert (await office.ask("create", body=pull(pattern="**")))[0] == 201
        await office.write("a/1", 1)
        await asyncio.sleep(0.5)
        (event,) = await office.events()
        assert (event["type"], event["subscription_id"], event["stream"], event["generation"]) == (
            "wake",
            "sub",
            "a/1",
            1,
        )
        claimed = await office.claim()
        assert claimed["generation"] == 1
        assert [each["path"] for each in claimed["streams"]] == ["a/1"], "the wake stream is excluded"
        status, busy = await office.ask("claim", body={"worker": "Grace"})
        assert (status, busy["error"]["code"], busy["error"]["current_holder"]) == (409, "ALREADY_CLAIMED", "Ada")
        assert await office.report(claimed) == (200, {"ok": True, "next_wake": False})
        status, nothing = await office.ask("claim", body={"worker": "Grace"})
        assert (status, nothing["error"]["code"]) == (409, "NO_PENDING_WORK")
        await office.write("a/1", 2)
        again = await office.claim("Grace")
        assert again["generation"] == 2, "a claim sees every append that has completed"
        assert (await office.report(again, operation="release"))[0] == 204
        await asyncio.sleep(0.5)
        assert [each["generation"] for each in await office.events()][-1] == 3
        assert await office.report(await office.claim(), acks=[]) == (200, {"ok": True, "next_wake": True})

    play(main)


def test_what_a_silent_worker_had_is_told_to_others() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        claimed = await office.claim()
        await asyncio.sleep(0.9)
        assert (await office.report(claimed, done=False, acks=[]))[0] == 200
        await asyncio.sleep(0.9)
        before = await office.events()
        assert {each["generation"] for each in before} <= {1}
        await asyncio.sleep(0.5)
        assert (await office.events())[-1]["generation"] == 2
        assert (await office.report(claimed))[1]["error"]["code"] == "FENCED"
        assert (await office.claim("Grace"))["generation"] == 2

    play(main)


def test_an_event_that_nobody_takes_is_told_again() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        await asyncio.sleep(8)
        assert [each["generation"] for each in await office.events()] == [1, 1, 1, 1]

    play(main)


def test_a_wake_stream_that_comes_later() -> None:
    async def main(office: Office) -> None:
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        await asyncio.sleep(2)
        assert (await office.ask("read"))[1]["status"] == "failed"
        await office.write("wake")
        await asyncio.sleep(5)
        assert len(await office.events()) >= 1
        claimed = await office.claim()
        assert (await office.ask("read"))[1]["status"] == "active"
        assert (await office.report(claimed))[0] == 200

    play(main)


def test_another_node_goes_on_where_this_one_stopped() -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", "pulled", pull())
        await office.ask("create", body=webhook())

        async def fails(_: dict[str, Any]) -> Answered:
            return Answered(500, b"")

        office.answer = fails
        await office.write("a/1", 1)
        claimed = await office.claim(name="pulled")
        await asyncio.sleep(12)
        office.end()
        tries, waits_for = len(office.hooks), office.subscribed.by_name["sub"].lease
        other = Office(office.world, seed=2)
        await asyncio.sleep(1)
        assert other.subscribed.by_name["sub"].lease == waits_for, "the retry schedule is preserved"
        assert other.hooks == []
        await asyncio.sleep(10)
        (_, _, told) = other.hooks[0]
        last = office.hooks[-1][2]
        assert told["generation"] == last["generation"] + 2, "one for the last failure and one for the leader change"
        assert (await other.report(last))[1]["error"]["code"] == "FENCED"
        assert tries == 4
        assert (await other.claim("Grace", "pulled"))["generation"] > claimed["generation"]
        other.end()

    play(main)


def test_an_answer_that_was_lost_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        await office.write("a/1", 1)
        await asyncio.sleep(0.5)
        append, lost = office.world.streams.append, list[ClusterError]()

        class AmbiguousAppend:
            def __init__(self, command: Append) -> None:
                self._future = append(command)

            def __await__(self) -> Any:
                yield from self._future.__await__()
                lost.append(OutcomeUnknown("injected failure"))
                raise lost[-1]

        monkeypatch.setattr(
            office.world.streams, "append", lambda command: AmbiguousAppend(command) if not lost else append(command)
        )
        claimed = await office.claim()
        assert len(lost) == 1
        assert (await office.report(claimed))[0] == 200

    play(main)


@pytest.mark.parametrize("response_body", [b'{"x":' + b"[" * 2000 + b"]" * 2000 + b"}", b"[", b"\xff"])
def test_a_webhook_may_answer_anything(response_body: bytes) -> None:
    """Regression: an undecodable response crashed the task that records the outcome, and delivery stopped."""

    async def main(office: Office) -> None:
        async def answers(_: dict[str, Any]) -> Answered:
            return Answered(200, response_body)

        office.answer = answers
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(100)
        assert len(office.hooks) > 1, "the work was not acknowledged, so it is redelivered"

    play(main)


def test_what_nobody_expects_of_a_webhook_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(office: Office) -> None:
        async def breaks(_: dict[str, Any]) -> Answered:
            raise RuntimeError("injected bug")

        office.answer = breaks
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(100)
        assert len(office.hooks) > 3

    play(main)


def test_a_wake_stream_that_takes_no_events_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=pull())
        append, refused = office.world.streams.append, list[str]()

        def picky(command: Append) -> Any:
            if command.path == "wake":
                refused.append(command.path)
                raise BadRequest("message", "is not a change event")
            return append(command)

        monkeypatch.setattr(office.world.streams, "append", picky)
        await office.write("a/1", 1)
        await asyncio.sleep(100)
        assert 3 < len(refused) < 12, "retries back off"
        assert (await office.ask("read"))[1]["status"] == "failed"

    play(main)


def test_a_webhook_is_heard_though_many_others_change_its_subscription() -> None:
    """Regression: a write conflict was mistaken for a deleted subscription, and delivery stopped."""

    async def main(office: Office) -> None:
        async def slow(_: dict[str, Any]) -> Answered:
            await asyncio.sleep(0.5)
            return Answered(200, b'{"done": true}')

        office.answer = slow
        await office.ask("create", body=webhook())
        await office.write("a/1", 1)
        await asyncio.sleep(0.5)
        linked = await asyncio.gather(*(office.ask("link", body={"streams": [f"b/{n}"]}) for n in range(100)))
        assert {status for status, _ in linked} == {204}
        await office.write("a/1", 2)
        await asyncio.sleep(3)
        assert len(office.hooks) == 2

    play(main)


@pytest.mark.parametrize("spec", [pull(lease_ttl_ms=600_000), webhook()])
def test_a_write_that_is_refused_is_tried_again(spec: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(office: Office) -> None:
        await office.write("wake")
        await office.ask("create", body=spec)
        append, refused = office.world.streams.append, list[str]()

        def busy(command: Append) -> Any:
            if command.path != "a/1" and len(refused) < 4:
                refused.append(command.path)
                raise Overloaded("too many writes in flight")
            return append(command)

        monkeypatch.setattr(office.world.streams, "append", busy)
        await office.write("a/1", 1)
        await asyncio.sleep(10)
        assert len(refused) == 4
        assert office.hooks or await office.events()

    play(main)


def test_wakes_are_no_work_for_others() -> None:
    async def main(office: Office) -> None:
        for name in ("one", "two"):
            await office.write(f"wakes/{name}")
            await office.ask("create", name, pull(pattern="**", wake_stream=f"wakes/{name}"))
        await office.write("a/1", 1)
        for name in ("one", "two"):
            claimed = await office.claim(name=name)
            assert [each["path"] for each in claimed["streams"]] == ["a/1"]
        await office.ask("delete", "two")
        await office.write("wakes/two", 1)
        assert "wakes/two" in office.subscribed.by_name["one"].pending, "a former wake stream matches patterns again"

    play(main)
