"""Descending listings and ``Client.follow_newest``, over gRPC and HTTP, and against a model on two shards."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, closing
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from durable_streams_client import Client, ListedStream, PermissionDeniedError, sync, tokens
from durable_streams_client.streams import listing
from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.api import prefix_watch
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.service import listing_changes
from durable_streams_cluster.streams.commands import Delete, ReplaceMetadata
from tests.client.streams.test_prefix import both_transports, connect, running_client
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.http_api.test_auth import start_authenticated_app, token
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import WALL_START_MS, append, create, start_node

real_time = pytest.mark.loop("asyncio", timeout_s=60, tasks_end_within_s=20)
virtual_time = pytest.mark.loop("virtual")


@real_time
@both_transports
async def test_lists_in_descending_order_across_pages(transport: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "LIST_PAGE_SIZE", 2)
    async with running_client(transport) as client:
        for path in ("a", *(f"runs/{number}" for number in range(5)), "z"):
            await client.stream(path).create()
        assert [stream.path[-1] async for stream in client.list("runs/", descending=True)] == list("43210")
        streams = client.list("runs/", descending=True, after="runs/4", limit=3)
        assert [stream.path[-1] async for stream in streams] == list("321")


@real_time
@both_transports
async def test_page_follows_changes_with_scoped_token(
    transport: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "REFRESH_INTERVAL_S", 0)
    monkeypatch.setattr(prefix_watch, "MAX_PREFIX_STREAMS", 1)
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n')
    async with (
        EmbeddedNode(None, grpc="127.0.0.1:0", auth_file=str(auth_file)) as node,
        node.client(token=tokens.mint(SIGNING_KEY, all="*")) as writer,
        connect(node, transport, tokens.mint(SIGNING_KEY, list="runs/")) as client,
        aclosing(client.follow_newest("runs/", limit=2)) as pages,
    ):
        assert await anext(pages) == []
        for number in range(3):
            await writer.stream(f"runs/{number}").create()
        assert [stream.path for stream in await anext(pages)] == ["runs/2", "runs/1"]
        await writer.stream("runs/1").close()
        assert [stream.closed for stream in await anext(pages)] == [False, True]
        await writer.stream("runs/1").replace_metadata({"title": "Done"})
        assert [stream.metadata for stream in await anext(pages)] == [{}, {"title": "Done"}]
        await writer.stream("runs/2").delete()
        assert [stream.path for stream in await anext(pages)] == ["runs/1", "runs/0"]
        with pytest.raises(PermissionDeniedError, match="list:other/"):
            await anext(client.follow_newest("other/"))


@real_time
async def test_blocking_client_follows_page() -> None:
    def follow(target: str) -> list[str]:
        with sync.Client(target) as client, closing(client.follow_newest("")) as pages:
            assert next(pages) == []
            client.stream("run").create()
            return [stream.path for stream in next(pages)]

    async with EmbeddedNode(None, grpc="127.0.0.1:0") as node:
        assert node.target is not None
        assert await asyncio.to_thread(follow, node.target) == ["run"]


@virtual_time
async def test_change_below_the_page_causes_no_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    for path in "abc":
        await world.streams.submit(create(path))
    async with Client(world.app) as client, aclosing(client.follow_newest("", limit=2)) as pages:
        await anext(pages)
        list_streams = Mock(wraps=world.streams.list_streams)
        monkeypatch.setattr(world.streams, "list_streams", list_streams)
        next_page = asyncio.ensure_future(anext(pages))
        await world.streams.submit(Delete("a"))
        await asyncio.sleep(5)
        assert list_streams.call_count == 0
        await world.streams.submit(Delete("b"))
        assert [stream.path for stream in await next_page] == ["c"]


@virtual_time
async def test_page_continues_with_new_token() -> None:
    server = await start_authenticated_app()
    current_token = token("list:chats/", exp=WALL_START_MS // 1000 + 5 - LEEWAY_S)
    async with (
        Client(server.app, token=lambda: current_token) as client,
        aclosing(client.follow_newest("chats/")) as pages,
    ):
        assert len(await anext(pages)) == 1
        current_token = token("list:chats/")
        await asyncio.sleep(10)
        await server.world.streams.submit(Delete("chats/1"))
        assert await anext(pages) == []


class Run(NamedTuple):
    revision: int
    closed: bool


class Model:
    """The states that each path has had, and the page that a viewer shows. None means that there is no stream."""

    LIMIT = 4
    PATHS = tuple(f"runs/{number:02}" for number in range(12))

    def __init__(self, deployment: Deployment, random: Random) -> None:
        self._deployment = deployment
        self._random = random
        self._states: defaultdict[str, list[Run | None]] = defaultdict(lambda: [None])
        """For each path, the last state that the viewer has shown, and all later ones."""
        self.shown: list[tuple[str, Run]] = []

    @property
    def expected(self) -> list[tuple[str, Run]]:
        return [(path, run) for path in reversed(self.PATHS) if (run := self._states[path][-1])][: self.LIMIT]

    async def change(self, revision: int) -> None:
        path = self._random.choice(self.PATHS)
        streams = self._deployment.shards[self._deployment.slots.shard_of(path)].local
        states = self._states[path]
        run = states[-1]
        metadata = json.dumps({"revision": revision})
        action = self._random.choice(["delete", "close", "replace"])
        if run is None:
            states.append(Run(revision, closed=False))
            await streams.submit(replace(create(path), user_metadata=metadata))
        elif action == "delete":
            states.append(None)
            await streams.submit(Delete(path))
        elif action == "close":
            states.append(run._replace(closed=True))
            await streams.submit(replace(append(path), close=True))
        else:
            states.append(run._replace(revision=revision))
            await streams.submit(ReplaceMetadata(path, metadata))

    async def view(self, pages: AsyncIterator[Sequence[ListedStream]]) -> None:
        async for page in pages:
            self.shown = [(stream.path, Run(stream.metadata["revision"], stream.closed)) for stream in page]
            lowest_path = page[-1].path if len(page) == self.LIMIT else ""
            for path in self.PATHS:
                if path >= lowest_path:
                    states = self._states[path]
                    state = dict(self.shown).get(path)
                    assert state in states, f"{path} went back to an older state"
                    del states[: states.index(state)]
            await asyncio.sleep(self._random.choice([0, 0, 0, 2]))


@virtual_time
async def test_page_converges_and_never_goes_back(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing_changes, "MAX_PATHS", 2)
    random = Random(seed)
    async with running_shards(2, background=False) as deployment, Client(deployment.shards[0].app) as client:
        model = Model(deployment, random)
        list_streams = client.session.transport.list_streams

        async def list_slowly(*args: object, **kwargs: object) -> object:
            page = await list_streams(*args, **kwargs)  # type: ignore[arg-type]
            await asyncio.sleep(random.choice([0, 0.5]))
            return page

        monkeypatch.setattr(client.session.transport, "list_streams", list_slowly)
        async with aclosing(client.follow_newest("runs/", limit=Model.LIMIT)) as pages, asyncio.TaskGroup() as tasks:
            viewer = tasks.create_task(model.view(pages))
            for round_number in range(4):
                fault = random.choice(["none", "none", "disconnect", "cut", "restart"])
                if fault == "disconnect":
                    for response in deployment.shards[0].app._multiplexed._responses:
                        response.end()
                elif fault == "cut":
                    deployment.cut(1)
                elif fault == "restart":
                    await deployment.restart(1)
                for step in range(random.randint(1, 8)):
                    await model.change(round_number * 10 + step)
                    await asyncio.sleep(random.choice([0, 0, 0.3, 2]))
                deployment.heal(1)
                async with asyncio.timeout(12):  # This is less than the lifetime of a response.
                    while model.shown != model.expected:  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
            viewer.cancel()
