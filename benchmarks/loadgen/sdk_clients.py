"""One interface to the SDK's asyncio and blocking APIs and to its peers, so that each workload is written once."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from typing import Any, Protocol

from benchmarks.loadgen.redis_writer import RedisWriter
from durable_streams_client import Client, WorkItem, sync
from durable_streams_client.streams.stream import Stream

Job = Coroutine[Any, Any, int]
"""A writer or a reader, which returns its number of messages."""
CONTENT_TYPE = "application/octet-stream"
OnMessage = Callable[[str, bytes], None]
"""A function that receives a stream's name and one of its messages."""
QUEUE = "queue"
FETCH_MESSAGES = 100
MAX_FETCH_MESSAGES = 10_000


class MessageClient(Protocol):
    """A client under test. Streams, producers and acknowledgements are the library's own objects."""

    async def open(self, name: str) -> Any:
        """Return a stream, and create it if it does not exist."""

    async def append(self, stream: Any, data: bytes) -> None:
        """Append a message, and wait for its acknowledgement."""

    def producer(self, stream: Any) -> contextlib.AbstractAsyncContextManager[Any]:
        """Open a producer for ``send``."""

    async def send(self, producer: Any, data: bytes) -> Any:
        """Start to append a message, and return its pending acknowledgement."""

    def follow(self, stream: Any) -> AsyncGenerator[bytes]:
        """Yield a stream's data from its start, in chunks of whole messages."""

    async def create_queue(self, batch_size: int) -> None:
        """Create a queue of the later messages of all streams."""
        raise NotImplementedError

    async def drain_queue(self, on_message: OnMessage, concurrency: int, batch_size: int) -> None:
        """Process each stream's messages in order. A crash may repeat ``batch_size`` messages of each."""
        raise NotImplementedError

    async def wait(self, acknowledgement: Any) -> None:
        await acknowledgement

    async def run_concurrently(self, jobs: Sequence[Job]) -> list[int]:
        """Return the jobs' results in order, or raise the first failure at once."""
        return await asyncio.gather(*jobs)


class AsyncioClient(MessageClient):
    """The SDK's asyncio API. The targets select gRPC or HTTP."""

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(cls, targets: Sequence[str], prefix: str) -> AsyncIterator[MessageClient]:
        async with Client(targets) as client:
            yield cls(client, prefix)

    async def open(self, name: str) -> Stream:
        stream = self._client.stream(f"{self._prefix}/{name}", content_type=CONTENT_TYPE)
        await stream.create()
        return stream

    async def append(self, stream: Stream, data: bytes) -> None:
        await stream.append(data)

    def producer(self, stream: Stream) -> contextlib.AbstractAsyncContextManager[Any]:
        return stream.producer()

    async def send(self, producer: Any, data: bytes) -> Any:
        return await producer.append(data)

    async def follow(self, stream: Stream) -> AsyncGenerator[bytes]:
        async with stream.consume() as consumer:
            async for data in consumer.iter_bytes():
                yield data

    async def create_queue(self, batch_size: int) -> None:
        await self._client.subscription(self._prefix).create(f"{self._prefix}/*")

    async def drain_queue(self, on_message: OnMessage, concurrency: int, batch_size: int) -> None:
        async def handle(work: WorkItem) -> None:
            for message in work.page.bodies:
                on_message(work.path, message)

        async with self._client.subscription(self._prefix).worker(idle_s=0, batch_size=batch_size) as worker:
            await worker.run(handle, concurrency=concurrency)


class BlockingClient(MessageClient):
    """The SDK's blocking API, with a thread for each job. Its coroutines never suspend; see ``run_blocking``."""

    def __init__(self, client: sync.Client, prefix: str) -> None:
        self._client = client
        self._prefix = prefix

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(cls, targets: Sequence[str], prefix: str) -> AsyncIterator[MessageClient]:
        with sync.Client(targets) as client:
            yield cls(client, prefix)

    async def open(self, name: str) -> sync.Stream:
        stream = self._client.stream(f"{self._prefix}/{name}", content_type=CONTENT_TYPE)
        stream.create()
        return stream

    async def append(self, stream: sync.Stream, data: bytes) -> None:
        stream.append(data)

    @contextlib.asynccontextmanager
    async def producer(self, stream: sync.Stream) -> AsyncIterator[sync.Producer]:
        with stream.producer() as producer:
            yield producer

    async def send(self, producer: sync.Producer, data: bytes) -> Future[Any]:
        return producer.append(data)

    async def follow(self, stream: sync.Stream) -> AsyncGenerator[bytes]:
        with stream.consume() as consumer:
            for data in consumer.iter_bytes():
                yield data

    async def wait(self, acknowledgement: Future[Any]) -> None:
        acknowledgement.result()

    async def run_concurrently(self, jobs: Sequence[Job]) -> list[int]:
        threads = ThreadPoolExecutor(len(jobs))
        futures = [threads.submit(run_blocking, job) for job in jobs]
        threads.shutdown(wait=False)  # After a writer's failure, its reader waits until the client closes.
        for future in as_completed(futures):
            future.result()
        return [future.result() for future in futures]


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends on the calling thread, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("cannot run a coroutine without an event loop: it suspended")


class RedisClient(MessageClient):
    """redis-py, which takes part only in the workload without readers or producers."""

    def __init__(self, writer: RedisWriter, prefix: str) -> None:
        self._writer = writer
        self._prefix = prefix

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(cls, targets: Sequence[str], prefix: str) -> AsyncIterator[MessageClient]:
        async with contextlib.aclosing(RedisWriter(targets, is_continuous=True)) as writer:
            yield cls(writer, prefix)

    async def open(self, name: str) -> str:
        return f"{self._prefix}:{name}"

    async def append(self, stream: str, data: bytes) -> None:
        await self._writer.append(stream, data)

    def producer(self, stream: str) -> contextlib.AbstractAsyncContextManager[Any]:
        raise NotImplementedError

    async def send(self, producer: Any, data: bytes) -> Any:
        raise NotImplementedError

    def follow(self, stream: str) -> AsyncGenerator[bytes]:
        raise NotImplementedError


class JetStreamClient(MessageClient):
    """nats-py at the leader of one JetStream stream with three replicas. Each of our streams is one of its subjects."""

    def __init__(self, context: Any, prefix: str) -> None:
        self._context = context
        self._prefix = prefix

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(cls, targets: Sequence[str], prefix: str) -> AsyncIterator[MessageClient]:
        import nats

        async with await nats.connect(f"nats://{targets[0]}") as connection:
            manager: Any = connection.jsm(timeout=30)
            created = await manager.add_stream(name=prefix, subjects=[f"{prefix}.>"], num_replicas=len(targets))
        async with await nats.connect(f"nats://{created.cluster.leader}") as connection:
            yield cls(connection.jetstream(), prefix)

    async def open(self, name: str) -> str:
        return f"{self._prefix}.{name}"

    async def append(self, stream: str, data: bytes) -> None:
        await self._context.publish(stream, data)

    def producer(self, stream: str) -> contextlib.AbstractAsyncContextManager[str]:
        return contextlib.nullcontext(stream)

    async def send(self, producer: str, data: bytes) -> Any:
        return await self._context.publish_async(producer, data)

    async def follow(self, stream: str) -> AsyncGenerator[bytes]:
        subscription = await self._context.subscribe(stream, stream=self._prefix, ordered_consumer=True)
        try:
            async for received in subscription.messages:
                yield received.data
        finally:
            await subscription.unsubscribe()

    async def create_queue(self, batch_size: int) -> None:
        policy = "explicit" if batch_size == 1 else "all"
        # A fetch of more than the default of 1,000 unacknowledged messages would wait for its timeout.
        await self._context.add_consumer(self._prefix, durable_name=QUEUE, ack_policy=policy, max_ack_pending=-1)

    async def drain_queue(self, on_message: OnMessage, concurrency: int, batch_size: int) -> None:
        import nats

        info = await self._context.consumer_info(self._prefix, QUEUE)
        fetch_size = min(MAX_FETCH_MESSAGES, max(FETCH_MESSAGES, batch_size) * concurrency)
        async with await nats.connect(f"nats://{info.cluster.leader}") as connection:
            subscription = await connection.jetstream().pull_subscribe_bind(QUEUE, self._prefix)
            remaining = info.num_pending
            while remaining:
                messages = await subscription.fetch(min(remaining, fetch_size), timeout=30)
                remaining -= len(messages)
                if batch_size == 1:
                    await _acknowledge_each(messages, on_message)
                    continue
                for message in messages:
                    on_message(message.subject, message.data)
                await (messages[-1].ack() if remaining else messages[-1].ack_sync(timeout=30))


async def _acknowledge_each(messages: list[Any], on_message: OnMessage) -> None:
    """Process the subjects concurrently, and wait for each acknowledgement before a subject's next message."""

    async def process(subject_messages: list[Any]) -> None:
        for message in subject_messages:
            on_message(message.subject, message.data)
            await message.ack_sync(timeout=30)

    by_subject = defaultdict(list)
    for message in messages:
        by_subject[message.subject].append(message)
    await asyncio.gather(*map(process, by_subject.values()))
