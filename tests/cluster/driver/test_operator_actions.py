"""Each action that stops an abuser works under each combination of the conditions that reject ordinary writes."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import combinations

import pytest

from durable_streams_cluster.auth.revocation_list import RevocationList, revocation_key
from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.features.revocation.store import RevocationStore
from durable_streams_cluster.streams.commands import SetWriteMode, WriteMode
from tests.cluster.driver.test_disk_space import set_free_space
from tests.support.virtual_time_node import World, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(max_pending_proposals=16, max_inflight_bytes=64 * KIB, max_append_bytes=16 * KIB)
Step = Callable[[World], Awaitable[None]]


async def fill_disk(world: World) -> None:
    await set_free_space(world, KIB)


async def make_read_only(world: World) -> None:
    await world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
    assert world.driver.group.view.group_state().is_read_only


async def revoke_tokens(world: World) -> None:
    await RevocationStore(world.streams, RevocationList(), world.clock).revoke("eve", 1.0)
    replicated = RevocationList()
    await RevocationStore(world.streams, replicated, world.clock).revoke("mallory", 1.0)
    assert revocation_key("eve") in replicated.cutoffs


def use_up_limits(world: World, body: bytes) -> None:
    """Submit writes until they are rejected. They stay in flight, because the disk is held."""
    world.disk.hold = True
    for principal in ("backend", None):
        current_principal.set(principal)
        for filler in (body, b"x"):
            with suppress(Overloaded):
                while True:
                    world.streams.submit(append("s", filler))


@pytest.mark.parametrize("action", [revoke_tokens, make_read_only])
@pytest.mark.parametrize(
    "conditions",
    [conditions for count in (1, 2) for conditions in combinations([fill_disk, make_read_only], count)],
    ids=lambda conditions: "+".join(condition.__name__ for condition in conditions),
)
async def test_action_succeeds_while_writes_are_refused(action: Step, conditions: tuple[Step, ...]) -> None:
    world = await start_node(limits=LIMITS)
    await world.streams.submit(create("s"))
    for condition in conditions:
        await condition(world)
    with pytest.raises(ClusterError):
        await world.streams.submit(append("s"))
    await action(world)


@pytest.mark.parametrize("action", [revoke_tokens, make_read_only])
@pytest.mark.parametrize("is_disk_full", [False, True])
@pytest.mark.parametrize("body_bytes", [1, LIMITS.max_inflight_bytes // 8], ids=["count", "bytes"])
async def test_action_succeeds_under_overload(action: Step, is_disk_full: bool, body_bytes: int) -> None:
    world = await start_node(limits=LIMITS)
    await world.streams.submit(create("s"))
    use_up_limits(world, b"x" * body_bytes)
    if is_disk_full:
        await fill_disk(world)
    current_principal.set("backend")
    with pytest.raises(Overloaded):
        await world.streams.submit(append("s"))
    acting = asyncio.ensure_future(action(world))
    await settle()
    world.disk.release()
    await acting
