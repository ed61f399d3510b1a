"""HTTP input and output: chunked bodies, split line endings, large responses, and secrets in logs."""

import logging
from dataclasses import replace

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.http_server.harness import run, serving, until
from tests.regression.http_helpers import ask, data, get, head, offset, post, put, said, sse, target
from tests.support.virtual_time_node import settle, simulate, started


def framed(*chunks: bytes) -> bytes:
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))


@run
async def test_the_chunks_of_a_body_are_its_content() -> None:
    """A plugin treated a PUT with a chunked body as empty, and returned 201."""
    world = await started()
    async with serving(world.app, Limits()) as server:
        client = await server.connect()
        for method, path, status in (b"PUT", b"s", 201), (b"POST", b"s", 204):
            client.send(b"%s /v1/stream/%s HTTP/1.1\r\nhost: h\r\ncontent-type: text/plain\r\n" % (method, path))
            client.send(b"transfer-encoding: chunked\r\n\r\n" + framed(b"one\r", b"\ntwo", b" "))
            assert await client.status() == status
        assert said(await get(world, "s")) == (200, b"one\r\ntwo " * 2, False)


@run
async def test_a_body_that_ends_before_its_time_leaves_nothing() -> None:
    """A plugin kept the bytes of a partial write, which shifted every later offset."""
    world = await started()
    tail = offset(await put(world, "s", "one"))
    async with serving(world.app, Limits()) as server:
        head_ = b"POST /v1/stream/s HTTP/1.1\r\nhost: h\r\ncontent-type: text/plain\r\n"
        for begun in (
            head_ + b"content-length: 10\r\n\r\nhalf",
            head_ + b"transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n",
            head_ + b"transfer-encoding: chunked\r\n\r\n8\r\nhalf",
            head_ + b"stream-closed: true\r\ncontent-length: 10\r\n\r\nhalf",
        ):
            client = await server.accepted()
            client.send(begun)
            await until(lambda: world.app._buffered > 0 or not server.server.connections)
            client.writer.close()
            await until(lambda: not server.server.connections)
        await until(lambda: world.app._buffered == 0)
    assert offset(await head(world, "s")) == tail
    assert offset(await post(world, "s", "two")) == tail[:-1] + "6"
    assert said(await get(world, "s")) == (200, b"onetwo", False)


@pytest.mark.parametrize("body", ['[1,2,{"a":}]', "[1,2", '{"a":1}{"b":2}', "[1,2]x", '["\\ud83d"'])
def test_a_batch_with_a_bad_message_leaves_none_of_it(body: str) -> None:
    """A plugin stored the messages that preceded the invalid one."""

    async def main() -> None:
        world = await started()
        json = "content-type: application/json"
        tail = offset(await ask(world, f"PUT {target('j')}\n{json}\n\n[0]"))
        assert (await ask(world, f"POST {target('j')}\n{json}\nstream-closed: true\n\n{body}")).status == 400
        answer = await get(world, "j")
        assert (offset(answer), said(answer)) == (tail, (200, b"[0]", False))

    simulate(main)


# --- Line endings

LINES = ["a\r\nb", "a\rb", "a\n\rb\r\n", "\r\n\r\n", "\r\r\n\n", " \r\n a\r\n", "\n\n", "a\r\n"]


def shown(text: str) -> str:
    """Return ``text`` as an SSE client receives it, with every line ending converted to LF (WHATWG HTML 9.2.5)."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


@pytest.mark.parametrize("page_bytes", [1, 1000], ids=["one page per append", "one page"])
@pytest.mark.parametrize("write_time", ["before read", "during read"])
@pytest.mark.parametrize("text", LINES, ids=repr)
def test_a_line_end_split_over_two_appends_is_one_line_end(text: str, write_time: str, page_bytes: int) -> None:
    """A server with a sharded log encoded each chunk separately, so a split CRLF produced an empty line."""

    async def main() -> None:
        world = await started(limits=replace(Limits(), max_read_bytes=page_bytes))
        offsets = [offset(await put(world, "s", ""))]
        streams = [await sse(world, "s")] if write_time == "during read" else []
        for character in text:
            answer = await ask(world, f"POST {target('s')}\ncontent-type: text/plain\n\n{escaped(character)}")
            offsets.append(offset(answer))
            await settle()
        if write_time == "before read":
            streams = [await sse(world, "s", at) for at in offsets]
        for number, stream in enumerate(streams):
            assert data(stream) == shown(text)[len(shown(text[:number])) :], f"reading from position {number}"
            stream.leave()
            await stream.finish()

    simulate(main)


def test_a_line_end_at_a_fork_point_is_one_line_end() -> None:
    """The CR is inherited from the middle of an append to the source, and the LF is appended to the fork."""

    async def main() -> None:
        world = await started(limits=replace(Limits(), max_read_bytes=1))
        await put(world, "s", "a\\r\\n")
        fork = ("stream-forked-from: /v1/stream/s", "stream-fork-offset: -1", "stream-fork-sub-offset: 2")
        branch = offset(await put(world, "f", "", *fork))
        await ask(world, f"POST {target('f')}\ncontent-type: text/plain\n\n\\nb")
        for at, text in (("-1", "a\nb"), (branch, "b")):
            stream = await sse(world, "f", at)
            assert data(stream) == text
            stream.leave()
            await stream.finish()

    simulate(main)


def escaped(text: str) -> str:
    return text.replace("\r", "\\r").replace("\n", "\\n")


# --- Response size, logs and routing


def test_a_response_is_bounded_whatever_is_stored() -> None:
    """A server with a sharded log sent all remaining data in one response, so four readers used 3 GiB of memory."""

    async def main() -> None:
        limits = Limits()
        world = await started(limits=limits)
        await put(world, "s", "")
        for number in range(100):
            await post(world, "s", f"{number:08d}" * 8000)
        at, bodies = "-1", list[bytes]()
        while at != offset(await head(world, "s")):
            answer = await get(world, "s", f"offset={at}")
            bodies.append(answer.body)
            at = offset(answer)
        assert max(map(len, bodies)) <= limits.max_read_bytes
        assert b"".join(bodies) == b"".join(b"%08d" % number * 8000 for number in range(100))

    simulate(main)


def test_what_a_query_holds_is_in_no_log(caplog: pytest.LogCaptureFixture) -> None:
    """Another server's telemetry recorded full query strings, including any tokens in them."""
    caplog.set_level(logging.DEBUG)

    async def broken(scope: object, receive: object, send: object) -> None:
        raise RuntimeError("injected failure")

    @run
    async def main() -> None:
        world = await started()
        for app, statuses in (world.app, {404, 400}), (broken, {500}):
            async with serving(app, Limits()) as server:
                for query in (b"offset=-1&token=hidden", b"offset=hidden"):
                    client = await server.connect()
                    client.send(b"GET /v1/stream/s?%s HTTP/1.1\r\nhost: h\r\nauthorization: hidden\r\n\r\n" % query)
                    assert await client.status() in statuses

    main()
    assert "HTTP request failed" in caplog.text
    assert "hidden" not in caplog.text


@pytest.mark.parametrize("path", ["/v1/streams/s", "/stream/s", "/v1/streamx", "/s", "/_test/inject", "/v1/proxy"])
@pytest.mark.parametrize("method", ["GET", "PUT", "POST", "DELETE", "HEAD"])
def test_a_path_that_is_nobodys_is_not_found(method: str, path: str) -> None:
    """With a plugin, unmatched routes returned an empty 200. A reference server exposed a test-only path."""

    async def main() -> None:
        world = await started()
        assert (await ask(world, f"{method} {path}\ncontent-type: text/plain\n\n")).status == 404

    simulate(main)
