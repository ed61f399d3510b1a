"""Logout on three nodes with two shards and a gateway."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client, errors, tokens
from durable_streams_client.admin import Admin
from durable_streams_cluster.features.subscriptions.indexed import LOG_PREFIX
from tests.support.cluster_process import LocalCluster, kill, running_interactively
from tests.support.gateway_process import GatewayServer
from tests.support.multiplex import URL as MULTIPLEX_URL
from tests.support.server_process import LOOPBACK, free_ports, running, wait_until

pytestmark = [pytest.mark.nightly(part="sharding"), pytest.mark.loop("asyncio", timeout_s=180)]

KEY = "5a" * 32
DOCUMENT = "/v1/yjs/app/docs/d"
DEADLINE_S = 5


class Deployment:
    def __init__(self, cluster: LocalCluster, gateway: GatewayServer, gateway_target: str) -> None:
        self.cluster = cluster
        self.gateway = gateway
        self.gateway_target = gateway_target
        self.paths = [cluster.path_on(shard, "chats/c") for shard in (0, 1)]


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    auth_file = tmp_path / "auth.toml"
    grpc = f"{LOOPBACK}:{free_ports(1)[0]}"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    cluster = LocalCluster(tmp_path / "cluster", 3, shards=2, auth_file=str(auth_file))
    with running_interactively(cluster):
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets, ["--auth-file", str(auth_file), "--grpc", grpc])
        with running(gateway):
            yield Deployment(cluster, gateway, grpc)


class User:
    """A subject with live reads. Each task in ``reads`` ends when the server ends its read."""

    def __init__(self, stack: AsyncExitStack, subject: str) -> None:
        self._stack = stack
        self.token = tokens.mint(KEY, all="*", subject=subject)
        self.http = httpx.AsyncClient(headers={"authorization": f"Bearer {self.token}"}, timeout=60, trust_env=False)
        stack.push_async_callback(self.http.aclose)
        self.reads: list[asyncio.Task[None]] = []

    async def read_sse(self, url: str, body: object = None) -> None:
        response = await self._stack.enter_async_context(self.http.stream("POST" if body else "GET", url, json=body))
        assert response.status_code == 200, url

        async def drain() -> None:
            with suppress(httpx.TransportError):
                await response.aread()

        self._add(asyncio.create_task(drain()))

    async def follow(self, target: str, path: str) -> None:
        """Follow a stream with the SDK, which uses long polls if the target is a URL."""
        client = await self._stack.enter_async_context(Client(target, token=self.token))
        messages = client.stream(path).consume().iter_json()
        await anext(messages)

        async def expect_rejection() -> None:
            with pytest.raises(errors.AuthenticationError, match="revoked"):
                await anext(messages)

        self._add(asyncio.create_task(expect_rejection()))

    def _add(self, read: asyncio.Task[None]) -> None:
        self.reads.append(read)
        self._stack.callback(read.cancel)

    async def read_everywhere(self, deployment: Deployment) -> None:
        cluster = deployment.cluster
        for url in (*cluster.urls, deployment.gateway.url):
            await self.read_sse(url + MULTIPLEX_URL, {"prefixes": [{"url": "chats/"}]})
            await self.read_sse(f"{url}{DOCUMENT}?offset=-1&live=sse")
            await self.read_sse(f"{url}{DOCUMENT}?awareness=default&offset=now&live=sse")
            for path in deployment.paths:
                await self.read_sse(f"{url}/v1/stream/{path}?offset=-1&live=sse")
                await self.follow(url, path)
        for shard, path in enumerate(deployment.paths):
            for target in (
                deployment.gateway_target,
                *(cluster.address(name, "grpc", shard) for name in cluster.names),
            ):
                await self.follow(target, path)


async def test_logout_ends_live_reads_everywhere(deployment: Deployment) -> None:
    cluster = deployment.cluster
    gateway = deployment.gateway
    loop = asyncio.get_running_loop()
    token = tokens.mint(KEY, allow=["revoke"])
    whoami = f"{gateway.url}/v1/whoami"
    async with AsyncExitStack() as stack:
        backend = await stack.enter_async_context(Client(gateway.url, token=token))
        ann = User(stack, "ann")
        bob = User(stack, "bob")
        (await ann.http.put(gateway.url + DOCUMENT)).raise_for_status()
        for path in deployment.paths:
            (await ann.http.put(gateway.stream(path), json=["hello"])).raise_for_status()
        await asyncio.gather(ann.read_everywhere(deployment), bob.read_everywhere(deployment))
        assert not any(read.done() for read in ann.reads)

        started_s = loop.time()
        await backend.revoke_tokens("ann")
        returning = User(stack, "ann")
        await asyncio.wait_for(asyncio.gather(*ann.reads), DEADLINE_S)
        print(f"{len(ann.reads)} live reads ended after {loop.time() - started_s:.2f} s")
        assert not any(read.done() for read in bob.reads)

        # An election on shard 0 neither ends a read on shard 1 nor prevents the next logout.
        await returning.read_sse(f"{gateway.stream(deployment.paths[1])}?offset=-1&live=sse")
        kill(cluster.shard_pids(0)[cluster.leader(0)])
        command = ["token", "revoke", "bob", "--target", ",".join(cluster.targets), "--token", token]
        await asyncio.to_thread(subprocess.run, [sys.executable, "-m", "durable_streams_cluster", *command], check=True)
        started_s = loop.time()
        # Restart the killed process, because a client that had only that target may not have discovered another.
        assert cluster.process is not None
        await asyncio.to_thread(cluster.process.wait_line, "press Enter to restart")
        cluster.process.write_stdin("\n")
        await asyncio.wait_for(asyncio.gather(*bob.reads), 60)
        print(f"after an election: {loop.time() - started_s:.2f} s")
        assert not returning.reads[0].done()

        await asyncio.to_thread(gateway.kill)
        await asyncio.to_thread(gateway.start)
        assert [(await user.http.get(whoami)).status_code for user in (ann, bob, returning)] == [401, 401, 200]


async def test_rejects_revocable_tokens_while_shard_zero_is_down(deployment: Deployment) -> None:
    url = deployment.gateway.stream(deployment.paths[1])
    async with AsyncExitStack() as stack:
        ann = User(stack, "ann")
        service = User(stack, "")
        (await ann.http.put(url, json=["hello"])).raise_for_status()
        for user in (ann, service):
            await user.read_sse(f"{url}?offset=-1&live=sse")
        async with AsyncExitStack() as outage:
            for pid in deployment.cluster.shard_pids(0).values():
                os.kill(pid, signal.SIGSTOP)
                outage.callback(os.kill, pid, signal.SIGCONT)
            await asyncio.wait_for(ann.reads[0], 30)
            assert [(await user.http.get(url)).status_code for user in (ann, service)] == [503, 200]
            assert not service.reads[0].done()
        async with Client(deployment.gateway.url, token=ann.token) as client:
            await client.stream(deployment.paths[1]).head()  # The SDK retries after a 503.


def is_rejected(url: str, user: User) -> bool:
    return httpx.get(f"{url}/v1/whoami", headers=user.http.headers, trust_env=False).status_code == 401


async def test_revokes_while_read_only_but_not_while_sealed(deployment: Deployment) -> None:
    cluster = deployment.cluster
    gateway = deployment.gateway
    token = tokens.mint(KEY, allow=["admin"])
    async with AsyncExitStack() as stack:
        admin = Admin(cluster.targets, 60, token=token)
        await admin.set_write_mode("read-only")
        targets = [gateway.url, deployment.gateway_target, cluster.urls[0], cluster.address("n2", "grpc", 1)]
        for number, target in enumerate(targets):
            user = User(stack, f"user-{number}")
            async with Client(target, token=token) as backend:
                await backend.revoke_tokens(f"user-{number}")
            for url in (*cluster.urls, gateway.url):
                await asyncio.to_thread(wait_until, partial(is_rejected, url, user), f"{url} accepts the token")

        await admin.set_write_mode("sealed")
        async with httpx.AsyncClient(headers={"authorization": f"Bearer {token}"}, timeout=60, trust_env=False) as http:
            for url in (cluster.urls[0], gateway.url):
                response = await http.post(f"{url}/v1/stream/__ds/revoke-tokens", json={"subject": "ann"})
                assert (response.status_code, "sealed" in response.text) == (503, True)


async def test_worker_of_the_owner_resumes_subscriptions_through_the_gateway(deployment: Deployment) -> None:
    target = deployment.gateway_target
    names = [deployment.cluster.path_on(shard, LOG_PREFIX + "jobs").removeprefix(LOG_PREFIX) for shard in (0, 1)]
    async with Client(target, token=tokens.mint(KEY, all="*", subject="ann")) as ann:
        for name in names:
            await ann.subscription(name).create("orders/*")
    async with Client(target, token=tokens.mint(KEY, all="*", allow=["revoke"])) as backend:
        await backend.revoke_tokens("ann")
        while {info.status for info in await backend.subscriptions()} != {"suspended"}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await backend.stream("orders/1").create(content_type="application/json", body={"total": 1})
    for name, address in zip(names, (target, deployment.gateway.url), strict=True):
        async with Client(address, token=tokens.mint(KEY, all="*", subject="ann")) as ann:
            async with ann.subscription(name).worker() as worker:
                assert (await anext(worker)).path == "orders/1"
            assert (await ann.subscription(name).read()).status == "active"
