"""Forks inside an append, whose fork point is resolved once before the command is proposed."""

from math import inf

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.service import forks as forking
from durable_streams_cluster.streams import forks
from durable_streams_cluster.streams.commands import Append, Branch, Create, Delete, Fork
from durable_streams_cluster.streams.forks import MOST_STEPS, PAST, TOO_FAR
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, ForkRefused, Outcome
from tests.support.virtual_time_node import World, append, content, create, simulate, started

JSON = "application/json"
NUMBERS = b"1," * MOST_STEPS + b"1,1"


def fork(sub_offset: int, path: str = "f") -> Create:
    return Create(path, None, None, None, False, b"", Fork("s", START, sub_offset))


async def placed_of(world: World, command: Create) -> Create:
    placed = await world.streams._forking._placed(command, inf)
    assert isinstance(placed, Create)
    return placed


async def forked(world: World, command: Create) -> Outcome:
    """Create the fork without and then with a resolved fork point, and assert that the outcomes are equal."""
    found = await world.streams.create(command)
    if isinstance(found, Created):
        await world.streams.delete(Delete(command.path))
    placed = await placed_of(world, command)
    assert placed.branch is not None
    assert await world.streams.create(placed) == found
    return found


@pytest.mark.parametrize(
    ("content_type", "body", "sub_offset", "cut"),
    [
        ("text/plain", b"abcdef", 4, 4),
        ("text/plain", b"abcdef", 7, PAST),
        (JSON, b'{"a":[1,2]},"b",3', 2, 15),
        (JSON, b'{"a":[1,2]},"b",3', 4, PAST),
        (JSON, NUMBERS, MOST_STEPS + 1, TOO_FAR),
    ],
)
def test_what_was_found_before_is_what_whoever_applies_it_finds(
    content_type: str, body: bytes, sub_offset: int, cut: int
) -> None:
    async def main() -> None:
        world = await started()
        await world.streams.create(replace(create("s"), content_type=content_type, body=body))
        command = fork(sub_offset)
        assert (await placed_of(world, command)).branch == Branch(1, 0, cut)
        made = await forked(world, command)
        assert isinstance(made, Created if cut > 0 else ForkRefused)
        if cut > 0:
            assert await content(world, "f") == body[:cut]

    simulate(main)


def test_what_was_found_in_another_stream_does_not_count() -> None:
    async def main() -> None:
        world = await started()
        await world.streams.create(replace(create("s"), body=b"abcdef"))
        placed = await placed_of(world, fork(5))
        await world.streams.delete(Delete("s"))
        await world.streams.create(replace(create("s"), body=b"xyz"))
        assert isinstance(await world.streams.create(placed), ForkRefused)

    simulate(main)


def test_others_have_their_turn_and_what_is_asked_of_the_new_stream_waits() -> None:
    """Regression: a thousand such forks in one log entry stalled all replicas for minutes."""

    async def main() -> None:
        world = await started()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        await world.streams.create(create("other"))
        made = world.streams.create(fork(MOST_STEPS))
        behind = [
            world.streams.append(Append("f", JSON, b"2", False, None, None)),
            world.streams.delete(Delete("f")),
            world.streams.create(fork(1)),
        ]
        assert isinstance(await world.streams.append(append("other")), Appended)
        assert world.streams._forking.waiting
        assert [type(each) for each in (await made, *[await each for each in behind])] == [
            Created,
            Appended,
            Deleted,
            Created,
        ]
        assert await content(world, "f") == b"1"
        assert not world.streams._forking.waiting

    simulate(main)


def test_to_ask_for_one_that_is_there_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        world = await started()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        await world.streams.create(fork(MOST_STEPS))
        monkeypatch.setattr(forks, "looking_within", None)  # The state machine must not search for the fork point.
        deleted, again = world.streams.delete(Delete("f")), world.streams.create(fork(MOST_STEPS))
        assert not world.streams._forking.waiting
        assert isinstance(await deleted, Deleted)
        made = await again  # The fork is deleted by the time this command is applied.
        assert isinstance(made, Created)
        assert not made.existed
        assert await world.streams.create(fork(MOST_STEPS)) == replace(made, existed=True)

    simulate(main)


def test_what_waits_behind_one_counts_as_all_that_waits() -> None:
    async def main() -> None:
        world = await started(limits=Limits(max_append_bytes=50_000, max_inflight_bytes=100_000))
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        made = world.streams.create(fork(1))
        more = Append("f", JSON, b'"%b"' % (30_000 * b"x"), False, None, None)
        behind = [world.streams.append(more) for _ in range(3)]
        with pytest.raises(Overloaded, match="too many bytes"):
            world.streams.append(more)
        assert isinstance(await made, Created)
        assert [type(await each) for each in behind] == 3 * [Appended]
        assert (world.driver.admission.inflight_bytes, world.driver.admission.waiting) == (0, 0)

    simulate(main)


def test_those_that_wait_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "MOST_WAITING", 3)
    monkeypatch.setattr(forking, "MOST_BEHIND", 2)

    async def main() -> None:
        world = await started()
        await world.streams.create(replace(create("s"), content_type=JSON, body=NUMBERS))
        made = [world.streams.create(fork(1, f"f{number}")) for number in range(3)]
        with pytest.raises(Overloaded, match="nothing was created"):
            world.streams.create(fork(1))
        more = Append("f0", JSON, b"2", False, None, None)
        made += [world.streams.append(more)]
        with pytest.raises(Overloaded, match="nothing was stored"):
            world.streams.append(more)
        assert len([await each for each in made]) == 4

    simulate(main)
