"""The gRPC SDK against three nodes with two shards, with authentication and TLS."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import count
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from durable_streams_client import Client, Stream, sync
from durable_streams_client.errors import OutcomeUnknownError, UnavailableError
from tests.e2e.test_security import SecuritySetup
from tests.support.cluster_process import LocalCluster, kill, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, clean_environment, running

SHARDS = (0, 1)
JSON = "application/json"
TIMEOUT_S = 200.0
"""A guard against hangs."""

pytestmark = [pytest.mark.nightly(part="sharding"), pytest.mark.loop("asyncio", timeout_s=TIMEOUT_S)]


class Deployment:
    """A secured cluster and a gateway in front of it."""

    def __init__(self, setup: SecuritySetup, cluster: LocalCluster, gateway: GatewayServer) -> None:
        self.setup = setup
        self.cluster = cluster
        self.gateway_target = f"{LOOPBACK}:{gateway.ports['grpc']}"

    def connect(self, target: str) -> Client:
        return Client(target, token=self.setup.mint_token, tls=self.setup.tls)

    def follower_target(self, shard: int) -> str:
        """Return the gRPC address of a member of ``shard`` that does not lead it."""
        leader = self.cluster.leader(shard)
        return self.cluster.address(next(name for name in self.cluster.names if name != leader), "grpc", shard)

    async def create_streams(self, client: Client, prefix: str) -> list[Stream]:
        """Create one stream on each shard."""
        streams = [client.stream(self.cluster.path_on(shard, prefix), content_type=JSON) for shard in SHARDS]
        await asyncio.gather(*(stream.create() for stream in streams))
        return streams

    async def find_receivers(self, request: Callable[[], Awaitable[object]], metric: str) -> set[tuple[str, int]]:
        """Make a request, and return the node name and shard of each process whose counter has grown."""
        before = await asyncio.to_thread(self._scrape, metric)
        await request()
        after = await asyncio.to_thread(self._scrape, metric)
        return {process for process, value in after.items() if value > before[process]}

    def _scrape(self, metric: str) -> dict[tuple[str, int], float]:
        values = {}
        for process in ((name, shard) for name in self.cluster.names for shard in SHARDS):
            families = text_string_to_metric_families(self.cluster.get_ops(*process, "/metrics"))
            samples = (sample for family in families for sample in family.samples)
            values[process] = sum(sample.value for sample in samples if sample.name == f"durable_streams_{metric}")
        return values

    async def wait_for_direct_writes(self, stream: Stream, shard: int) -> None:
        """Append until the leader of ``shard`` is the only process that receives the append from a client."""
        while await self.find_receivers(lambda: stream.append(0), "appends_total") != {
            (await asyncio.to_thread(self.cluster.leader, shard), shard)
        }:
            pass


@contextlib.contextmanager
def running_deployment(folder: Path) -> Iterator[Deployment]:
    setup = SecuritySetup(folder)
    with running_cluster(3, folder / "cluster", shards=2, config=str(setup.directory / "node.toml")) as cluster:
        cluster.ca = setup.tls.ca
        gateway = GatewayServer(
            folder / "gateway", cluster.targets, ["--config", str(setup.directory / "gateway.toml")]
        )
        gateway.arguments += ["--grpc", f"{LOOPBACK}:{gateway.ports['grpc']}"]
        with running(gateway):
            yield Deployment(setup, cluster, gateway)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with running_deployment(tmp_path_factory.mktemp("sdk")) as started:
        yield started


async def test_sends_requests_to_their_shard_without_hop(deployment: Deployment) -> None:
    seed = deployment.follower_target(0)
    async with deployment.connect(seed) as client:
        for shard, stream in enumerate(await deployment.create_streams(client, "direct")):
            await deployment.wait_for_direct_writes(stream, shard)
            readers = await deployment.find_receivers(stream.read, "read_bytes_total")
            assert [reader_shard for _, reader_shard in readers] == [shard]
        assert len([listed async for listed in client.list("direct")]) == len(SHARDS)


@pytest.mark.parametrize("entry", ["node", "gateway"])
async def test_producer_writes_to_stream_that_was_just_created(deployment: Deployment, entry: str) -> None:
    """The first batch is accepted only if the client has learned the last stream ID of the stream's own shard."""
    target = deployment.gateway_target if entry == "gateway" else deployment.follower_target(0)
    async with deployment.connect(deployment.cluster.targets[0]) as creator, deployment.connect(target) as client:
        for number in range(20):
            # Only shard 1 allocates IDs in most rounds, so that the IDs of the shards drift apart.
            path = deployment.cluster.path_on(int(number % 5 > 0), f"new/{entry}/{number}")
            await creator.stream(path).create(content_type=JSON)
            async with client.stream(path, content_type=JSON).producer() as producer:
                await producer.append(number)
            assert (await client.stream(path).read()).json() == [number]


def test_blocking_client_and_command_line_reach_every_shard(deployment: Deployment) -> None:
    setup = deployment.setup
    target = deployment.follower_target(0)
    with sync.Client(target, token=setup.mint_token, tls=setup.tls) as client:
        for shard in SHARDS:
            stream = client.stream(path := deployment.cluster.path_on(shard, "blocking"))
            stream.create(content_type="text/plain", body="a")
            options = ["--target", target, "--token", setup.mint_token(), "--ca", str(setup.tls.ca)]
            command = [sys.executable, "-m", "durable_streams_client.cli", "append", path, "b", *options]
            subprocess.run(command, env=clean_environment(), check=True, timeout=TIMEOUT_S)
            assert stream.read().data == b"ab"


class Workload:
    """A producer that appends 0, 1, 2, ... to a stream, and a live reader that checks the sequence."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._received = 0
        self._progress = asyncio.Condition()
        self._is_stopped = False

    async def _produce(self) -> int:
        async with self._stream.producer() as producer:
            for number in count():
                if self._is_stopped:
                    break
                await producer.append(number)
                await asyncio.sleep(0.01)
        await self._stream.close()
        return number

    async def _consume(self) -> None:
        async with self._stream.consume() as consumer:
            async for number in consumer.iter_json():
                assert number == self._received
                async with self._progress:
                    self._received += 1
                    self._progress.notify_all()

    async def wait_for_progress(self) -> None:
        goal = self._received + 100
        async with self._progress:
            await self._progress.wait_for(lambda: self._received >= goal)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Workload]:
        async with asyncio.TaskGroup() as tasks:
            produced = tasks.create_task(self._produce())
            tasks.create_task(self._consume())
            yield self
            self._is_stopped = True
        assert self._received == produced.result()


@pytest.fixture
def private_deployment(tmp_path: Path) -> Iterator[Deployment]:
    with running_deployment(tmp_path) as deployment:
        yield deployment


async def test_failures_of_one_shard_lose_nothing_and_spare_the_other(private_deployment: Deployment) -> None:
    deployment = private_deployment
    cluster = deployment.cluster
    async with (
        deployment.connect(deployment.follower_target(0)) as direct,
        deployment.connect(deployment.gateway_target) as proxied,
    ):
        clients = {"direct": direct, "proxied": proxied}
        plain = {name: await deployment.create_streams(client, f"plain/{name}") for name, client in clients.items()}
        for shard, stream in enumerate(plain["direct"]):
            await deployment.wait_for_direct_writes(stream, shard)

        async with contextlib.AsyncExitStack() as stack:
            workloads = [
                await stack.enter_async_context(Workload(stream).running())
                for name, client in clients.items()
                for stream in await deployment.create_streams(client, f"load/{name}")
            ]
            await asyncio.gather(*(workload.wait_for_progress() for workload in workloads))
            kill(cluster.shard_pids(1)[await asyncio.to_thread(cluster.leader, 1)])
            await asyncio.gather(*(workload.wait_for_progress() for workload in workloads))

        kill(cluster.shard_pids(1)[await asyncio.to_thread(cluster.leader, 1)])  # Shard 1 loses its quorum.
        await asyncio.gather(*(check_outage(up, down) for up, down in plain.values()))


async def check_outage(up: Stream, down: Stream) -> None:
    """Check that appends and live reads on ``up`` complete while an append to ``down`` is waiting in vain."""
    with pytest.raises((UnavailableError, OutcomeUnknownError)):
        await down.append(0, timeout_s=1)  # It may fail at once, with the connection to the leader that was killed.
    stalled = asyncio.ensure_future(down.append(0, timeout_s=6))
    completed = 0
    async with up.consume((await up.head()).offset) as consumer:
        messages = consumer.iter_json()
        while not stalled.done():
            await up.append(completed)
            assert await anext(messages) == completed
            completed += 1
    assert completed > 1, "the appends must not wait for the stalled one"
    with pytest.raises((UnavailableError, OutcomeUnknownError)):
        await stalled
