"""Forks at an offset, whose fork point is resolved before the command is proposed."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.service import forks as forking
from durable_streams_cluster.streams import forks
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork
from durable_streams_cluster.streams.forks import MAX_SCAN_STEPS
from durable_streams_cluster.streams.json_mode import STEPS_PER_YIELD
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, ForkRejected, NotFound
from tests.support.virtual_time_node import append, content, create, settle, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

JSON = "application/json"
NUMBERS = b"1," * MAX_SCAN_STEPS + b"1,1"


def fork(sub_offset: int, path: str = "f") -> Create:
    return Create(path, None, None, None, False, b"", Fork("s", START, sub_offset))


@pytest.mark.parametrize(
    ("content_type", "body", "sub_offset", "expected"),
    [
        ("text/plain", b"abcdef", 4, b"abcd"),
        ("text/plain", b"abcdef", 7, None),
        (JSON, b'{"a":[1,2]},"b",3', 2, b'{"a":[1,2]},"b"'),
        (JSON, b'{"a":[1,2]},"b",3', 4, None),
    ],
)
@pytest.mark.parametrize("source", ["applied", "in flight", "replaced in flight"])
async def test_forks_source_as_it_is_at_apply(
    content_type: str, body: bytes, sub_offset: int, expected: bytes | None, source: str
) -> None:
    world = await start_node()
    if source == "replaced in flight":
        await world.streams.submit(replace(create("s"), content_type=JSON, body=b"1,2,3,4,5,6,7,8"))
    world.disk.hold = True
    world.streams.submit(Delete("s"))
    created = world.streams.submit(replace(create("s"), content_type=content_type, body=body))
    if source == "applied":
        world.disk.release()
        await created
    forked = world.streams.submit(fork(sub_offset))
    closed = world.streams.submit(Append("f", None, b"", True, None, None))
    await settle()
    world.disk.release()
    if expected is None:
        assert isinstance(await forked, ForkRejected)
        assert await closed == NotFound()
    else:
        assert isinstance(await forked, Created)
        assert isinstance(await closed, Appended), "a later write must not overtake the fork"
        assert await content(world, "f") == expected
    assert (world.driver.admission.inflight_bytes, world.driver.admission.pending_writes) == (0, 0)


async def test_searches_of_one_owner_do_not_delay_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "MAX_PENDING_FORKS", 5)
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON, body=NUMBERS))
    slow = [world.streams.submit(replace(fork(60_000, f"f{number}"), owner="a")) for number in range(5)]
    assert isinstance(await world.streams.submit(replace(fork(2 * STEPS_PER_YIELD), owner="b")), Created)
    assert not await stream_exists(world, "f0")
    assert [type(await future) for future in slow] == 5 * [Created]


@pytest.mark.parametrize("owners", ["aaaa", "abcd"], ids=["same owner", "all slots taken"])
async def test_cheap_fork_does_not_wait_for_long_searches(owners: str) -> None:
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON, body=NUMBERS))
    slow = [
        world.streams.submit(replace(fork(60_000, f"f{number}"), owner=owner)) for number, owner in enumerate(owners)
    ]
    assert isinstance(await world.streams.submit(replace(fork(1), owner="a")), Created)
    assert not await stream_exists(world, "f0")
    assert [type(await future) for future in slow] == len(owners) * [Created]


async def test_resolution_delays_only_writes_to_the_new_fork() -> None:
    """Regression: a thousand such forks in one log entry stalled all replicas for minutes."""
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON, body=NUMBERS))
    await world.streams.submit(create("other"))
    created = world.streams.submit(fork(MAX_SCAN_STEPS))
    queued = [
        world.streams.submit(Append("f", JSON, b"2", False, None, None)),
        world.streams.submit(Delete("f")),
        world.streams.submit(fork(1)),
    ]
    assert isinstance(await world.streams.submit(append("other")), Appended)
    assert world.streams._fork_resolver.queues
    assert [type(result) for result in (await created, *[await result for result in queued])] == [
        Created,
        Appended,
        Deleted,
        Created,
    ]
    assert await content(world, "f") == b"1"
    assert not world.streams._fork_resolver.queues


async def test_repeated_create_needs_no_search_unless_fork_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON, body=b"1,2,3"))
    await world.streams.submit(fork(2))
    deleted = world.streams.submit(Delete("f"))
    repeated = world.streams.submit(fork(2))
    assert isinstance(await deleted, Deleted)
    created = await repeated
    assert isinstance(created, Created)
    assert not created.existed
    monkeypatch.setattr(forks, "resolve_fork_point", None)
    assert await world.streams.submit(fork(2)) == replace(created, existed=True)


async def test_queued_writes_count_toward_admission_limit() -> None:
    world = await start_node(limits=Limits(max_append_bytes=50_000, max_inflight_bytes=100_000))
    await world.streams.submit(replace(create("s"), content_type=JSON, body=NUMBERS))
    created = world.streams.submit(fork(1))
    fork_append = Append("f", JSON, b'"%b"' % (30_000 * b"x"), False, None, None)
    queued = [world.streams.submit(fork_append) for _ in range(3)]
    with pytest.raises(Overloaded, match="too many bytes"):
        world.streams.submit(fork_append)
    assert isinstance(await created, Created)
    assert [type(await result) for result in queued] == 3 * [Appended]
    assert (world.driver.admission.inflight_bytes, world.driver.admission.pending_writes) == (0, 0)


async def test_limits_pending_forks_and_queued_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "MAX_PENDING_FORKS", 3)
    monkeypatch.setattr(forking, "MAX_QUEUED_WRITES", 2)
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON, body=NUMBERS))
    created = [world.streams.submit(fork(1, f"f{number}")) for number in range(3)]
    with pytest.raises(Overloaded, match="limit: pending_forks"):
        world.streams.submit(fork(1))
    fork_append = Append("f0", JSON, b"2", False, None, None)
    created += [world.streams.submit(fork_append)]
    with pytest.raises(Overloaded, match="nothing was stored"):
        world.streams.submit(fork_append)
    assert len([await result for result in created]) == 4
