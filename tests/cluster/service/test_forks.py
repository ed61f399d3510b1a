"""Forks inside an append, whose fork point is resolved once before the command is proposed."""

from math import inf

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.service import forks as forking
from durable_streams_cluster.streams import forks
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork, ResolvedFork
from durable_streams_cluster.streams.forks import MAX_SCAN_STEPS, PAST_END, SCAN_LIMIT_EXCEEDED
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, ForkRejected, Outcome
from tests.support.virtual_time_node import World, append, content, create, simulate, start_node

JSON = "application/json"
NUMBERS = b"1," * MAX_SCAN_STEPS + b"1,1"


def fork(sub_offset: int, path: str = "f") -> Create:
    return Create(path, None, None, None, False, b"", Fork("s", START, sub_offset))


async def resolve(world: World, command: Create) -> Create:
    resolved = await world.streams._fork_resolver._resolve(command, inf)
    assert isinstance(resolved, Create)
    return resolved


async def create_both_ways(world: World, command: Create) -> Outcome:
    """Create the fork without and then with a resolved fork point, and assert that the outcomes are equal."""
    outcome = await world.streams.create(command)
    if isinstance(outcome, Created):
        await world.streams.delete(Delete(command.path))
    resolved = await resolve(world, command)
    assert resolved.resolved_fork is not None
    assert await world.streams.create(resolved) == outcome
    return outcome


@pytest.mark.parametrize(
    ("content_type", "body", "sub_offset", "cut"),
    [
        ("text/plain", b"abcdef", 4, 4),
        ("text/plain", b"abcdef", 7, PAST_END),
        (JSON, b'{"a":[1,2]},"b",3', 2, 15),
        (JSON, b'{"a":[1,2]},"b",3', 4, PAST_END),
        (JSON, NUMBERS, MAX_SCAN_STEPS + 1, SCAN_LIMIT_EXCEEDED),
    ],
)
def test_resolver_and_state_machine_agree_on_fork_point(
    content_type: str, body: bytes, sub_offset: int, cut: int
) -> None:
    async def main() -> None:
        world = await start_node()
        await world.streams.create(replace(create("s"), content_type=content_type, body=body))
        command = fork(sub_offset)
        assert (await resolve(world, command)).resolved_fork == ResolvedFork(1, 0, cut)
        created = await create_both_ways(world, command)
        assert isinstance(created, Created if cut > 0 else ForkRejected)
        if cut > 0:
            assert await content(world, "f") == body[:cut]

    simulate(main)


def test_ignores_fork_point_resolved_for_replaced_source() -> None:
    async def main() -> None:
        world = await start_node()
        await world.streams.create(replace(create("s"), body=b"abcdef"))
        resolved = await resolve(world, fork(5))
        await world.streams.delete(Delete("s"))
        await world.streams.create(replace(create("s"), body=b"xyz"))
        assert isinstance(await world.streams.create(resolved), ForkRejected)

    simulate(main)


def test_resolution_delays_only_writes_to_the_new_fork() -> None:
    """Regression: a thousand such forks in one log entry stalled all replicas for minutes."""

    async def main() -> None:
        world = await start_node()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        await world.streams.create(create("other"))
        created = world.streams.create(fork(MAX_SCAN_STEPS))
        queued = [
            world.streams.append(Append("f", JSON, b"2", False, None, None)),
            world.streams.delete(Delete("f")),
            world.streams.create(fork(1)),
        ]
        assert isinstance(await world.streams.append(append("other")), Appended)
        assert world.streams._fork_resolver.queues
        assert [type(result) for result in (await created, *[await result for result in queued])] == [
            Created,
            Appended,
            Deleted,
            Created,
        ]
        assert await content(world, "f") == b"1"
        assert not world.streams._fork_resolver.queues

    simulate(main)


def test_repeated_create_reuses_existing_fork_point(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        world = await start_node()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        await world.streams.create(fork(MAX_SCAN_STEPS))
        monkeypatch.setattr(forks, "resolve_sub_offset", None)  # The state machine must not search for the fork point.
        deleted, repeated = world.streams.delete(Delete("f")), world.streams.create(fork(MAX_SCAN_STEPS))
        assert not world.streams._fork_resolver.queues
        assert isinstance(await deleted, Deleted)
        created = await repeated  # The fork is deleted by the time this command is applied.
        assert isinstance(created, Created)
        assert not created.existed
        assert await world.streams.create(fork(MAX_SCAN_STEPS)) == replace(created, existed=True)

    simulate(main)


def test_queued_writes_count_toward_admission_limit() -> None:
    async def main() -> None:
        world = await start_node(limits=Limits(max_append_bytes=50_000, max_inflight_bytes=100_000))
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        created = world.streams.create(fork(1))
        fork_append = Append("f", JSON, b'"%b"' % (30_000 * b"x"), False, None, None)
        queued = [world.streams.append(fork_append) for _ in range(3)]
        with pytest.raises(Overloaded, match="too many bytes"):
            world.streams.append(fork_append)
        assert isinstance(await created, Created)
        assert [type(await result) for result in queued] == 3 * [Appended]
        assert (world.driver.admission.inflight_bytes, world.driver.admission.pending_writes) == (0, 0)

    simulate(main)


def test_limits_pending_forks_and_queued_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "MAX_PENDING_FORKS", 3)
    monkeypatch.setattr(forking, "MAX_QUEUED_WRITES", 2)

    async def main() -> None:
        world = await start_node()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        created = [world.streams.create(fork(1, f"f{number}")) for number in range(3)]
        with pytest.raises(Overloaded, match="nothing was created"):
            world.streams.create(fork(1))
        fork_append = Append("f0", JSON, b"2", False, None, None)
        created += [world.streams.append(fork_append)]
        with pytest.raises(Overloaded, match="nothing was stored"):
            world.streams.append(fork_append)
        assert len([await result for result in created]) == 4

    simulate(main)
