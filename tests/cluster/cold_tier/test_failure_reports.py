"""The errors and the status of a node whose bucket is unavailable or has lost its objects."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_client import Client, DataLossError, UnavailableError
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.state.routes import MAX_CONCURRENT_READS
from durable_streams_cluster.server.embedded import SUPPORTED_SETTINGS, EmbeddedNode
from durable_streams_cluster.storage.object_store import ObjectStoreBucket

pytestmark = [pytest.mark.slow, pytest.mark.loop("asyncio", timeout_s=60)]
nightly = pytest.mark.nightly(part="bucket")

COLD = "jobs/cold"
LIVE = "jobs/live"
"""``LIVE`` stays local, because it is too small to be offloaded."""
JSON = "application/json"
EVENT = {"type": "row", "key": "k", "value": {"text": "x" * 2000}, "headers": {"operation": "insert"}}


@pytest.fixture(autouse=True)
def allow_embedded_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an embedded node have a bucket, so that the tests can replace the bucket's methods."""
    settings = (*SUPPORTED_SETTINGS, "bucket", "pack-after")
    monkeypatch.setattr("durable_streams_cluster.server.embedded.SUPPORTED_SETTINGS", settings)


class Node:
    """A node that keeps the stream ``COLD`` in a directory bucket."""

    def __init__(self, embedded: EmbeddedNode, http: httpx.AsyncClient, bucket: Path) -> None:
        self.embedded = embedded
        self.http = http
        self.bucket = bucket
        self.offsets: list[str] = []
        """The end of each append to ``COLD``."""

    def client(self, transport: str) -> Client:
        return self.embedded.client() if transport == "http" else Client(str(self.embedded.target))

    async def wait_for_status(self, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        while True:
            status: dict[str, Any] = (await self.http.get("/v1/admin/status")).json()["shards"][0]["bucket"]
            if condition(status):
                return status
            await asyncio.sleep(0.05)

    def delete_objects(self) -> None:
        for path in self.bucket.glob("*/*"):
            path.unlink()


@asynccontextmanager
async def running_node(folder: Path, prepare: Callable[[Node], Awaitable[None]] | None = None) -> AsyncIterator[Node]:
    """Run a node until ``COLD`` is in the bucket. ``prepare`` runs while that stream is still local."""
    (bucket := folder / "bucket").mkdir()
    embedded = EmbeddedNode(
        folder / "data", grpc="127.0.0.1:0", disk_reserve="16MiB", bucket=str(bucket), pack_after="1s"
    )
    transport = httpx.ASGITransport(Starlette(routes=[Mount("", embedded.asgi)]))
    async with embedded, httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8000") as http:
        node = Node(embedded, http, bucket)
        async with embedded.client() as client:
            await client.subscription("jobs").create("jobs/*")
            for path in (COLD, LIVE):
                await client.stream(path, content_type=JSON).create()
            node.offsets = [(await client.stream(COLD, content_type=JSON).append(EVENT)).next_offset for _ in range(4)]
        if prepare is not None:
            await prepare(node)
        await node.wait_for_status(lambda status: status["liveObjects"])
        yield node


def fail_requests(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("connection refused")

    monkeypatch.setattr(ObjectStoreBucket, method, fail)


@pytest.mark.parametrize(("fault", "status", "code"), [("loss", 424, "data_loss"), ("outage", 503, "unavailable")])
async def test_every_kind_of_read_reports_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, status: int, code: str
) -> None:
    async with running_node(tmp_path) as node:
        if fault == "loss":
            node.delete_objects()
        else:
            fail_requests(monkeypatch, "get")
        for query in ("offset=-1", "offset=-1&live=sse", "offset=-1&live=long-poll", "tail=1", "view=state"):
            response = await node.http.get(f"/v1/stream/{COLD}?{query}")
            assert (response.status_code, response.json()["error"]["code"]) == (status, code), query
            assert ("retry-after" in response.headers) == (fault == "outage")
        for transport in ("http", "grpc"):
            async with node.client(transport) as client:
                with pytest.raises(DataLossError if fault == "loss" else UnavailableError):
                    await client.stream(COLD).read(timeout_s=0.5)
        assert bool((await node.wait_for_status(bool))["lostObjects"]) == (fault == "loss")


@nightly
async def test_live_readers_stop_retrying_after_data_loss(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        node.delete_objects()
        event_source = {"accept": "text/event-stream", "cache-control": "no-cache"}
        assert (await node.http.get(f"/v1/stream/{COLD}?offset=-1&live=sse", headers=event_source)).status_code == 424
        for transport in ("http", "grpc"):
            client = node.client(transport)
            async with client, client.stream(LIVE).consume() as live, client.stream(COLD).consume() as cold:
                with pytest.raises(DataLossError):
                    await anext(cold)
                await client.stream(LIVE, content_type=JSON).append(transport)
                while transport not in (await anext(live)).json():
                    pass


@nightly
async def test_lost_stream_does_not_fail_multiplexed_read(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node, node.client("http") as client:
        node.delete_objects()
        await client.stream(LIVE, content_type=JSON).append("still here", close=True)
        streams = [{"id": path[5:], "url": path, "offset": "-1"} for path in (COLD, LIVE)]
        events = (await node.http.post("/v1/stream/?live=sse", json={"streams": streams})).text.split("\n\n")
    (cold,) = (event for event in events if event.endswith("id:cold"))
    error = json.loads(cold.splitlines()[1].removeprefix("data:"))
    assert (error["status"], error["code"], error["retrying"]) == (424, "data_loss", False)
    assert any("still here" in event for event in events)


@nightly
async def test_state_view_of_local_stream_does_not_wait_for_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_requested = asyncio.Event()
    is_released = asyncio.Event()

    async def hang(*_: object) -> None:
        is_requested.set()
        await is_released.wait()
        raise Unavailable("no response")

    async with running_node(tmp_path) as node, asyncio.TaskGroup() as tasks:
        monkeypatch.setattr(ObjectStoreBucket, "get", hang)
        for _ in range(2 * MAX_CONCURRENT_READS):
            tasks.create_task(node.http.get(f"/v1/stream/{COLD}?view=state"))
        await is_requested.wait()
        assert (await node.http.get(f"/v1/stream/{LIVE}?view=state")).status_code == 200
        is_released.set()


@nightly
@pytest.mark.parametrize(("fault", "error"), [("loss", "DataLossError"), ("outage", "UnavailableError")])
async def test_worker_backs_off_unreadable_stream_and_processes_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, error: str
) -> None:
    async def move_cursor_into_block(node: Node) -> None:
        async with node.client("http") as client, client.subscription("jobs").worker() as worker:
            await anext(worker)
            await anext(worker)
            worker.fail(UnavailableError("stop here"))

    async with running_node(tmp_path, move_cursor_into_block) as node:
        if fault == "loss":
            node.delete_objects()
        else:
            fail_requests(monkeypatch, "get")
        async with Client(str(node.embedded.target), timeout_s=1) as client:
            await client.stream(LIVE, content_type=JSON).append("work")
            subscription = client.subscription("jobs")
            async with subscription.worker(idle_s=0.5) as worker:
                assert [work.path async for work in worker] == [LIVE]
        info = (await node.http.get("/v1/stream/__ds/subscriptions/jobs")).json()
    assert f"{error}: cannot read the next message" in info["last_error"]["message"]
    assert [link["acked_offset"] for link in info["streams"] if link["path"] == COLD] == node.offsets[:1]


@nightly
async def test_status_reports_failing_uploads_until_they_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(tmp_path) as node, node.client("http") as client:
        status = await node.wait_for_status(bool)
        (stored,) = (path for path in (node.bucket / status.pop("prefix")).iterdir() if path.stat().st_size)
        assert status == {
            "url": str(node.bucket),
            "liveObjects": 1,
            "liveBytes": stored.stat().st_size,
            "inheritedObjects": 0,
            "uploadFailing": False,
            "readFailing": False,
            "sweepFailing": False,
            "lostObjects": 0,
        }
        fail_requests(monkeypatch, "put")
        await client.stream(LIVE, content_type=JSON).append("x" * 5000)
        await node.wait_for_status(lambda status: status["uploadFailing"])
        monkeypatch.undo()
        assert not (await node.wait_for_status(lambda status: status["liveObjects"] == 2))["uploadFailing"]
