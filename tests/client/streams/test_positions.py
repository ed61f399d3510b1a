"""``Client.follow_prefix`` with saved positions: generated changes against a model, and single cases."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import (
    NOW,
    START,
    Client,
    PrefixEvent,
    PrefixListed,
    RetentionGoneError,
    Stream,
    StreamClosed,
    StreamCreated,
    StreamData,
    StreamDeleted,
    StreamFailed,
    sync,
)
from durable_streams_client.transport.http.prefix import MAX_EXTRA_ROUNDS
from tests.client.integrations.embedded import virtual_time_client
from tests.client.streams.test_prefix import create, take
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, free_ports, running, running_server

OFFSET = "0000000000000001_0000000000000005"
PATH_COUNT = 8
RESTARTS = 3
CHANGES_PER_RESTART = 25


@dataclass
class StreamModel:
    """One stream, from its creation to its deletion. Every message is unique among all streams."""

    messages: list[int] = field(default_factory=list)
    trimmed_count: int = 0
    is_closed: bool = False
    processed_count: int = 0
    """The number of messages that the reader has processed, or whose loss it has accepted."""


class Writer:
    """The source of random changes. It applies each one to the cluster and to the model."""

    def __init__(self, client: Client, rng: Random) -> None:
        self._client = client
        self._rng = rng
        self._numbers = count()
        self.prefix = f"{uuid4().hex}/"
        self.models: dict[str, StreamModel] = {}

    def _stream(self, path: str) -> Stream:
        return self._client.stream(path, content_type="application/json")

    async def change_something(self) -> None:
        path = f"{self.prefix}{self._rng.randrange(PATH_COUNT)}"
        model = self.models.get(path)
        if model is None:
            await self.create(path)
            return
        match self._rng.choice(["append"] * 5 + ["trim", "trim", "close", "delete", "recreate"]):
            case "append" if not model.is_closed:
                await self.append(path)
            case "trim":
                await self._stream(path).trim(before=(await self._stream(path).head()).offset)
                model.trimmed_count = len(model.messages)
            case "close":
                await self._stream(path).close()
                model.is_closed = True
            case "delete":
                await self._stream(path).delete()
                del self.models[path]
            case "recreate":
                await self._stream(path).delete()
                await self.create(path)

    async def create(self, path: str) -> None:
        await self._stream(path).create()
        self.models[path] = StreamModel()

    async def append(self, path: str) -> None:
        message = next(self._numbers)
        await self._stream(path).append(message)
        self.models[path].messages.append(message)


class Reader:
    """An application that saves its positions, and accepts a loss on its next run."""

    def __init__(self, writer: Writer, *, may_get_trimmed_data: bool) -> None:
        self._writer = writer
        self._may_get_trimmed_data = may_get_trimmed_data
        self._positions: dict[str, str] = {}
        self._saved_models: dict[str, StreamModel] = {}
        """The stream from which each position stems."""
        self._received: dict[str, list[Any]] = defaultdict(list)
        self._is_listed = False

    async def run(self, client: Client) -> None:
        """Resume, and check the events. Last appends to all streams reveal the events that should not have come."""
        models = self._writer.models
        for path, position in self._positions.items():
            if position == START and path in models:
                models[path].processed_count = models[path].trimmed_count
                self._saved_models[path] = models[path]
        deleted = {path for path in self._positions if models.get(path) is not self._saved_models[path]}
        self._received.clear()
        self._is_listed = False

        async with aclosing(client.follow_prefix(self._writer.prefix, positions=self._positions)) as events:
            await self._catch_up(events)
            await self._writer.create(f"{self._writer.prefix}{uuid4().hex}")
            for path, model in models.items():
                if not model.is_closed:
                    await self._writer.append(path)
            await self._catch_up(events)

        for path in {*deleted, *models, *self._received}:
            self._check(path, is_deleted=path in deleted)

    async def _catch_up(self, events: AsyncIterator[PrefixEvent]) -> None:
        while not (self._is_listed and all(map(self._has_caught_up, self._writer.models))):
            self._handle(await anext(events))

    def _has_caught_up(self, path: str) -> bool:
        model = self._writer.models[path]
        received = self._received[path]
        if "lost" in received or "closed" in received:
            return True
        unprocessed = model.messages[model.processed_count :]
        return not model.is_closed and "created" in received and set(unprocessed) <= set(received)

    def _handle(self, event: PrefixEvent) -> None:
        match event:
            case PrefixListed():
                self._is_listed = True
            case StreamCreated(path):
                self._received[path].append("created")
            case StreamData(path, page):
                self._received[path] += page.json()
                self._positions[path] = event.position
                self._saved_models[path] = self._writer.models[path]
            case StreamClosed(path):
                self._received[path].append("closed")
            case StreamDeleted(path):
                self._received[path].append("deleted")
                del self._positions[path]
            case StreamFailed(path, error):
                assert isinstance(error, RetentionGoneError)
                self._received[path].append("lost")
                self._positions[path] = START
                self._saved_models[path] = self._writer.models[path]

    def _check(self, path: str, *, is_deleted: bool) -> None:
        opening = ["deleted"] if is_deleted else []
        model = self._writer.models.get(path)
        if model is None:
            assert self._received[path] == opening, path
            return
        opening.append("created")
        unprocessed = model.messages[model.processed_count :]
        complete = [*opening, *unprocessed, *(["closed"] if model.is_closed else [])]
        lost_count = model.trimmed_count - model.processed_count
        if lost_count <= 0:
            allowed = [complete]
        elif self._may_get_trimmed_data:
            allowed = [complete, *([*opening, *unprocessed[:kept], "lost"] for kept in range(lost_count))]
        else:
            allowed = [[*opening, "lost"]]
        assert self._received[path] in allowed, path
        model.processed_count = len(model.messages)


@pytest.fixture(scope="module")
def targets(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, list[str]]]:
    """Yield the gRPC and HTTP targets of a single node, of a host with two shards, and of that host's gateway."""
    with running_server("--shards", "2") as host:
        host_grpc = f"{LOOPBACK}:{host.ports['grpc']}"
        gateway_grpc = f"{LOOPBACK}:{free_ports(1)[0]}"
        gateway = GatewayServer(tmp_path_factory.mktemp("gateway"), [host_grpc], ["--grpc", gateway_grpc])
        with running(gateway):
            yield {
                "node": [f"{LOOPBACK}:{server.ports['grpc']}", server.url],
                "shards": [host_grpc, host.url],
                "gateway": [gateway_grpc, gateway.url],
            }


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=120)
async def test_reports_every_change_made_while_reader_was_down(targets: dict[str, list[str]], seed: int) -> None:
    """Each restart switches the transport, so each one also reads the positions of the other."""

    async def run_sequence(server: str, first_transport: int) -> None:
        async with Client(targets[server][0]) as client:
            writer = Writer(client, Random(seed))
            # Like a gateway, a shard buffers the messages that it has relayed from another shard.
            reader = Reader(writer, may_get_trimmed_data=server != "node")
            for restart in range(RESTARTS + 1):
                for _ in range(CHANGES_PER_RESTART):
                    await writer.change_something()
                async with Client(targets[server][(first_transport + restart) % 2]) as reading_client:
                    await reader.run(reading_client)

    async with asyncio.TaskGroup() as tasks:
        for server in targets:
            for first_transport in (0, 1):
                tasks.create_task(run_sequence(server, first_transport))


@pytest.mark.integration
def test_blocking_client_resumes_from_position_and_from_plain_offset(target: str) -> None:
    prefix = f"{uuid4().hex}/"
    with sync.Client(target) as client:

        def read_page(positions: dict[str, str]) -> StreamData:
            with closing(client.follow_prefix(prefix, positions=positions)) as events:
                return next(event for event in events if isinstance(event, StreamData))

        stream = client.stream(f"{prefix}s", content_type="text/plain")
        stream.create(body="one")
        first = read_page({})
        stream.append("two")
        assert read_page({stream.path: first.position}).page.data == b"two"
        assert read_page({stream.path: first.page.next_offset}).page.data == b"two"


@pytest.mark.loop("virtual", timeout_s=600)
async def test_http_reports_trim_of_stream_that_is_created_during_the_iteration() -> None:
    async with virtual_time_client() as client, aclosing(client.follow_prefix("", positions={})) as events:
        assert await anext(events) == PrefixListed()
        await create(client, "s", b"trimmed")
        stream = client.stream("s")
        await stream.trim(before=(await stream.head()).offset)
        assert await take(events, 2) == {"s": ["Created", "Failed"]}


@pytest.mark.loop("virtual", timeout_s=600)
async def test_http_reads_each_new_stream_once_beyond_the_limit_on_extra_requests() -> None:
    async with virtual_time_client() as client, aclosing(client.follow_prefix("", positions={})) as events:
        assert await anext(events) == PrefixListed()
        for path in map(str, range(2 * MAX_EXTRA_ROUNDS)):
            await create(client, path, b"data")
            assert await take(events, 2) == {path: ["Created", b"data"]}


@pytest.mark.parametrize(
    ("offset", "positions", "message"),
    [
        (NOW, {}, "cannot be combined with offset NOW"),
        (START, {"other/s": OFFSET}, "not under the prefix"),
        *[
            (START, {"runs/s": position}, "is not a position")
            for position in ("", None, 5, NOW, OFFSET[:-1], f"{OFFSET}\n", f":{OFFSET}", f"id:{START}")
        ],
    ],
)
def test_rejects_invalid_positions_before_any_request(offset: str, positions: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Client("127.0.0.1:1").follow_prefix("runs/", offset, positions=positions)
