"""Tests of TLS and authentication on three nodes and a gateway, with credentials and rules changing under load."""

import asyncio
import contextlib
import json
import secrets
import ssl
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from durable_streams_client import Client, Tls, tokens
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import PermissionDeniedError
from tests.cluster.auth.factories import AUDIENCE, ISSUER, jwks
from tests.conformance import runner
from tests.e2e.three_nodes import three_node_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.load_balancer import running_load_balancer
from tests.support.server_process import LOOPBACK, Server, clean_environment, running, running_server

pytestmark = pytest.mark.nightly(part="e2e")

ISSUERS = f"""
[[issuer]]
issuer = "{ISSUER}"
audience = "{AUDIENCE}"
algorithms = ["RS256"]
jwks = "keys.json"
allow = ["all:log"]
"""
ROTATIONS = 3
REQUESTS_PER_ROTATION = 35
LOAD_S = 2.0
"""Duration of the load after each change. It exceeds the interval at which the files are reloaded."""
TIMEOUT_S = 30.0


class SecuritySetup:
    """The directory created by ``durable-streams secure``, plus an external token issuer."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "secure"
        assert cli.main(["secure", str(self.directory)]) == 0
        self.auth_file = self.directory / "auth.toml"
        self.auth_file.write_text(self.auth_file.read_text() + ISSUERS)
        self.tls = Tls(str(self.directory / "ca.crt"))
        self.urls: list[str] = []
        """The URLs of all servers that must pick up a change."""
        self._issuer_key: tuple[str, Any] = ("first", rsa.generate_private_key(65537, 2048))
        (self.directory / "keys.json").write_text(jwks(**dict([self._issuer_key])))

    @property
    def signing_keys(self) -> list[str]:
        keys: list[str] = tomllib.loads(self.auth_file.read_text())["signing"]["keys"]
        return keys

    def mint_token(self) -> str:
        return tokens.mint(self.signing_keys[0], all="*", ttl_s=60)

    def mint_issuer_token(self) -> str:
        return self._sign(*self._issuer_key)

    def rotate_certificate(self) -> None:
        assert cli.main(["secure", str(self.directory), "--renew"]) == 0

    def rotate_signing_key(self) -> None:
        """Add a new signing key last in the list, and move it to the front once every server accepts it."""
        before = self.signing_keys
        new = secrets.token_hex(32)
        text = self.auth_file.read_text()
        self._write_auth_file(text.replace(json.dumps(before), json.dumps([*before, new])))
        self._wait_until_accepted(tokens.mint(new, read="log"))
        self._write_auth_file(text.replace(json.dumps(before), json.dumps([new, *before[:1]])))

    def _write_auth_file(self, text: str) -> None:
        """Replace the auth file atomically, because the test's clients may read the key from it at any time."""
        new = self.auth_file.with_suffix(".new")
        new.write_text(text)
        new.replace(self.auth_file)

    def rotate_issuer_key(self) -> None:
        """Publish a new issuer key, and sign with it once every server accepts it."""
        old = self._issuer_key
        new = (secrets.token_hex(4), rsa.generate_private_key(65537, 2048))
        (self.directory / "keys.json").write_text(jwks(**dict([old, new])))
        self._wait_until_accepted(self._sign(*new))
        self._issuer_key = new

    def _sign(self, kid: str, key: Any) -> str:
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ann", "exp": 1 << 33}
        return jwt.encode(claims, jwt.Key.load(key, "RS256"), headers={"kid": kid})

    def _wait_until_accepted(self, token: str) -> None:
        ssl_context = ssl.create_default_context(cafile=self.tls.ca)
        deadline = time.monotonic() + TIMEOUT_S
        for url in self.urls:
            while httpx.head(f"{url}/v1/stream/log", headers=bearer(token), verify=ssl_context).status_code == 401:
                assert time.monotonic() < deadline, f"{url} did not reload the changed file"


def bearer(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}", "content-type": "text/plain"}


class Load:
    """Load from four kinds of client: gRPC and HTTP, each with both kinds of token. Any error fails the test."""

    def __init__(self, setup: SecuritySetup, targets: list[str], urls: list[str]) -> None:
        self._setup = setup
        self._targets = targets
        self._urls = urls
        self._stopped = False
        self.completed = 0

    async def run(self, change: Callable[[], None]) -> None:
        owner = Client(self._targets, token=self._setup.mint_token, tls=self._setup.tls)
        async with owner, asyncio.TaskGroup() as tasks:
            await owner.stream("log", content_type="text/plain").create()
            for token in (self._setup.mint_token, self._setup.mint_issuer_token):
                tasks.create_task(self._run_grpc_client(token))
                for url in self._urls:
                    tasks.create_task(self._run_http_client(url, token))
            for _ in range(ROTATIONS):
                await asyncio.to_thread(change)
                await asyncio.sleep(LOAD_S)
                await self._wait_for_requests()
            self._stopped = True

    async def _wait_for_requests(self) -> None:
        """Wait until enough further requests have completed, however slow the machine is."""
        target = self.completed + REQUESTS_PER_ROTATION
        async with asyncio.timeout(TIMEOUT_S):
            while self.completed < target:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _run_grpc_client(self, token: Callable[[], str]) -> None:
        async with Client(self._targets, token=token, tls=self._setup.tls) as client:
            stream = client.stream("log", content_type="text/plain")
            while not self._stopped:
                await stream.append(b"x")
                await stream.read("now")
                self.completed += 1

    async def _run_http_client(self, url: str, token: Callable[[], str]) -> None:
        """Append over a new connection each time, without retries."""
        ssl_context = ssl.create_default_context(cafile=self._setup.tls.ca)
        while not self._stopped:
            async with httpx.AsyncClient(verify=ssl_context, timeout=30) as client:
                response = await client.post(f"{url}/v1/stream/log", content=b"x", headers=bearer(token()))
                assert response.status_code == 204, response.text
                self.completed += 1


Deployment = tuple[SecuritySetup, dict[str, Server], Server, list[str]]
"""The security setup, the nodes by name, the gateway, and the nodes' gRPC targets."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    directory = tmp_path_factory.mktemp("secure")
    setup = SecuritySetup(directory)
    with three_node_cluster(directory, extra_args=["--config", str(setup.directory / "node.toml")]) as servers:
        targets = [f"localhost:{server.ports['grpc']}" for server in servers.values()]
        arguments = ["--config", str(setup.directory / "gateway.toml")]
        with running(GatewayServer(directory / "gateway", targets, arguments)) as gateway:
            setup.urls = https_urls(gateway, *servers.values())
            yield setup, servers, gateway, targets


def https_urls(*servers: Server) -> list[str]:
    return [f"https://{LOOPBACK}:{server.ports['http']}" for server in servers]


@pytest.mark.parametrize("change", ["rotate_certificate", "rotate_signing_key", "rotate_issuer_key"])
async def test_rotation_under_load_fails_no_request(deployment: Deployment, change: str) -> None:
    setup, servers, gateway, targets = deployment
    load = Load(setup, targets, https_urls(servers["n1"], gateway))
    await load.run(getattr(setup, change))


async def test_rule_change_applies_on_every_node_and_gateway(deployment: Deployment) -> None:
    setup, _, _, targets = deployment
    before = setup.auth_file.read_text()
    changed = asyncio.Event()
    allowed = asyncio.Semaphore(0)

    async def append_until_denied(target: str) -> None:
        """Append until permission is denied. Even without a producer, no append may have an unknown outcome."""
        async with Client(target, token=setup.mint_issuer_token, tls=setup.tls) as client:
            stream = client.stream("log", content_type="text/plain")
            await stream.create()
            await stream.append(b"x")
            allowed.release()
            await changed.wait()
            async with asyncio.timeout(TIMEOUT_S):
                with contextlib.suppress(PermissionDeniedError):
                    while True:
                        await stream.append(b"x")

    try:
        endpoints = [*targets, *setup.urls]
        async with asyncio.TaskGroup() as tasks:
            for target in endpoints:
                tasks.create_task(append_until_denied(target))
            for _ in endpoints:
                await allowed.acquire()
            setup.auth_file.write_text(before.replace('"all:log"', '"read:log"'))
            changed.set()
    finally:
        setup.auth_file.write_text(before)


def test_cli_works_with_tls_and_token(deployment: Deployment) -> None:
    setup, _, _, targets = deployment
    env = {
        "DURABLE_STREAMS_TARGET": ",".join(targets),
        "DURABLE_STREAMS_CA": str(setup.tls.ca),
        "DURABLE_STREAMS_TOKEN": tokens.mint(setup.signing_keys[0], all="*", allow=["admin"]),
    }

    def run(*arguments: str) -> str:
        command = [sys.executable, "-m", "durable_streams_client.cli", *arguments]
        return subprocess.run(command, env=clean_environment() | env, capture_output=True, text=True, check=True).stdout

    assert "3 of 3 members reachable" in run("admin", "status")
    run("append", "typed", "--create", "hello")
    assert run("read", "typed") == "hello"
    assert "n1" in run("admin", "transfer", "n1")


def test_conformance_suite_passes_with_auth(tmp_path: Path) -> None:
    setup = SecuritySetup(tmp_path)
    token = tokens.mint(setup.signing_keys[0], all="*")
    secured_server = running_server("--auth-file", str(setup.auth_file), **runner.SETTINGS)
    with secured_server as server, running_load_balancer([server.url], f"authorization: Bearer {token}") as proxy:
        outcome = runner.run(proxy.url)
    print(outcome)
    assert outcome.green, outcome.problems
