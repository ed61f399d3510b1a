"""HTTP input and output: chunked bodies, split line endings, large responses, and secrets in logs."""

import logging
from dataclasses import replace

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.http_server.harness import serving, wait_until
from tests.regression.http_helpers import (
    get,
    head,
    post,
    put,
    response_offset,
    send_request,
    sse,
    sse_data,
    stream_url,
    summarize,
)
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")


def chunked_body(*chunks: bytes) -> bytes:
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))


@pytest.mark.loop("uvloop", timeout_s=10)
async def test_chunked_body_is_stored() -> None:
    """Another server treated a PUT with a chunked body as empty, and returned 201."""
    world = await start_node()
    async with serving(world.app, Limits()) as server:
        client = await server.connect()
        for method, path, status in (b"PUT", b"s", 201), (b"POST", b"s", 204):
            client.send(b"%s /v1/stream/%s HTTP/1.1\r\nhost: h\r\ncontent-type: text/plain\r\n" % (method, path))
            client.send(b"transfer-encoding: chunked\r\n\r\n" + chunked_body(b"one\r", b"\ntwo", b" "))
            assert await client.status() == status
        assert summarize(await get(world, "s")) == (200, b"one\r\ntwo " * 2, False)


@pytest.mark.loop("uvloop", timeout_s=10)
async def test_truncated_body_stores_nothing() -> None:
    """Another server kept the bytes of a partial write, which shifted every later offset."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    async with serving(world.app, Limits()) as server:
        request_head = b"POST /v1/stream/s HTTP/1.1\r\nhost: h\r\ncontent-type: text/plain\r\n"
        for partial_request in (
            request_head + b"content-length: 10\r\n\r\nhalf",
            request_head + b"transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n",
            request_head + b"transfer-encoding: chunked\r\n\r\n8\r\nhalf",
            request_head + b"stream-closed: true\r\ncontent-length: 10\r\n\r\nhalf",
        ):
            client = await server.connect_and_wait()
            client.send(partial_request)
            await wait_until(lambda: world.app._bodies.used > 0 or not server.server.connections)
            client.writer.close()
            await wait_until(lambda: not server.server.connections)
        await wait_until(lambda: world.app._bodies.used == 0)
    assert response_offset(await head(world, "s")) == tail
    assert response_offset(await post(world, "s", "two")) == tail[:-1] + "6"
    assert summarize(await get(world, "s")) == (200, b"onetwo", False)


@pytest.mark.parametrize("body", ['[1,2,{"a":}]', "[1,2", '{"a":1}{"b":2}', "[1,2]x", '["\\ud83d"'])
async def test_batch_with_invalid_message_stores_nothing(body: str) -> None:
    """Another server stored the messages that preceded the invalid one."""
    world = await start_node()
    json = "content-type: application/json"
    tail = response_offset(await send_request(world, f"PUT {stream_url('j')}\n{json}\n\n[0]"))
    assert (await send_request(world, f"POST {stream_url('j')}\n{json}\nstream-closed: true\n\n{body}")).status == 400
    response = await get(world, "j")
    assert (response_offset(response), summarize(response)) == (tail, (200, b"[0]", False))


# --- Line endings

LINE_ENDING_CASES = ["a\r\nb", "a\rb", "a\n\rb\r\n", "\r\n\r\n", "\r\r\n\n", " \r\n a\r\n", "\n\n", "a\r\n"]


def normalize_newlines(text: str) -> str:
    """Return ``text`` as an SSE client receives it, with every line ending converted to LF (WHATWG HTML 9.2.5)."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


@pytest.mark.parametrize("page_bytes", [1, 1000], ids=["one page per append", "one page"])
@pytest.mark.parametrize("write_time", ["before read", "during read"])
@pytest.mark.parametrize("text", LINE_ENDING_CASES, ids=repr)
async def test_crlf_split_across_appends_is_one_line_ending(text: str, write_time: str, page_bytes: int) -> None:
    """A server with a sharded log encoded each chunk separately, so a split CRLF produced an empty line."""
    world = await start_node(limits=replace(Limits(), max_read_bytes=page_bytes))
    offsets = [response_offset(await put(world, "s", ""))]
    streams = [await sse(world, "s")] if write_time == "during read" else []
    for character in text:
        response = await send_request(
            world, f"POST {stream_url('s')}\ncontent-type: text/plain\n\n{escape_newlines(character)}"
        )
        offsets.append(response_offset(response))
        await settle()
    if write_time == "before read":
        streams = [await sse(world, "s", position) for position in offsets]
    for number, stream in enumerate(streams):
        assert sse_data(stream) == normalize_newlines(text)[len(normalize_newlines(text[:number])) :], (
            f"reading from position {number}"
        )
        stream.disconnect()
        await stream.finish()


async def test_crlf_split_at_fork_point_is_one_line_ending() -> None:
    """The CR is inherited from the middle of an append to the source, and the LF is appended to the fork."""
    world = await start_node(limits=replace(Limits(), max_read_bytes=1))
    await put(world, "s", "a\\r\\n")
    fork = ("stream-forked-from: /v1/stream/s", "stream-fork-offset: -1", "stream-fork-sub-offset: 2")
    fork_offset = response_offset(await put(world, "f", "", *fork))
    await send_request(world, f"POST {stream_url('f')}\ncontent-type: text/plain\n\n\\nb")
    for position, text in (("-1", "a\nb"), (fork_offset, "b")):
        stream = await sse(world, "f", position)
        assert sse_data(stream) == text
        stream.disconnect()
        await stream.finish()


def escape_newlines(text: str) -> str:
    return text.replace("\r", "\\r").replace("\n", "\\n")


# --- Response size, logs and routing


async def test_response_is_sent_in_bounded_parts() -> None:
    """A server with a sharded log sent all remaining data in one buffer, so four readers used 3 GiB of memory."""
    limits = Limits()
    world = await start_node(limits=limits)
    await put(world, "s", "")
    for number in range(100):
        await post(world, "s", f"{number:08d}" * 8000)
    bodies = (await get(world, "s", "offset=-1")).response_chunks
    assert max(map(len, bodies)) <= limits.max_read_bytes
    assert b"".join(bodies) == b"".join(b"%08d" % number * 8000 for number in range(100))


@pytest.mark.loop("uvloop", timeout_s=10)
async def test_query_string_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Another server's telemetry recorded full query strings, including any tokens in them."""
    caplog.set_level(logging.DEBUG)

    async def failing_app(scope: object, receive: object, send: object) -> None:
        raise RuntimeError("injected failure")

    world = await start_node()
    for app, statuses in (world.app, {404, 400}), (failing_app, {500}):
        async with serving(app, Limits()) as server:
            for query in (b"offset=-1&token=hidden", b"offset=hidden"):
                client = await server.connect()
                client.send(b"GET /v1/stream/s?%s HTTP/1.1\r\nhost: h\r\nauthorization: hidden\r\n\r\n" % query)
                assert await client.status() in statuses
    assert "HTTP request failed" in caplog.text
    assert "hidden" not in caplog.text


@pytest.mark.parametrize("path", ["/v1/streams/s", "/stream/s", "/v1/streamx", "/s", "/_test/inject", "/v1/proxy"])
@pytest.mark.parametrize("method", ["GET", "PUT", "POST", "DELETE", "HEAD"])
async def test_unknown_path_returns_404(method: str, path: str) -> None:
    """Another server returned an empty 200 for unmatched routes. The reference server exposed a test-only path."""
    world = await start_node()
    assert (await send_request(world, f"{method} {path}\ncontent-type: text/plain\n\n")).status == 404
