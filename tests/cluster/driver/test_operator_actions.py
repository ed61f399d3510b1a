"""The actions that stop an abuser, under the conditions that reject ordinary writes (docs/reference/tokens.md)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import NamedTuple

import pytest

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.auth.revocation_list import RevocationList, revocation_key
from durable_streams_cluster.common.errors import ClusterError, Overloaded, Unavailable
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.features.revocation.store import RevocationStore
from durable_streams_cluster.streams.commands import Delete, SetWriteMode, Trim, WriteMode
from durable_streams_cluster.streams.outcomes import Appended, Deleted, Trimmed
from tests.cluster.driver.test_disk_space import set_free_space
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import CONFIG, World, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(max_pending_proposals=256, max_inflight_bytes=MIB, max_append_bytes=16 * KIB)
ROUTES = ["node", "gateway", "other shard"]


class Scene(NamedTuple):
    """The node that stores the revocation list and two streams, and the service that receives all requests."""

    world: World
    streams: StreamService
    busy_path: str
    idle_path: str


Step = Callable[[Scene], Awaitable[None]]


@asynccontextmanager
async def _connect(route: str) -> AsyncIterator[Scene]:
    if route == "other shard":
        async with running_shards(2, config=replace(CONFIG, limits=LIMITS)) as deployment:
            target, entry = deployment.shards
            yield Scene(target.world, entry.router, deployment.path_on(0, "busy"), deployment.path_on(0, "idle"))
        return
    world = await start_node(limits=LIMITS)
    if route == "node":
        yield Scene(world, world.streams, "busy", "idle")
        return
    gateway = GatewayFixture(world)
    yield Scene(world, gateway.streams, "busy", "idle")
    await gateway.aclose()


@asynccontextmanager
async def running_scene(route: str) -> AsyncIterator[Scene]:
    async with _connect(route) as scene:
        for path in (scene.busy_path, scene.idle_path):
            await scene.streams.submit(create(path))
        assert isinstance(await scene.streams.submit(append(scene.idle_path, b"x")), Appended)
        yield scene


async def fill_disk(scene: Scene) -> None:
    await set_free_space(scene.world, KIB)


async def make_read_only(scene: Scene) -> None:
    await scene.world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
    assert scene.world.driver.group.view.group_state().is_read_only


async def revoke_tokens(scene: Scene) -> None:
    await RevocationStore(scene.streams, RevocationList(), scene.world.clock).revoke("eve", 1.0)
    replicated = RevocationList()
    await RevocationStore(scene.streams, replicated, scene.world.clock).revoke("mallory", 1.0)
    assert revocation_key("eve") in replicated.cutoffs


async def delete_stream(scene: Scene) -> None:
    assert isinstance(await scene.streams.submit(Delete(scene.idle_path)), Deleted)


async def trim_stream(scene: Scene) -> None:
    stream = scene.world.driver.group.view.find_live(scene.idle_path)
    assert stream is not None
    _, meta = stream
    assert isinstance(await scene.streams.submit(Trim(scene.idle_path, None, meta.tail, meta.generation)), Trimmed)


async def use_up_limits(scene: Scene, principals: list[str | None], body_bytes: int) -> None:
    """Submit writes until they are rejected, on the route and at the node. The held disk keeps them in flight."""
    scene.world.disk.hold = True
    for streams in (scene.streams, scene.world.streams):
        for principal in principals:
            current_principal.set(principal)
            for size in (body_bytes, 1):
                with suppress(Overloaded):
                    while True:
                        streams.submit(append(scene.busy_path, b"x" * size))
        await settle()


async def act_before_the_overload_ends(scene: Scene, action: Step) -> None:
    acting = asyncio.ensure_future(action(scene))
    await asyncio.sleep(0.1)
    scene.world.disk.release()
    await acting


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("action", [revoke_tokens, make_read_only, delete_stream, trim_stream])
@pytest.mark.parametrize(
    "conditions",
    [(fill_disk,), (make_read_only,), (fill_disk, make_read_only)],
    ids=lambda conditions: "+".join(condition.__name__ for condition in conditions),
)
async def test_action_while_writes_are_refused(route: str, action: Step, conditions: tuple[Step, ...]) -> None:
    async with running_scene(route) as scene:
        for condition in conditions:
            await condition(scene)
        with pytest.raises(ClusterError):
            await scene.streams.submit(append(scene.busy_path))
        if make_read_only in conditions and action in (delete_stream, trim_stream):
            with pytest.raises(Unavailable, match="read-only"):
                await action(scene)
        else:
            await action(scene)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("action", [revoke_tokens, make_read_only])
@pytest.mark.parametrize("is_disk_full", [False, True])
@pytest.mark.parametrize("body_bytes", [1, LIMITS.max_append_bytes], ids=["count", "bytes"])
async def test_abuser_is_stopped_when_all_limits_are_used_up(
    route: str, action: Step, is_disk_full: bool, body_bytes: int
) -> None:
    async with running_scene(route) as scene:
        await use_up_limits(scene, ["backend", None], body_bytes)
        if is_disk_full:
            await fill_disk(scene)
        current_principal.set("backend")
        with pytest.raises(Overloaded):
            await scene.streams.submit(append(scene.busy_path))
        await act_before_the_overload_ends(scene, action)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("action", [delete_stream, trim_stream])
@pytest.mark.parametrize("body_bytes", [1, LIMITS.max_append_bytes], ids=["count", "bytes"])
async def test_operator_removes_data_while_abusers_overload_the_node(route: str, action: Step, body_bytes: int) -> None:
    async with running_scene(route) as scene:
        await use_up_limits(scene, [f"abuser-{number}" for number in range(8)], body_bytes)
        current_principal.set("operator")
        await act_before_the_overload_ends(scene, action)
