"""The offsets and the ID of a stream never match another stream."""

import asyncio

import pytest

from tests.cluster.features.yjs.test_auth import DOC, AuthenticatedYjsApp
from tests.regression.http_helpers import get, put, response_offset
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

STREAM = "/v1/stream/s"
CONTENT = "content-type: application/octet-stream\n\n\\x02\\0\\0"
PRODUCER = "producer-id: p\nproducer-epoch: 0"


async def test_rejects_offset_of_wiped_deployment() -> None:
    old = await start_node()
    offset = response_offset(await put(old, "s", "old"))
    await asyncio.sleep(1)
    new = await start_node()
    assert response_offset(await put(new, "s", "new")) > offset
    assert (await get(new, "s", f"offset={offset}")).status == 410


@pytest.mark.parametrize(
    ("method", "url", "rest"),
    [
        pytest.param("POST", STREAM, CONTENT, id="append"),
        pytest.param("POST", STREAM, f"{PRODUCER}\nproducer-seq: 0\n{CONTENT}", id="duplicate"),
        pytest.param("POST", STREAM, "stream-closed: true", id="repeated close"),
        pytest.param("PATCH", STREAM, f"{PRODUCER}\nstream-lease: acquire\nstream-lease-duration: 10", id="lease"),
        pytest.param("POST", DOC, CONTENT, id="Yjs update"),
    ],
)
async def test_write_succeeds_only_with_id_of_its_stream(method: str, url: str, rest: str) -> None:
    server = AuthenticatedYjsApp(await start_node())

    async def create(target: str) -> str:
        await server.request(f"PUT {target}", "all:*")
        response = await server.request(f"GET {DOC}?offset=-1" if target == DOC else f"HEAD {target}", "all:*")
        stream_id = response.header(b"stream-id")
        assert stream_id is not None
        return stream_id.decode()

    async def write(stream_id: str) -> int:
        return (await server.request(f"{method} {url}\nstream-expected-id: {stream_id}\n{rest}", "all:*")).status

    older_id = await create(url)
    await server.request(f"DELETE {url}", "all:*")
    own_id = await create(url)
    newer_id = await create("/v1/stream/other")
    assert await write(own_id) in (200, 204)
    assert await write(older_id) == 404
    assert await write(newer_id) == 404
    assert await write("") == 400
    assert await write(own_id) == 204
