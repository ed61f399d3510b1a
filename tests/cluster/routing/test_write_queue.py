"""A shard client resolves the writes whose replies it has lost: each takes effect once, in order, with its result."""

import asyncio
import contextlib
import heapq
from collections.abc import Callable
from functools import partial
from typing import Any, get_args
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, Unavailable
from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.replica import sessions
from durable_streams_cluster.routing.endpoint import WINDOW_BYTES
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.messages import encode
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.service import forks
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Delete,
    Fork,
    LeaseHolder,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.outcomes import Appended, Created
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.routing.link_fixture import MEMBERS, LinkFixture, running_link
from tests.support.link import MemoryChannel, memory_pipe
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import append, content, create

pytestmark = pytest.mark.loop("virtual")

LOST_S = 1000.0
"""The latency of a direction in which no frame arrives during the test."""
TIMEOUT_S = Limits().proposal_timeout_s

COMMANDS: list[WriteCommand] = [
    create("t"),
    append("s", b"data"),
    append("missing", b"data"),
    RenewLease("s", LeaseHolder("p", 0), 60_000, max_stream_id=9),
    ReplaceMetadata("s", "{}", max_stream_id=9),
    SetLifetime("s", 3600, None),
    Trim("s", None, 0, max_stream_id=9),
    Delete("s", max_stream_id=9),
]


def submit_appends(client: ShardClient, *bodies: bytes) -> list[WriteFuture]:
    return [client.submit(append("s", body)) for body in bodies]


async def positions(writes: list[WriteFuture]) -> list[int]:
    outcomes: Any = await asyncio.gather(*writes)
    return [outcome.next_offset.position for outcome in outcomes]


def intercept_first(link: LinkFixture, handle: Callable[[WriteCommand], WriteFuture]) -> None:
    """Pass the next write that a member receives to ``handle`` instead of the node."""
    submit = link.world.streams.submit

    def submit_first(command: WriteCommand) -> WriteFuture:
        link.world.streams.submit = submit
        return handle(command)

    link.world.streams.submit = submit_first


def failed(error: Exception) -> WriteFuture:
    future = WriteFuture()
    future.set_result(error)
    return future


def test_commands_cover_every_write() -> None:
    assert {type(command) for command in COMMANDS} == set(get_args(WriteCommand))


@pytest.mark.parametrize("lost", ["request", "reply"])
@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: f"{type(command).__name__} {command.path}")
async def test_write_is_applied_once_and_gets_its_outcome(command: WriteCommand, lost: str) -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        (channel if lost == "request" else channel.other).delay_s = LOST_S
        submit = link.world.streams.submit
        submitted: list[WriteFuture] = []

        def record(received: WriteCommand) -> WriteFuture:
            submitted.append(submit(received))
            return submitted[-1]

        with patch.object(link.world.streams, "submit", record):
            write = link.client.submit(command)
            await asyncio.sleep(0.5)
            channel.sever()
            outcome = await write
        assert [await future for future in submitted] == [outcome]


async def test_pipeline_keeps_its_order_if_only_a_part_was_applied() -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        channel.other.delay_s = LOST_S
        writes = submit_appends(link.client, b"1", b"2")
        await asyncio.sleep(0.1)
        channel.delay_s = LOST_S
        writes += submit_appends(link.client, b"3", b"4")
        await asyncio.sleep(0.5)
        channel.sever()
        await asyncio.sleep(0)
        writes += submit_appends(link.client, b"5")
        assert await positions(writes) == [1, 2, 3, 4, 5]
        assert await content(link.world, "s") == b"12345"


async def test_copy_that_arrives_after_the_resent_write_is_rejected() -> None:
    async with running_link() as link:
        link.channels["a"].delay_s = 2
        writes = submit_appends(link.client, b"1")
        link.elect("b")
        await asyncio.sleep(0.5)
        writes += submit_appends(link.client, b"2")
        assert await positions(writes) == [1, 2]
        admitted_writes = link.world.driver.admission.admitted_writes
        await asyncio.sleep(5)
        assert link.world.driver.admission.admitted_writes == admitted_writes + 1
        assert await content(link.world, "s") == b"12"
        assert link.connected == ["b"]


async def test_rejected_write_is_not_resent_after_a_later_one_was_applied() -> None:
    async with running_link() as link:
        link.channels["a"].other.delay_s = LOST_S
        intercept_first(link, lambda _: failed(Overloaded(Limit.WRITES, "busy")))
        rejected, applied = submit_appends(link.client, b"1", b"2")
        await asyncio.sleep(0.5)
        link.channels["a"].sever()
        with pytest.raises(Unavailable, match="nothing was stored"):
            await rejected
        assert isinstance(await applied, Appended)
        assert await content(link.world, "s") == b"2"


async def test_abandoned_write_is_not_resent_after_a_later_one_was_answered() -> None:
    async with running_link() as link:
        intercept_first(link, lambda _: failed(OutcomeUnknown("timed out")))
        abandoned, applied = submit_appends(link.client, b"1", b"2")
        with pytest.raises(Unavailable, match="nothing was stored"):
            await abandoned
        assert isinstance(await applied, Appended)
        assert await content(link.world, "s") == b"2"


@pytest.mark.parametrize("is_applied", [False, True])
async def test_resolves_write_whose_outcome_the_member_does_not_know(is_applied: bool) -> None:
    async with running_link() as link:

        def lose_outcome(command: WriteCommand) -> WriteFuture:
            if is_applied:
                link.world.streams.submit(command)
            return failed(OutcomeUnknown("caught up from a snapshot"))

        intercept_first(link, lose_outcome)
        assert await positions(submit_appends(link.client, b"1")) == [1]
        assert await content(link.world, "s") == b"1"


async def test_second_unknown_outcome_is_reported() -> None:
    async with running_link() as link:
        with (
            patch.object(link.world.streams, "submit", side_effect=OutcomeUnknown("internal error")) as submit,
            pytest.raises(OutcomeUnknown, match="internal error"),
        ):
            await link.client.submit(append("s"))
        assert submit.call_count == 2


async def test_write_that_has_timed_out_cannot_take_effect_after_later_ones() -> None:
    async with running_link() as link:
        late: list[WriteCommand] = []
        intercept_first(link, lambda command: late.append(command) or WriteFuture())
        with pytest.raises(OutcomeUnknown):
            await link.client.submit(append("s", b"1"))
        await link.client.submit(append("s", b"2"))
        await link.world.streams.submit(*late)
        assert await content(link.world, "s") == b"2"


@pytest.mark.parametrize("outage_s", [TIMEOUT_S - 1, 2 * TIMEOUT_S])
async def test_outcome_is_unknown_only_if_no_member_is_reachable_until_the_timeout(outage_s: float) -> None:
    async with running_link() as link:
        link.channels["a"].other.delay_s = LOST_S
        write = link.client.submit(append("s", b"1"))
        await asyncio.sleep(0.1)
        link.unreachable.update(MEMBERS)
        link.channels["a"].sever()
        await asyncio.sleep(outage_s)
        link.unreachable.clear()
        (result,) = await asyncio.gather(write, return_exceptions=True)
        assert type(result) is (Appended if outage_s < TIMEOUT_S else OutcomeUnknown)
        await link.client.submit(append("s", b"2"))
        assert await content(link.world, "s") == b"12"


async def test_resolution_survives_the_loss_of_its_own_reply() -> None:
    async with running_link() as link:
        close_session = link.world.streams.close_session

        async def close_and_sever(command: Any) -> Any:
            link.world.streams.close_session = close_session
            session = await close_session(command)
            for channel in link.channels.values():
                channel.sever()
            return session

        link.world.streams.close_session = close_and_sever
        link.channels["a"].other.delay_s = LOST_S
        writes = submit_appends(link.client, b"1", b"2")
        await asyncio.sleep(0.1)
        link.channels["a"].sever()
        assert await positions(writes) == [1, 2]
        assert link.world.streams.close_session == close_session


async def test_shard_keeps_only_the_latest_outcomes_while_one_write_is_stuck() -> None:
    async with running_link() as link:
        stuck = WriteFuture()
        submit = link.world.streams.submit
        intercept_first(link, lambda command: submit(command) and stuck)
        first = link.client.submit(create("t"))
        for _ in range(100):
            await link.client.submit(append("s"))
        stored = link.world.driver.replica.store.sessions().values()
        assert sum(len(session.outcomes) for session in stored) == 2
        link.channels["a"].sever()
        outcome = await first
        assert isinstance(outcome, Created)
        assert not outcome.existed


async def test_outcome_that_cannot_be_decoded_fails_only_its_write() -> None:
    async with running_link() as link:
        link.channels["a"].other.delay_s = LOST_S
        with patch.object(sessions, "encode_outcome", return_value=encode(("NewerOutcome", {}))):
            creation = link.client.submit(create("t"))
            writes = submit_appends(link.client, b"1")
            await asyncio.sleep(0.1)
        link.channels["a"].sever()
        with pytest.raises(OutcomeUnknown, match="NewerOutcome"):
            await creation
        assert await positions(writes + submit_appends(link.client, b"2")) == [1, 2]


# --- Evicted sessions.


async def evict_session(link: LinkFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(sessions, "MAX_OUTCOMES", 0)
        await link.world.streams.submit(create("other"))


async def test_idle_client_whose_session_was_evicted_begins_another(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        await evict_session(link, monkeypatch)
        assert await positions(submit_appends(link.client, b"1", b"2")) == [1, 2]


async def test_write_whose_outcome_was_evicted_is_not_resent(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_link() as link:
        link.channels["a"].other.delay_s = LOST_S
        write = link.client.submit(append("s", b"1"))
        await asyncio.sleep(0.1)
        await evict_session(link, monkeypatch)
        link.channels["a"].sever()
        with pytest.raises(OutcomeUnknown, match="no longer has the session"):
            await write
        await link.client.submit(append("s", b"2"))
        assert await content(link.world, "s") == b"12"


# --- Several shards.


@pytest.mark.parametrize("broken", ["gateway", "node"])
@pytest.mark.parametrize("lost", ["request", "reply"])
async def test_gateway_resolves_writes_that_pass_a_node_of_another_shard(broken: str, lost: str) -> None:
    async with running_link() as link:
        server = LinkServer(lambda _: replace(link.client.status, is_leader=True), Limits(), link.budget, Metrics())
        channels: list[MemoryChannel] = []

        async def dial(_: str) -> MemoryChannel:
            gateway_end, node_end = memory_pipe()
            server.accept(node_end, link.client)
            channels.append(gateway_end)
            return gateway_end

        gateway = ShardClient(1, lambda: ["node"], dial, Limits(), Metrics())
        await gateway.submit(append("s", b"1"))
        channel = channels[0] if broken == "gateway" else link.channels["a"]
        (channel if lost == "request" else channel.other).delay_s = LOST_S
        writes = submit_appends(gateway, b"2", b"3")
        await asyncio.sleep(0.5)
        channel.sever()
        assert await positions(writes) == [2, 3]
        assert await content(link.world, "s") == b"123"
        await gateway.aclose()
        await server.aclose()


@pytest.mark.parametrize("is_resend_rejected", [False, True])
async def test_fork_across_shards_is_created_once_if_its_reply_is_lost(
    is_resend_rejected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_shards(3) as deployment:
        router = deployment.shards[0].router
        source = deployment.path_on(1, "source")
        fork = deployment.path_on(2, "fork")
        await router.submit(Create(source, "text/plain", None, None, False, b"inherited", None))
        channel = deployment.shards[0].sharded.clients[2]._link._channel
        channel.other.delay_s = LOST_S
        creation = router.submit(Create(fork, "text/plain", None, None, False, b"", Fork(source, None, 0)))
        addition = router.submit(Append(fork, "text/plain", b"!", False, None, None))
        await asyncio.sleep(1)
        assert isinstance(await deployment.shards[2].local.head(fork), StreamInfo)
        if is_resend_rejected:
            monkeypatch.setattr(forks, "MAX_PENDING_FORKS", 0)
        channel.sever()
        assert await positions([addition]) == [10]
        if is_resend_rejected:
            with pytest.raises(OutcomeUnknown):
                await creation
        else:
            assert await positions([creation]) == [9]
            assert not (await creation).existed


async def test_sheds_writes_that_queue_for_a_saturated_link() -> None:
    body = b"x" * 30_000
    round_trip_s = 0.2
    capacity_per_s = 2 * WINDOW_BYTES / len(body) / round_trip_s
    duration_s = 40
    loop = asyncio.get_running_loop()
    acknowledged_in_time = 0

    def on_result(deadline_s: float, result: WriteResult) -> None:
        nonlocal acknowledged_in_time
        acknowledged_in_time += isinstance(result, Appended) and loop.time() < deadline_s

    async with running_link() as link:
        link.channels["a"].delay_s = round_trip_s
        for _ in range(20):  # A light load precedes the overload.
            link.client.submit(append("s", body))
            await asyncio.sleep(0.1)
        end_s = loop.time() + duration_s
        while loop.time() < end_s:
            for _ in range(round(3 * capacity_per_s / 10)):
                with contextlib.suppress(Overloaded):
                    link.client.submit(append("s", body)).add_done_callback(partial(on_result, loop.time() + 10))
            await asyncio.sleep(0.1)
        await asyncio.sleep(10)
        assert acknowledged_in_time > 0.7 * duration_s * capacity_per_s


async def test_failed_bindings_in_the_backlog_take_linear_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each failure rebuilt the backlog, which took quadratic time."""

    async def fail_to_read(*_: object) -> int:
        raise Unavailable("no leader")

    async with running_link() as link:
        monkeypatch.setattr(link.client, "_query", fail_to_read)
        uploads = submit_appends(link.client, *[bytes(MIB)] * 4)
        deletes = [link.client.submit(Delete("s")) for _ in range(100)]
        with patch.object(heapq, "heappush", wraps=heapq.heappush) as heappush:
            errors = await asyncio.gather(*deletes, return_exceptions=True)
        assert heappush.call_count < len(deletes)
        assert {type(error) for error in errors} == {Unavailable}
        await asyncio.gather(*uploads, link.client.submit(append("s", b"1")))
        assert isinstance(await link.world.streams.head("s"), StreamInfo), "a delete was sent without its binding"
