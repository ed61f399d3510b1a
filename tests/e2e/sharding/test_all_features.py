"""Every feature across three shards on three nodes, with TLS and authentication, through nodes and a gateway."""

import asyncio
import contextlib
import hashlib
import itertools
import ssl
import tomllib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from pycrdt import Awareness, Doc, Text

from durable_streams_client import Client, RetryPolicy, Stream, Tls, WorkItem, WriterLease, tokens
from durable_streams_client.cli import main as cli
from durable_streams_client.state import Collection, StateSchema, StreamDB
from durable_streams_client.yjs import YjsDocument, YjsProvider
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.fake_llm import expected_body, running_llm
from tests.support.fake_webhook import running_webhook_server
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, running, wait_until

pytestmark = pytest.mark.nightly(part="sharding")

SHARDS = range(3)
JSON = "application/json"
TIMEOUT_S = 90
STREAM_QUOTA = 4
LIMITED_TOKEN = "a-static-token-for-the-quota-test-0123456789"
LIMITED_PRINCIPAL = f"""
[[token]]
name = "limited"
sha256 = "{hashlib.sha256(LIMITED_TOKEN.encode()).hexdigest()}"
allow = ["all:quota/"]
limits = {{ streams = {STREAM_QUOTA} }}
"""
PROXY_SETTINGS = {"proxy_secret": "a-secret-for-these-tests", "proxy_allow": f"http://{LOOPBACK}:*"}


@dataclass(frozen=True)
class Deployment:
    """A secured cluster, and the HTTPS URLs of its nodes followed by that of its gateway."""

    cluster: LocalCluster
    urls: list[str]
    tls: Tls
    signing_key: str

    def token(self, *scopes: str) -> str:
        return tokens.mint(self.signing_key, allow=scopes or ["all:*", "proxy"], subject="tester")

    def paths(self, prefix: str) -> list[str]:
        """Return one path on each shard."""
        return [self.cluster.path_on(shard, prefix) for shard in SHARDS]

    def client(self, target: str, *scopes: str) -> Client:
        return Client(target, token=self.token(*scopes), tls=self.tls, timeout_s=TIMEOUT_S)

    def http(self, token: str) -> httpx.Client:
        """Return a client that opens a connection per request, so that all processes of a node receive some."""
        headers = {"authorization": f"Bearer {token}", "connection": "close"}
        return httpx.Client(headers=headers, verify=ssl.create_default_context(cafile=self.tls.ca), timeout=TIMEOUT_S)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("deployment")
    secure = folder / "secure"
    assert cli.main(["secure", str(secure)]) == 0
    auth_file = secure / "auth.toml"
    auth_file.write_text(auth_file.read_text() + LIMITED_PRINCIPAL)
    settings = {"config": str(secure / "node.toml"), "webhooks_allow": f"http://{LOOPBACK}:*", **PROXY_SETTINGS}
    with running_cluster(3, folder, shards=len(SHARDS), **settings) as cluster:
        with running(secured_gateway(folder / "gateway", cluster, secure)) as gateway:
            urls = [url.replace("http:", "https:") for url in (*cluster.urls, gateway.url)]
            signing_key = tomllib.loads(auth_file.read_text())["signing"]["keys"][0]
            yield Deployment(cluster, urls, Tls(str(secure / "ca.crt")), signing_key)
        assert cluster.process is not None
        assert "Traceback" not in cluster.process.stderr


def secured_gateway(folder: Path, cluster: LocalCluster, secure: Path) -> GatewayServer:
    gateway = GatewayServer(folder, cluster.targets)
    files = {"auth_file": "auth.toml", "target_ca": "ca.crt", "tls_cert": "node.crt", "tls_key": "node.key"}
    gateway.settings = {name: str(secure / file) for name, file in files.items()} | PROXY_SETTINGS
    return gateway


@pytest.fixture(params=["grpc", "node", "gateway"])
def route(request: pytest.FixtureRequest, deployment: Deployment) -> tuple[str, str]:
    """A name that is unique to the route, and the SDK target that takes it."""
    targets = {"grpc": deployment.cluster.targets[0], "node": deployment.urls[1], "gateway": deployment.urls[-1]}
    return request.param, targets[request.param]


@contextlib.asynccontextmanager
async def connect(deployment: Deployment, target: str) -> AsyncIterator[Client]:
    async with asyncio.timeout(TIMEOUT_S), deployment.client(target) as client:
        yield client


async def read_until_closed(stream: Stream) -> list[Any]:
    async with stream.consume() as pages:
        return [message async for page in pages for message in page.json()]


def test_every_endpoint_checks_scopes_for_every_shard(deployment: Deployment) -> None:
    with deployment.http(deployment.token("all:allowed/")) as http, deployment.http("invalid") as anonymous:
        for url in deployment.urls:
            for allowed, denied in zip(deployment.paths("allowed/s"), deployment.paths("denied/s"), strict=True):
                assert http.put(f"{url}/v1/stream/{allowed}").status_code in (200, 201)
                assert http.put(f"{url}/v1/stream/{denied}").status_code == 403
                assert anonymous.get(f"{url}/v1/stream/{allowed}").status_code == 401


async def test_list_merges_all_shards_in_path_order(deployment: Deployment, route: tuple[str, str]) -> None:
    name, target = route
    paths = sorted(path for letter in "abc" for path in deployment.paths(f"list/{name}/{letter}"))
    async with connect(deployment, target) as client:
        await asyncio.gather(*(client.stream(path).create() for path in paths))
        assert [stream.path async for stream in client.list(f"list/{name}/")] == paths
        assert [stream.path async for stream in client.list(f"list/{name}/", after=paths[3])] == paths[4:]


async def test_fork_chain_reads_through_all_shards(deployment: Deployment, route: tuple[str, str]) -> None:
    name, target = route
    paths = deployment.paths(f"fork/{name}")
    async with connect(deployment, target) as client:
        stream = client.stream(paths[0], content_type=JSON)
        await stream.create(body=paths[0])
        for path in paths[1:]:
            source = stream
            stream = await stream.fork(path)
            await stream.append(path)
            await source.delete()
        assert (await stream.read_all()).json() == paths
        assert [fork.path async for fork in client.list(forks_of=paths[0])] == paths[-1:]


async def test_worker_receives_pattern_matches_from_all_shards(deployment: Deployment, route: tuple[str, str]) -> None:
    name, target = route
    paths = deployment.paths(f"jobs/{name}/job")
    async with connect(deployment, target) as client:
        subscription = client.subscription(f"jobs-{name}")
        await subscription.create(f"jobs/{name}/*")
        for path in paths:
            await client.stream(path).create(content_type=JSON, body=path)
        received = {}
        async with subscription.worker() as worker:
            async for work in worker:
                received[work.path] = work.json()
                if len(received) == len(paths):
                    break
        assert received == {path: [path] for path in paths}


async def test_poison_messages_wait_for_a_token_that_may_dead_letter(
    deployment: Deployment, route: tuple[str, str]
) -> None:
    name, target = route
    paths = deployment.paths(f"poison/{name}/job")
    done = list[int]()

    async def handle(work: WorkItem) -> None:
        done.append(6 // work.json()[0])

    async def work(scope: str) -> None:
        retry = RetryPolicy(max_attempts=2, delay_s=0.1)
        async with (
            deployment.client(target, scope, "all:wakes/") as client,
            client.subscription(f"poison-{name}").worker(retry=retry, idle_s=2) as worker,
        ):
            await worker.run(handle)

    async with connect(deployment, target) as client:
        subscription = client.subscription(f"poison-{name}")
        await subscription.create(f"poison/{name}/**", lease_s=2)
        for path in paths:
            await client.stream(path).create(content_type=JSON, body=b"[1, 0, 2]")
        read_only = asyncio.create_task(work("read+subscribe:poison/"))
        errors = [""]
        while not all("cannot write the dead-letter stream" in error and "create:" in error for error in errors):
            errors = [stream.checkpoint.error for stream in (await subscription.read()).streams]
        read_only.cancel()
        await asyncio.wait({read_only})
        await subscription.skip(paths[0])
        while (await subscription.read()).pending:
            await work("all:poison/")
        assert done == [6, 6, 6, 3, 3, 3]
        assert [await subscription.replay(path) for path in paths[1:]] == [1, 1]


async def test_webhook_is_called_for_streams_on_all_shards(deployment: Deployment) -> None:
    async with connect(deployment, deployment.urls[-1]) as client, running_webhook_server() as receiver:
        subscription = client.subscription("hooks")
        await subscription.create("hooks/*", webhook=receiver.url)
        for path in deployment.paths("hooks/event"):
            await client.stream(path).create(content_type=JSON, body=path)
            for count in itertools.count(1):
                if path.encode() in (await receiver.wait_for_delivery(count)).body:
                    break
        await subscription.delete()


def test_quota_counts_streams_on_all_shards(deployment: Deployment) -> None:
    owned = [deployment.cluster.path_on(1 + number % 2, f"quota/{number}") for number in range(STREAM_QUOTA)]
    extra = deployment.cluster.path_on(0, "quota/extra")
    with deployment.http(LIMITED_TOKEN) as http:
        for url, path in zip(itertools.cycle(deployment.urls), owned):
            assert http.put(f"{url}/v1/stream/{path}").status_code == 201

        def create_extra(url: str) -> int:
            status = http.put(f"{url}/v1/stream/{extra}").status_code
            if status == 201:  # The usage of the other shards arrives within about a second.
                http.delete(f"{url}/v1/stream/{extra}").raise_for_status()
            return status

        wait_until(lambda: all(create_extra(url) == 413 for url in deployment.urls), "the quota was not enforced")
        http.delete(f"{deployment.urls[0]}/v1/stream/{owned[0]}").raise_for_status()
        wait_until(lambda: all(create_extra(url) == 201 for url in deployment.urls), "the quota was not freed")


async def test_heartbeats_keep_leases_alive_on_all_shards(deployment: Deployment, route: tuple[str, str]) -> None:
    name, target = route

    async def check(client: Client, path: str) -> None:
        held, abandoned = (client.stream(f"{path}/-/{role}", content_type=JSON) for role in ("held", "abandoned"))
        await held.create(lease=WriterLease(4, "died"))
        async with held.producer() as producer:
            await abandoned.create(lease=WriterLease(5, "died"))
            # The expiry of the longer lease proves that the other would have expired without heartbeats.
            assert await read_until_closed(abandoned) == ["died"]
            await producer.close_stream("done")
        assert await read_until_closed(held) == ["done"]

    async with connect(deployment, target) as client:
        await asyncio.gather(*(check(client, path) for path in deployment.paths(f"lease/{name}")))


class Room(StateSchema):
    users = Collection[Any]("user", key="id")


async def test_state_replicates_between_endpoints_on_all_shards(deployment: Deployment, route: tuple[str, str]) -> None:
    name, target = route
    async with connect(deployment, target) as writer, connect(deployment, deployment.urls[2]) as reader:
        for path in deployment.paths(f"state/{name}"):
            stream = writer.stream(path, content_type=JSON)
            await stream.create()
            async with StreamDB(stream, Room) as local, StreamDB(reader.stream(path), Room) as remote:
                await remote.wait_for_txid(await local.write(Room.users.upsert({"id": "ann", "room": path})))
                assert dict(remote[Room.users]) == {"ann": {"id": "ann", "room": path}}


async def test_yjs_edits_and_awareness_reach_every_endpoint(deployment: Deployment) -> None:
    options: dict[str, Any] = {"token": deployment.token(), "tls": deployment.tls}
    services = [f"{url}/v1/yjs/test" for url in deployment.urls]
    ticks = itertools.count()

    async def check(name: str) -> None:
        docs = [Doc[Any]() for _ in services]
        awarenesses = [Awareness(doc) for doc in docs]
        async with contextlib.AsyncExitStack() as stack:
            for number, (service, doc, awareness) in enumerate(zip(services, docs, awarenesses, strict=True)):
                provider = YjsProvider(doc, service, name, awareness=awareness, **options)
                await stack.enter_async_context(provider)
                doc.get("text", type=Text).insert(0, str(number))
                await provider.wait_synced()
            while True:
                texts = {str(doc.get("text", type=Text)) for doc in docs}
                if len(texts) == 1 and all(len(awareness.states) == len(docs) for awareness in awarenesses):
                    break
                for awareness in awarenesses:  # Awareness updates are not durable, so clients repeat them.
                    awareness.set_local_state({"text": min(texts), "tick": next(ticks)})
                await asyncio.sleep(0.1)
        async with YjsDocument(services[0], name, **options) as document:
            assert sorted(str((await document.read()).get("text", type=Text))) == list("0123")

    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(*(check(f"document-{number}") for number in range(8)))


async def test_any_endpoint_serves_response_that_another_records(deployment: Deployment) -> None:
    def record_and_read(upstream_url: str, recorder: str, reader: str) -> bytes:
        with deployment.http(deployment.token()) as http:
            headers = {"upstream-url": f"{upstream_url}/3", "upstream-method": "POST"}
            created = http.post(f"{recorder}/v1/proxy", headers=headers, content=b"{}")
            assert created.status_code == 201, created.text
            location = httpx.URL(created.headers["location"]).raw_path.decode()
            body = b""
            offset = "-1"
            while True:
                page = http.get(f"{reader}{location}&offset={offset}&live=long-poll").raise_for_status()
                body = body + page.content
                offset = page.headers["stream-next-offset"]
                if "stream-closed" in page.headers:
                    return body

    async with running_llm() as upstream:
        # Response IDs are random, so twelve responses almost certainly use several shards.
        for recorder, reader in itertools.permutations(deployment.urls, 2):
            assert await asyncio.to_thread(record_and_read, upstream.url, recorder, reader) == expected_body(3)
