"""SDK operations and errors against a real node, over gRPC and HTTP."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import NOW, Client, ProducerConfig, Stream
from durable_streams_client import errors as e
from durable_streams_client.types import AppendRequest, ProducerBatch
from tests.cluster.http_server.harness import wait_until
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", "--max-append-bytes", "100KiB") as node:
        yield node


@asynccontextmanager
async def client_and_path(target: str, **settings: Any) -> AsyncIterator[tuple[Client, str]]:
    async with Client(target, **settings) as client:
        yield client, uuid4().hex


async def create_text_stream(client: Client, path: str, *records: str) -> Stream:
    stream = client.stream(path, content_type="text/plain")
    await stream.create()
    for record in records:
        await stream.append(record)
    return stream


async def test_listing_reports_fork_lineage(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path, "abc")
        await stream.fork(f"{path}/fork")
        await client.stream(f"{path}/fork", content_type="text/plain").append("def")
        source, fork = [listed async for listed in client.list(path)]
        assert (source.forked_from, source.fork_offset, source.fork_count) == (None, None, 1)
        assert (fork.forked_from, fork.fork_offset, fork.fork_count) == (path, source.next_offset, 0)


async def test_trim_is_idempotent_and_spares_forks(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path)
        first, second, _ = [(await stream.append(text)).next_offset for text in ("ab", "cd", "ef")]
        await stream.fork(f"{path}/fork")
        await stream.close()
        assert [await stream.trim(before=offset) for offset in (second, second, first)] == [second] * 3
        assert (await stream.read()).data == b"ef"
        assert (await client.stream(f"{path}/fork").read()).data == b"abcdef"
        with pytest.raises(e.RetentionGoneError):
            await stream.read(first)


async def test_trim_rejects_invalid_offsets(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path, "a")
        old = (await stream.head()).offset
        await stream.delete()
        with pytest.raises(e.StreamNotFoundError):
            await stream.trim(before=old)
        await create_text_stream(client, path, "ab", "cd")
        stem = (await stream.head()).offset[:-1]
        await stream.trim(before=f"{stem}2")
        rules = {old: "earlier stream", f"{stem}3": "append boundary", f"{stem}5": "past the", NOW: "must be an offset"}
        for offset, rule in rules.items():
            with pytest.raises(e.BadRequestError, match=rule):
                await stream.trim(before=offset)
        assert (await stream.read()).data == b"cd"


async def test_user_metadata_is_set_replaced_and_listed(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = client.stream(path)
        initial = {"title": "Troms\u00f8 \U0001f600\x7f", "tags": [1]}
        await stream.create(content_type="text/plain", body="abc", metadata=initial)
        head = await stream.head()
        assert head.metadata == initial
        version = await stream.replace_metadata(b'{\n "n": 2}', if_match=head.metadata_version)
        with pytest.raises(e.MetadataVersionMismatchError):
            await stream.replace_metadata({}, if_match=head.metadata_version)
        with pytest.raises(ValueError, match="the limit is 4096"):
            await stream.replace_metadata({"text": "x" * 4096})
        await stream.fork(f"{path}/fork", metadata={"n": 3})
        source, fork = [listed async for listed in client.list(path)]
        assert (source.metadata, source.metadata_version, source.size_bytes) == ({"n": 2}, version, 3)
        assert source.last_append_at_ms == source.created_at_ms > 0
        assert (fork.metadata, fork.last_append_at_ms, fork.size_bytes) == ({"n": 3}, None, 3)


async def test_listing_continues_after_page_that_ends_early(server: Server, target: str) -> None:
    async with client_and_path(target) as (client, path):
        paths = [f"{path}/{number:03}" for number in range(250)]
        async with Client(f"{LOOPBACK}:{server.ports['grpc']}") as writer:
            await asyncio.gather(*(writer.stream(name).create(metadata={"text": "x" * 4000}) for name in paths))
        first_page = await client.session.transport.list_streams(path, "", 1000, 30)
        assert len(first_page.streams) < len(paths)
        assert [listed.path async for listed in client.list(path)] == paths


async def test_stream_lifecycle(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = client.stream(f"{path}/\u00e9 ?#%")
        created = await stream.create(content_type="text/plain", ttl_s=60, body="zero ")
        assert (created.existed, created.content_type, created.ttl_s, created.closed) == (
            False,
            "text/plain",
            60,
            False,
        )
        assert (await stream.create(content_type="text/plain", ttl_s=60)).existed
        first = await stream.append(b"one ")
        last = await stream.append("two", close=True)
        assert (first.closed, last.closed, first.duplicate) == (False, True, False)
        head = await stream.head()
        assert (head.content_type, head.offset, head.closed, head.ttl_s) == ("text/plain", last.next_offset, True, 60)
        page = await stream.read()
        assert (page.text(), page.next_offset, page.up_to_date, page.closed) == (
            "zero one two",
            last.next_offset,
            True,
            True,
        )
        rest = await stream.read(first.next_offset)
        assert (rest.data, rest.lag_bytes) == (b"two", 0)
        assert (await stream.read(NOW)).data == b""
        await stream.delete()
        with pytest.raises(e.StreamNotFoundError):
            await stream.head()


async def test_read_all_joins_pages_within_its_limit(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = client.stream(path, content_type="application/json")
        await stream.create()
        assert (await stream.read_all()).json() == []
        messages = [letter * 90_000 for letter in "abcdefghijklmn"]
        results = [await stream.append(message) for message in messages]
        first = await stream.read()
        whole = await stream.read_all()
        assert (first.up_to_date, whole.up_to_date, whole.json()) == (False, True, messages)
        assert (whole.offset, whole.next_offset) == (first.offset, results[-1].next_offset)
        assert (await stream.read_all(results[-2].next_offset, max_total_bytes=90_002)).json() == messages[-1:]
        with pytest.raises(e.ResultTooLargeError, match="max_total_bytes"):
            await stream.read_all(max_total_bytes=1_200_000)


async def test_numeric_offset_raises_type_error_that_names_the_alternatives() -> None:
    async with client_and_path("nowhere:1") as (client, path):
        stream: Any = client.stream(path)
        for method in (stream.read, stream.read_all, stream.consume):
            with pytest.raises(TypeError, match=r"not -1: pass START.*read_all"):
                await method(-1)


async def test_invalid_backward_read_names_the_argument() -> None:
    async with client_and_path("nowhere:1") as (client, path):
        stream: Any = client.stream(path)
        with pytest.raises(TypeError, match="before must be a str"):
            await stream.read(tail=1, before=5)
        with pytest.raises(ValueError, match="count must be from 1 to 10000"):
            await anext(stream.read_backward(10_001))


async def test_json_messages_round_trip(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = client.stream(path)
        await stream.create(content_type="application/json", expires_at_ms=4_000_000_000_123)
        assert (await stream.head()).expires_at_ms == 4_000_000_000_123
        other = client.stream(path)  # This handle must fetch the content type.
        await other.append({"say": "h\u00e9"})
        await other.append([1, [2]])
        await other.append(b'[3, "raw"]')
        assert (await stream.read()).json() == [{"say": "h\u00e9"}, [1, [2]], 3, "raw"]
        await stream.close()
        assert [item async for item in stream.consume().iter_json()] == [{"say": "h\u00e9"}, [1, [2]], 3, "raw"]


async def test_forks_and_lists(target: str) -> None:
    async with client_and_path(target) as (client, path):
        source = await create_text_stream(client, f"{path}/a", "one ", "two ")
        middle = (await source.read()).next_offset
        await source.append("three")
        fork = await source.fork(f"{path}/b", offset=middle)
        assert fork.content_type == "text/plain"
        await fork.append("other")
        part = await source.fork(f"{path}/c", offset="-1", sub_offset=2)
        assert [(await item.read()).text() for item in (source, fork, part)] == [
            "one two three",
            "one two other",
            "on",
        ]
        listed = [item async for item in client.list(f"{path}/")]
        assert [item.path for item in listed] == [f"{path}/{name}" for name in "abc"]
        assert listed[0].content_type == "text/plain"
        assert [item.path async for item in client.list(f"{path}/", after=f"{path}/b")] == [f"{path}/c"]


async def test_consumer_tails_until_stream_closes(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path, "0")

        async def write() -> None:
            for number in range(1, 6):
                await stream.append(str(number))
            await stream.close()

        writing = asyncio.ensure_future(write())
        consumer = stream.consume()
        assert "".join([page.text() async for page in consumer]) == "012345"
        assert (consumer.closed, consumer.up_to_date, consumer.lag_bytes) == (True, True, 0)
        assert consumer.offset == (await stream.head()).offset
        await writing


async def test_producer_writes_once_and_in_order(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path)
        async with stream.producer(config=ProducerConfig(batch_records=7)) as producer:
            acks = [await producer.append(f"{number}\n") for number in range(500)]
        text = (await stream.read()).text()
        assert text.split() == [str(number) for number in range(500)]
        ends = [(await ack).next_offset for ack in acks]
        assert ends == sorted(ends)
        config = ProducerConfig(batch_records=1)
        reused = stream.producer(producer.id, config=config)
        for number in range(4):
            await reused.append(str(number))
        with pytest.raises(e.ProducerFencedError, match="has already used epoch 0"):
            await reused.flush()
        async with stream.producer(producer.id, auto_claim=True, config=config) as claiming:
            for number in range(4):
                await claiming.append(str(number))
        assert claiming.epoch == 1
        assert (await stream.read()).text() == f"{text}0123"


async def test_producer_closes_stream_unless_fenced(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path)
        old = stream.producer("p")
        new = stream.producer("p", epoch=1)
        for producer in (old, new):
            await producer.append("x")
            await producer.flush()
        with pytest.raises(e.ProducerFencedError):
            await old.close_stream()
        await new.append("x")
        end = await new.close_stream()
        head = await stream.head()
        assert (end.closed, head.closed, end.next_offset) == (True, True, head.offset)
        assert (await stream.read()).text() == "xxx"
        with pytest.raises(e.StreamClosedError):
            await stream.producer().close_stream()


async def test_named_producer_closes_stream_without_records(target: str) -> None:
    """Regression: over HTTP, a close without records (as after a restart) was mistaken for a duplicate."""
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path, "x")
        assert (await stream.producer("p").close_stream()).closed
        assert (await stream.head()).closed
        other = await create_text_stream(client, f"{path}/2")
        earlier = other.producer("p")
        await earlier.append("x")
        await earlier.flush()
        with pytest.raises(e.ProducerFencedError):
            await other.producer("p").close_stream()
        assert not (await other.head()).closed


async def append_raw(client: Client, **request: Any) -> Any:
    return await client.session.transport.begin_append(AppendRequest(**request), 10)


def batch(epoch: int, seq: int) -> ProducerBatch:
    return ProducerBatch("p", epoch, seq)


async def assert_fails(
    call: Awaitable[Any], error_type: type[e.DurableStreamError], message: str, **fields: object
) -> None:
    with pytest.raises(e.DurableStreamError) as raised:
        await call
    assert type(raised.value) is error_type, raised.value
    assert message in str(raised.value)
    assert (raised.value.retryable, raised.value.maybe_applied) == (error_type.retryable, error_type.maybe_applied)
    for name, value in fields.items():
        assert getattr(raised.value, name) == value


async def test_each_failure_raises_specific_error(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = await create_text_stream(client, path)
        content_type = "text/plain"
        await append_raw(client, path=path, body=b"x", content_type=content_type, producer=batch(3, 0), stream_seq=None)
        await assert_fails(
            append_raw(client, path=path, body=b"x", content_type=content_type, producer=batch(2, 0)),
            e.ProducerFencedError,
            "producer is fenced: the current epoch is 3",
            epoch=3,
        )
        await assert_fails(
            append_raw(client, path=path, body=b"x", content_type=content_type, producer=batch(3, 5)),
            e.SequenceGapError,
            "sequence gap: expected 1, received 5",
            expected_seq=1,
            received_seq=5,
        )
        await assert_fails(
            append_raw(client, path=path, body=b"x", content_type=content_type, producer=batch(4, 5)),
            e.SequenceGapError,
            "a new epoch must start with",
            expected_seq=0,
        )
        await assert_fails(
            append_raw(client, path=path, body=b"{}", content_type="application/json"),
            e.ContentTypeMismatchError,
            "the stream holds text/plain",
            content_type="text/plain",
        )
        await assert_fails(
            stream.append("x" * 200_000), e.TooLargeError, "body is larger than 102400 bytes", field="body"
        )
        await assert_fails(client.stream("no/such").read(), e.StreamNotFoundError, "no stream at this path")
        await assert_fails(client.stream("no/such").head(), e.StreamNotFoundError, "")
        await assert_fails(client.stream("no/such").append("x"), e.StreamNotFoundError, "")
        await assert_fails(
            client.stream(path, content_type="text/html").create(), e.StreamExistsError, "different Content-Type"
        )
        await stream.append("x", stream_seq="5")
        await assert_fails(stream.append("x", stream_seq="4"), e.SeqConflictError, "must be greater than '5'")
        end = (await stream.head()).offset
        beyond_end = f"{end.partition('_')[0]}_{999:016d}"
        await assert_fails(stream.append("x", if_match=beyond_end), e.OffsetMismatchError, "tail offset", offset=end)
        other = client.stream(f"{path}/other", content_type="text/plain")
        await other.create()
        other_id = (await other.head()).stream_id
        await assert_fails(stream.append("x", expected_stream_id=other_id), e.StreamNotFoundError, "")
        await stream.append("y", if_match=end, expected_stream_id=(await stream.head()).stream_id)
        await assert_fails(stream.read("7"), e.BadRequestError, "offset must be -1, now, or an offset", field="offset")
        await assert_fails(stream.read(f"{9:016d}_{9:016d}"), e.RetentionGoneError, "read from -1")
        await assert_fails(client.stream("a//b").create(), e.BadRequestError, "path has an empty segment", field="path")
        await assert_fails(client.stream("x" * 2000).create(), e.BadRequestError, "path is longer than 1024 bytes")
        await assert_fails(client.stream("no/such").fork(f"{path}/f"), e.ForkSourceError, "", code="source_not_found")
        messages = client.stream(f"{path}/j")
        await messages.create(content_type="application/json")
        await assert_fails(messages.append(b"{"), e.InvalidJsonError, "body is not JSON", field="body")
        await stream.fork(f"{path}/f")
        end = (await stream.head()).offset
        await stream.close()
        await assert_fails(stream.append("x"), e.StreamClosedError, "this stream is closed", offset=end)
        await stream.delete()
        await assert_fails(stream.read(), e.StreamDeletedError, "its forks still need its data")
        await assert_fails(stream.head(), e.StreamDeletedError, "")


async def test_handle_keeps_content_type_after_consumer_ends(target: str) -> None:
    async with client_and_path(target) as (client, path):
        stream = client.stream(path)
        await stream.create(content_type="application/json")
        consumer = stream.consume()
        next_page = asyncio.ensure_future(anext(consumer))
        await wait_until(lambda: consumer.up_to_date)
        await client.stream(path).close()
        with pytest.raises(StopAsyncIteration):
            await next_page
        assert stream.content_type == "application/json"


@pytest.mark.loop("asyncio")
async def test_closing_client_fails_consumers(target: str) -> None:
    client = Client(target)
    stream = client.stream(uuid4().hex, content_type="text/plain")
    await stream.create()
    consumer = stream.consume()
    next_page = asyncio.ensure_future(anext(consumer))
    await wait_until(lambda: consumer.up_to_date)
    await client.aclose()
    with pytest.raises(e.DurableStreamError):
        async with asyncio.timeout(10):
            await next_page


@pytest.mark.parametrize("target", [f"{LOOPBACK}:1,{LOOPBACK}:2", f"http://{LOOPBACK}:1"], ids=["grpc", "http"])
async def test_unreachable_cluster_fails_within_timeout(target: str) -> None:
    async with client_and_path(target, timeout_s=0.5) as (client, path):
        await assert_fails(client.stream(path).head(), e.UnavailableError, "")
        await assert_fails(client.stream(path, content_type="a/b").append("x"), e.UnavailableError, "")


def test_client_is_bound_to_one_event_loop(target: str) -> None:
    client = Client(target)

    async def use() -> None:
        await client.stream("s", content_type="text/plain").create()

    with asyncio.Runner() as runner:
        runner.run(use())
        with pytest.raises(e.ClientClosedError, match=r"another event loop; create one client per .* lifespan hook"):
            asyncio.run(use())
        runner.run(client.aclose())
        with pytest.raises(e.ClientClosedError, match="was closed"):
            runner.run(use())


def test_rejects_invalid_target_or_token() -> None:
    for invalid in ("", " , ", []):
        with pytest.raises(ValueError, match="the target is empty"):
            Client(invalid)
    for token in ("abc\n", "", "\u00e9"):
        with pytest.raises(ValueError, match="invalid token"):
            Client("a:1", token=token)
    with pytest.raises(ValueError, match="a URL cannot be combined with gRPC addresses"):
        Client(["http://a", "b:4438"])
