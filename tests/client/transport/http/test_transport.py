"""HTTP-specific behaviour: proxies, other servers, headers and request ordering."""

import asyncio
import gzip
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client import errors as e
from durable_streams_client.transport.http import codec, transport
from durable_streams_client.transport.http.transport import HttpTransport
from tests.client.fake_transport import make_client, settle
from tests.cluster.http_server.harness import wait_until
from tests.support.httpx_bridge import HttpxClient

pytestmark = pytest.mark.loop("asyncio", timeout_s=20)

Handler = Callable[[httpx.Request], Awaitable[httpx.Response]]
STORED = httpx.Response(204, headers={"stream-next-offset": "1"})


def mock_client(handler: Handler) -> Client:
    http_client = httpx.AsyncClient(transport=httpx.MockTransport(handler))
    return make_client(HttpTransport("http://x/v1/stream/", client=HttpxClient(http_client)))


@pytest.mark.parametrize("status", [500, 502, 503, 504])
async def test_proxy_error_leaves_write_outcome_unknown(status: int) -> None:
    """The proxy may have forwarded the request and lost the response, so a plain append must not be resent."""
    requests: list[str] = []

    async def proxy(request: httpx.Request) -> httpx.Response:
        requests.append(request.method)
        return httpx.Response(status, text="upstream connect error or disconnect/reset before headers")

    async with mock_client(proxy) as client:
        stream = client.stream("s", content_type="text/plain")
        with pytest.raises(e.OutcomeUnknownError):
            await stream.append("x", timeout_s=1)
        assert requests == ["POST"]
        with pytest.raises(e.UnavailableError):
            await stream.read(timeout_s=0.2)


async def test_reads_compressed_page_and_retries_a_corrupt_one() -> None:
    bodies = [b"corrupt", gzip.compress(b"hello")]

    async def server(request: httpx.Request) -> httpx.Response:
        assert "gzip" in request.headers["accept-encoding"]
        headers = {"stream-next-offset": "5", "content-type": "text/plain", "content-encoding": "gzip"}
        return httpx.Response(200, headers=headers, stream=httpx.ByteStream(bodies.pop(0)))

    async with mock_client(server) as client:
        assert (await client.stream("s").read()).data == b"hello"


async def test_detects_unrelated_server() -> None:
    async def page(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, text="<html>")

    async with mock_client(page) as client:
        stream = client.stream("s", content_type="text/plain")
        for call in (stream.append("x"), stream.create(), stream.head(), stream.read()):
            with pytest.raises(e.DurableStreamError, match="is this the URL of a Durable Streams server"):
                await call
        with pytest.raises(e.DurableStreamError, match="is this the URL of a node"):
            [item async for item in client.list()]
        producer = stream.producer()
        await producer.append("x")
        with pytest.raises(e.DurableStreamError, match="is this the URL of a Durable Streams server"):
            await producer.flush()


@pytest.mark.parametrize(("status", "kind"), [(401, e.AuthenticationError), (403, e.PermissionDeniedError)])
async def test_maps_auth_statuses(status: int, kind: type[e.DurableStreamError]) -> None:
    async def reject(request: httpx.Request) -> httpx.Response:
        return httpx.Response(status, text="no")

    async with mock_client(reject) as client:
        for call in (client.stream("s").read(), client.stream("s", content_type="a/b").append("x")):
            with pytest.raises(kind):
                await call


async def test_validates_protocol_header_values() -> None:
    received: list[bytes] = []

    async def server(request: httpx.Request) -> httpx.Response:
        received.append(dict(request.headers.raw).get(b"stream-seq", b""))
        return STORED

    async with mock_client(server) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.append("x", stream_seq="\u00e9".encode("latin-1"))
        assert received == [b"\xe9"]
        for invalid in ("\n", b"\x00"):
            with pytest.raises(e.BadRequestError, match="stream-seq has"):
                await stream.append("x", stream_seq=invalid)
        with pytest.raises(e.BadRequestError, match="expires_at_ms must be in the years"):
            await stream.create(expires_at_ms=10**18)
        assert len(received) == 1


async def test_serializes_appends_per_stream() -> None:
    in_flight: list[str] = []
    order: list[bytes] = []

    async def server(request: httpx.Request) -> httpx.Response:
        in_flight.append(str(request.url))
        order.append(request.content)
        await asyncio.sleep(0)
        assert len(set(in_flight)) == len(in_flight), "two appends to one stream are in flight"
        in_flight.remove(str(request.url))
        return STORED

    async with mock_client(server) as client:
        first = client.stream("a", content_type="a/b")
        second = client.stream("b", content_type="a/b")
        await asyncio.gather(*(stream.append(b"%d" % number) for number in range(5) for stream in (first, second)))
        assert order[::2] == order[1::2] == [b"0", b"1", b"2", b"3", b"4"]


async def test_cancelled_append_preserves_order() -> None:
    stored: list[bytes] = []
    may_respond = asyncio.Event()

    async def server(request: httpx.Request) -> httpx.Response:
        stored.append(request.content)
        await may_respond.wait()
        return STORED

    async with mock_client(server) as client:
        stream = client.stream("a", content_type="a/b")
        first, second, third = (asyncio.ensure_future(stream.append(body)) for body in (b"1", b"2", b"3"))
        await settle()
        second.cancel()
        await settle()
        assert stored == [b"1"]
        may_respond.set()
        await asyncio.gather(first, third)
        assert stored == [b"1", b"3"]


async def test_retries_failing_token_provider() -> None:
    outcomes: list[str | Exception] = [OSError("it is being replaced"), "fresh"]
    received: list[str] = []

    def token() -> str:
        outcome = outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def server(request: httpx.Request) -> httpx.Response:
        received.append(request.headers["authorization"])
        return STORED

    http_client = httpx.AsyncClient(transport=httpx.MockTransport(server))
    async with make_client(HttpTransport("http://x", token, client=HttpxClient(http_client))) as client:
        await client.stream("s", content_type="a/b").append("x")
    assert received == ["Bearer fresh"]


async def test_close_fails_requests_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_client.streams.unflushed.FLUSH_TIMEOUT_S", 0.01)
    requests: list[httpx.Request] = []

    async def hang(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        return await asyncio.get_running_loop().create_future()

    client = mock_client(hang)
    stream = client.stream("s", content_type="text/plain")
    producer = client.stream("p", content_type="text/plain").producer()
    ack: Any = await producer.append("x")
    appends = [asyncio.ensure_future(stream.append(item)) for item in "ab"]
    flushing = asyncio.ensure_future(producer.flush())
    await wait_until(lambda: len(requests) == 2)
    with pytest.raises(e.OutcomeUnknownError, match="final flush"):
        await client.aclose()
    await asyncio.wait([*appends, flushing, ack])
    assert [type(item.exception()) for item in appends] == [e.OutcomeUnknownError, e.ClientClosedError]
    assert isinstance(flushing.exception(), e.OutcomeUnknownError)


async def test_accepts_duplicate_without_offset() -> None:
    """The reference server omits the offset for duplicates, but the batch is committed nonetheless."""
    responses = [
        httpx.Response(200, headers={"stream-next-offset": "1", "producer-epoch": "0", "producer-seq": "0"}),
        httpx.Response(502),
        httpx.Response(204, headers={"producer-epoch": "0", "producer-seq": "1"}),
    ]

    async def server(request: httpx.Request) -> httpx.Response:
        return responses.pop(0)

    async with mock_client(server) as client:
        producer = client.stream("s", content_type="text/plain").producer()
        for record in "ab":
            await producer.append(record)
            await producer.flush()
        assert not responses
        responses.append(httpx.Response(204))
        with pytest.raises(e.DurableStreamError, match="has no stream-next-offset"):
            await client.stream("s", content_type="text/plain").append("x")


async def test_consumer_echoes_cursor() -> None:
    """A cache distinguishes polls by their cursor, and would otherwise serve the same response forever."""
    requests: list[dict[str, str]] = []
    up_to_date = {"content-type": "text/plain", "stream-up-to-date": "true"}
    responses = [
        httpx.Response(200, headers={"content-type": "text/plain", "stream-next-offset": "1"}, text="a"),
        httpx.Response(200, headers=up_to_date | {"stream-next-offset": "2"}, text="b"),
        httpx.Response(204, headers=up_to_date | {"stream-next-offset": "2", "stream-cursor": "7 & 8"}),
        httpx.Response(204, headers=up_to_date | {"stream-next-offset": "2", "stream-cursor": "9"}),
        httpx.Response(200, headers=up_to_date | {"stream-next-offset": "3", "stream-closed": "true"}, text="c"),
    ]

    async def server(request: httpx.Request) -> httpx.Response:
        requests.append(dict(request.url.params))
        return responses.pop(0)

    async with mock_client(server) as client:
        assert [page.text() async for page in client.stream("s").consume()] == ["a", "b", "c"]
    live = {"offset": "2", "live": "long-poll"}
    cursors = [{}, {"cursor": "7 & 8"}, {"cursor": "9"}]
    catch_up = [{"offset": offset, "paged": "true"} for offset in ("-1", "1")]
    assert requests == [*catch_up, *(live | cursor for cursor in cursors)]


@pytest.mark.parametrize("body", ["[12,34", "12,34]", "<html>", "["])
async def test_rejects_truncated_json_array(body: str) -> None:
    """A truncated body must fail even if its contents parse: ``[12,34`` must not yield 12 and 3."""

    async def server(request: httpx.Request) -> httpx.Response:
        headers = {"content-type": "application/json", "stream-next-offset": "1", "stream-up-to-date": "true"}
        return httpx.Response(200, headers=headers, text=body)

    async with mock_client(server) as client:
        with pytest.raises(e.DurableStreamError, match="not a JSON array of messages; it may have been truncated"):
            await client.stream("s").read()


def test_accepts_whitespace_in_json_array() -> None:
    headers = {"content-type": "Application/JSON; charset=utf-8", "stream-next-offset": "1"}
    for body, messages in ((b"", []), (b" [ ] \n", []), (b" [ 1,\n[2] ] ", [1, [2]])):
        page = codec.decode_page({"offset": "-1"}, codec.Response(200, headers, body))
        assert (page.json(), bool(page.bodies)) == (messages, bool(messages))


@pytest.mark.parametrize(
    ("url", "base"),
    [
        ("http://x", "http://x/v1/stream"),
        ("https://x:1/", "https://x:1/v1/stream"),
        ("http://x/v1/stream/", "http://x/v1/stream"),
        ("http://[::1]:1/events/v2/", "http://[::1]:1/events/v2"),
    ],
)
async def test_resolves_base_url(url: str, base: str) -> None:
    requests: list[httpx.Request] = []

    async def server(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        return httpx.Response(201, headers={"content-type": "text/plain", "stream-next-offset": "1"})

    http_client = httpx.AsyncClient(transport=httpx.MockTransport(server))
    async with make_client(HttpTransport(url, client=HttpxClient(http_client))) as client:
        await client.stream("a/1").fork("b")
    assert str(requests[0].url) == f"{base}/b"
    assert requests[0].headers["stream-forked-from"] == f"{httpx.URL(base).path}/a/1"


async def test_refreshes_custom_headers_per_request() -> None:
    received: list[tuple[str, str]] = []
    responses = [503, 200, 200]

    async def server(request: httpx.Request) -> httpx.Response:
        received.append((request.headers["authorization"], request.headers["x-key"]))
        return httpx.Response(responses.pop(0), headers={"content-type": "a/b", "stream-next-offset": "1"})

    fresh = (f"Bearer {number}" for number in range(9))
    http_client = httpx.AsyncClient(transport=httpx.MockTransport(server))
    transport = HttpTransport(
        "http://x", "token", lambda: {"Authorization": next(fresh), "X-Key": "k"}, client=HttpxClient(http_client)
    )
    async with make_client(transport) as client:
        await client.stream("s").head()
        await client.stream("s").read()
    assert received == [(f"Bearer {number}", "k") for number in range(3)], "retries must get fresh headers too"


async def test_rejects_invalid_custom_headers() -> None:
    for name, value in (("a b", "x"), ("", "x"), ("x", "\n"), ("x", " y"), ("x", "\u20ac")):
        with pytest.raises(ValueError, match="has an invalid name or value"):
            Client("http://x", headers={name: value})
    for name in ("Content-Type", "producer-id", "Stream-Seq"):
        with pytest.raises(ValueError, match="is reserved: the client sets it"):
            Client("http://x", headers={name: "x"})
    with pytest.raises(ValueError, match="headers require an HTTP target"):
        Client("x:1", headers={"x-key": "k"})

    async def server(request: httpx.Request) -> httpx.Response:
        return STORED

    def failing_headers() -> dict[str, str]:
        raise KeyError("TOKEN")

    http_client = httpx.AsyncClient(transport=httpx.MockTransport(server))
    async with make_client(HttpTransport("http://x", None, failing_headers, client=HttpxClient(http_client))) as client:
        with pytest.raises(KeyError, match="TOKEN"):
            await client.stream("s", content_type="text/plain").append("x")


def test_rejects_page_from_server_that_ignores_tail() -> None:
    response = codec.Response(200, {"stream-next-offset": "9"}, b"the oldest data")
    with pytest.raises(e.DurableStreamError, match="does not support tail or since"):
        codec.decode_page({"offset": "-1", "tail": "1"}, response)


async def test_consumer_fails_behind_proxy_that_drops_query_string() -> None:
    def read_from_start(_request: httpx.Request) -> httpx.Response:
        headers = {"content-type": "text/plain", "stream-next-offset": "9", "stream-up-to-date": "true"}
        return httpx.Response(200, headers=headers, content=b"data")

    http_client = httpx.AsyncClient(transport=httpx.MockTransport(read_from_start))
    async with make_client(HttpTransport("http://x", None, client=HttpxClient(http_client))) as client:
        consumer = client.stream("s").consume()
        assert (await anext(consumer)).data == b"data"
        with pytest.raises(e.DurableStreamError, match="drops the query string") as raised:
            await anext(consumer)
    assert not raised.value.retryable


@pytest.mark.parametrize(
    "etag",
    [f'"a-1-1:{1:016}_{5:016}:{2:016}_{9:016}:u"', f'"L3M=:{2:016}_{0:016}:{2:016}_{9:016}"', '"5d41402a"'],
    ids=["earlier-generation", "other-server", "rewritten"],
)
def test_accepts_page_whose_etag_does_not_prove_wrong_start(etag: str) -> None:
    response = codec.Response(200, {"stream-next-offset": f"{2:016}_{9:016}", "etag": etag}, b"data")
    assert codec.decode_page({"offset": f"{2:016}_{5:016}"}, response).data == b"data"


def test_rejects_cached_page_that_would_skip_data() -> None:
    headers = {"stream-next-offset": f"{1:016}_{9:016}", "etag": f'"a-1-1:{1:016}_{5:016}:{1:016}_{9:016}"'}
    with pytest.raises(e.DurableStreamError, match="include it in its cache key"):
        codec.decode_page({"offset": f"{1:016}_{2:016}"}, codec.Response(200, headers, b"data"))


async def test_idle_live_reads_do_not_delay_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "MAX_CONNECTIONS", 1)
    live_reads: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (await reader.readuntil(b"\r\n\r\n")).startswith(b"DELETE"):
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        else:
            live_reads.append(writer)
            await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        http = HttpTransport(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        reads = [asyncio.ensure_future(anext(http.follow("eve", "1", 0))) for _ in range(3)]
        await wait_until(lambda: len(live_reads) == len(reads))
        await http.delete("bob", 10)
        await http.aclose()
        await asyncio.gather(*reads, return_exceptions=True)
