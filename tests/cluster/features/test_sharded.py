"""Yjs, state, the proxy and writer leases, used through a node of another shard than the stream's."""

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from durable_streams_client.state.events import build_change
from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import WrongShard
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.features.proxy.metadata import body_path, metadata_path
from durable_streams_cluster.features.state import wiring as state
from durable_streams_cluster.features.yjs import wiring as yjs
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.streams.commands import LeaseTerms, RenewLease
from durable_streams_cluster.streams.outcomes import LeaseExpired, LeaseRenewed
from durable_streams_proto import lib0
from tests.client.yjs.writers import Writer, contents
from tests.cluster.features.proxy.servers import FakeResponse, ProxyProcess
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.support import asgi
from tests.support.http_stack import http_app
from tests.support.sharded import Deployment, ShardNode, running_shards
from tests.support.virtual_time_node import World, append, create

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

CONFIG = Config.from_arguments(
    {
        "yjs.compaction-threshold": 1500,
        "prefixes": "rooms/ compact-state=2KiB validate-state-events=on",
    }
)
JSON = "application/json"


class FeatureNode:
    """A shard's node with the Yjs and state features."""

    def __init__(self, node: ShardNode) -> None:
        self.features = node.world.services.features
        self._app = node.app

    async def request(
        self, line: str, body: bytes = b"", content_type: str = "application/octet-stream"
    ) -> asgi.Exchange:
        method, target = line.split()
        headers = [(b"host", b"h"), (b"content-type", content_type.encode())]
        exchange = asgi.Exchange(method, target.encode(), headers, [body])
        exchange.start(self._app)
        await exchange.finish()
        return exchange


@contextlib.asynccontextmanager
async def running_features() -> AsyncIterator[tuple[Deployment, list[FeatureNode]]]:
    inline_yjs = dataclasses.replace(yjs.FEATURE, on_node=partial(yjs.build_on_node, create_pool=InlineMerger))
    async with running_shards(3, config=CONFIG, features=[inline_yjs, state.FEATURE]) as deployment:
        yield deployment, [FeatureNode(node) for node in deployment.shards]


def document_on(deployment: Deployment, shard: int) -> tuple[Document, str]:
    """Return a document of ``shard`` and its URL path."""
    documents = (Document("notes", f"plan{number}") for number in count())
    document = next(document for document in documents if deployment.slots.shard_of(document.log_path) == shard)
    return document, f"/v1/yjs/notes/docs/{document.name}"


async def test_wrong_shard_answers_503_instead_of_404() -> None:
    async with running_shards(2) as deployment:
        node = deployment.shards[0]
        path = deployment.path_on(1)
        with pytest.raises(WrongShard):
            await node.local.submit(append(path))
        app = http_app(node.local, node.world.limits, node.world.clock, node.world.metrics)
        for method in ("GET", "HEAD", "PUT", "DELETE"):
            exchange = asgi.parse(f"{method} /v1/stream/{path}\n\n")
            exchange.start(app)
            await exchange.finish()
            assert (exchange.status, exchange.header(b"retry-after")) == (503, b"1")


async def test_yjs_document_is_compacted_on_its_shard() -> None:
    async with running_features() as (deployment, nodes):
        document, url = document_on(deployment, 1)
        assert (await nodes[0].request(f"PUT {url}")).status == 201
        writer = Writer(1, updates := list[bytes]())
        for _ in range(60):
            writer.text.insert(0, "x" * 50)
            assert (await nodes[0].request(f"POST {url}", lib0.frame(updates[-1]))).status == 204
        await asyncio.sleep(60)
        stream = deployment.shards[1].local.expiry.lookup_local(document.log_path)
        assert isinstance(stream, tuple)
        assert stream[1].compacted_prefix is not None
        reader = Writer(2, [])
        reader.apply(lib0.split((await nodes[2].request(f"GET {url}?offset=-1")).body))
        assert contents(reader.doc) == contents(writer.doc)


async def test_yjs_awareness_reaches_nodes_of_all_shards() -> None:
    async with running_features() as (deployment, nodes):
        _, url = document_on(deployment, 1)
        await nodes[0].request(f"PUT {url}")
        assert (await nodes[0].request(f"POST {url}?awareness=default", b"\1a")).status == 204
        await asyncio.sleep(1)
        for node in nodes:
            assert (await node.request(f"GET {url}?awareness=default&offset=-1")).body == b"\1a"


async def test_yjs_markers_need_only_the_shard_of_their_document() -> None:
    async with running_features() as (deployment, nodes):
        document, url = document_on(deployment, 1)
        deployment.cut(2)
        await nodes[0].request(f"PUT {url}")
        for name in "abcdef":
            assert (await nodes[0].request(f"PUT {url}?awareness={name}")).status == 201
        view = deployment.shards[1].group.view
        assert len(view.paths(document.awareness_prefix, "", 10)) == 6
        assert (await nodes[0].request(f"DELETE {url}")).status == 204
        assert not view.paths(document.log_path, "", 10)


async def test_state_is_validated_compacted_and_materialized() -> None:
    async with running_features() as (deployment, nodes):
        path = deployment.path_on(1, "rooms/room")
        url = f"/v1/stream/{path}"
        await nodes[0].request(f"PUT {url}", content_type=JSON)
        assert (await nodes[0].request(f"POST {url}", b'{"not":"an event"}', JSON)).status == 400
        for number in range(40):
            event = build_change("upsert", "t", "key", {"n": number, "x": "x" * 50})
            await nodes[0].request(f"POST {url}", json.dumps(event).encode(), JSON)
        await asyncio.sleep(61)
        for scan in nodes[1].features.leader_tasks.values():
            await scan()
        await asyncio.sleep(1)
        assert len(json.loads((await nodes[2].request(f"GET {url}?offset=-1")).body)) == 1
        (row,) = json.loads((await nodes[2].request(f"GET {url}?view=state")).body)
        assert row["value"]["n"] == 39


async def test_state_views_of_an_unreachable_shard_do_not_delay_other_views() -> None:
    async with running_features() as (deployment, nodes):
        healthy, unreachable = (f"/v1/stream/{deployment.path_on(shard, 'rooms/room')}" for shard in (1, 2))
        await nodes[0].request(f"PUT {healthy}", content_type=JSON)
        deployment.cut(2)
        waiting = [asyncio.create_task(nodes[0].request(f"GET {unreachable}?view=state")) for _ in range(4)]
        await asyncio.sleep(1)
        assert (await nodes[0].request(f"GET {healthy}?view=state")).status == 200
        assert not any(task.done() for task in waiting)
        assert {(await task).status for task in waiting} == {503}


def proxy_on(node: ShardNode, *responses: FakeResponse) -> ProxyProcess:
    world = SimpleNamespace(**vars(node.world) | {"streams": node.router})
    return ProxyProcess(cast("World", world), *responses)


async def test_proxy_response_of_dead_recorder_ends_with_error() -> None:
    async with running_shards(3) as deployment:
        recorder = proxy_on(deployment.shards[0], *(FakeResponse().emit(b"some") for _ in range(8)))
        urls = [await recorder.create_response() for _ in range(8)]
        response_ids = [url.partition("?")[0].rpartition("/")[2] for url in urls]
        body_shards = [deployment.slots.shard_of(body_path(response_id)) for response_id in response_ids]
        assert len(set(body_shards)) > 1
        assert [deployment.slots.shard_of(metadata_path(response_id)) for response_id in response_ids] == body_shards
        reader = proxy_on(deployment.shards[1])

        async def outcomes() -> set[tuple[bytes, bytes | None]]:
            exchanges = [await reader.request(f"GET {url}") for url in urls]
            return {(exchange.body, exchange.header(b"upstream-outcome")) for exchange in exchanges}

        await asyncio.sleep(30)
        assert await outcomes() == {(b"some", None)}, "heartbeats keep the leases alive"
        await recorder.kill()
        await asyncio.sleep(10)
        assert await outcomes() == {(b"some", b"error")}


async def test_writer_lease_expires_when_its_writer_is_cut_off() -> None:
    async with running_shards(3) as deployment:
        writer = deployment.shards[0].router
        path = deployment.path_on(1)
        await writer.submit(replace(create(path), lease=LeaseTerms(3000, b"end")))
        for _ in range(10):
            await asyncio.sleep(1)
            assert await writer.submit(RenewLease(path)) == LeaseRenewed(3000)
        deployment.cut(0)
        await asyncio.sleep(10)
        page = await deployment.shards[2].router.read(path, OffsetSentinel.START)
        assert isinstance(page, Page)
        assert (page.content, page.closed) == (b"end", True)
        deployment.heal(0)
        await asyncio.sleep(30)
        assert isinstance(await writer.submit(RenewLease(path)), LeaseExpired)
