"""Finding the forks that retain a deleted stream, and reusing its path, within a shard and across shards."""

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamService
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.service import local
from durable_streams_cluster.service.reconciliation import LIST_FORKS, ListForks
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Created, SoftDeleted
from tests.cluster.http_api.test_auth import start_authenticated_app
from tests.cluster.streams.shards import create
from tests.support.sharded import running_shards

pytestmark = pytest.mark.loop("virtual")

REUSING = Config.from_arguments({"prefixes": "reused/ reuse-deleted-paths=on"})


async def content(streams: StreamService, path: str) -> bytes:
    page = await streams.read(path, OffsetSentinel.START)
    assert isinstance(page, Page)
    return b"".join(record.body for record in page.records)


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("shard_count", [1, 3])
async def test_lists_forks_through_deleted_streams(
    shard_count: int, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "MAX_FILTERED_STREAMS", 2)
    async with running_shards(shard_count) as deployment:
        streams = deployment.shards[0].router
        for command in (create("source", b"x"), create("middle", source="source"), create("other")):
            await streams.submit(command)
        for number in range(30):
            await streams.submit(create(f"{number:02}", source="other" if number % 10 else "middle"))
        for path in ("source", "middle"):
            await streams.submit(Delete(path))
        pages = [await streams.list_streams("", "", limit, "source")]
        while pages[-1].next is not None:
            pages.append(await streams.list_streams("", pages[-1].next, limit, "source"))
        assert [fork.path for page in pages for fork in page.streams] == ["00", "10", "20"]
        assert any(page.next and not page.streams for page in pages), "the work per page must be bounded"


@pytest.mark.parametrize(("scope", "status"), [("list:mine/", 403), ("list:mine/ list:chats/", 200)])
async def test_listing_forks_requires_scope_for_source(scope: str, status: int) -> None:
    server = await start_authenticated_app()
    assert (await server.request("GET /v1/stream/?prefix=mine/&forks_of=chats/1\n\n", scope)).status == status
    assert (await server.request("GET /v1/stream/?prefix=mine/&forks_of=\n\n", scope)).status == 400


@pytest.mark.parametrize("fork_shard", [0, 1])
@pytest.mark.parametrize("template_shard", [None, 0, 1])
async def test_reuses_deleted_path_only_with_policy(fork_shard: int, template_shard: int | None) -> None:
    async with running_shards(2, config=REUSING) as deployment:
        streams = deployment.shards[1].router
        view = deployment.shards[0].group.view
        path = deployment.path_on(0, "reused/a")
        blocked = deployment.path_on(0, "blocked")
        fork = deployment.path_on(fork_shard, "fork")
        template = deployment.path_on(template_shard or 0, "template")
        for source, retainer in ((path, fork), (blocked, f"{fork}/-/2")):
            for command in (create(source, b"old"), create(retainer, source=source), Delete(source)):
                await streams.submit(command)
        await streams.submit(create(template, b"new"))
        assert await streams.submit(create(blocked)) == SoftDeleted()

        recreate = create(path, b"new") if template_shard is None else create(path, source=template)
        assert isinstance(await streams.submit(recreate), Created)
        assert (await content(streams, path), await content(streams, fork)) == (b"new", b"old")
        assert [stream.path for stream in (await streams.list_streams("reused/", "", 10)).streams] == [path]

        await streams.submit(Delete(fork))
        assert view.paths("reused/", "", 10) == [path], "deleting the last fork must drop the old stream"
        assert await content(streams, path) == b"new"


async def test_recovery_finds_deleted_fork_whose_path_was_reused() -> None:
    async with running_shards(2, config=REUSING) as deployment:
        node = deployment.shards[0]
        source = deployment.path_on(0)
        path = deployment.path_on(1, "reused/a")
        commands = create(source, b"x"), create(path, source=source), create(f"{path}/-/fork", source=path)
        for command in (*commands, Delete(path), create(path)):
            await node.router.submit(command)
        page = await node.calls.call(1, LIST_FORKS, ListForks(0, ""), timeout_s=1)
        assert [pin.path for pin in page.forks] == [source]
