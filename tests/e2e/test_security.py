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
from tests.e2e.three_nodes import three
from tests.support.gateway_process import GatewayServer
from tests.support.load_balancer import spread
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
CHANGES = 3
LOAD_S = 2.0
"""Duration of the load after each change. It exceeds the interval at which the files are reloaded."""
PATIENCE_S = 30.0


class Office:
    """The directory created by ``durable-streams secure``, plus an external token issuer."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "secure"
        assert cli.main(["secure", str(self.folder)]) == 0
        self.rules = self.folder / "auth.toml"
        self.rules.write_text(self.rules.read_text() + ISSUERS)
        self.tls = Tls(str(self.folder / "ca.crt"))
        self.urls: list[str] = []
        """The URLs of all servers that must pick up a change."""
        self._login: tuple[str, Any] = ("first", rsa.generate_private_key(65537, 2048))
        (self.folder / "keys.json").write_text(jwks(**dict([self._login])))
        settings = tomllib.loads((self.folder / "node.toml").read_text())
        gateway = {name: settings["tls"][name] for name in ("cert", "key")}
        told = {"auth-file": str(self.rules), "target-ca": str(self.folder / "ca.crt")}
        lines = [f"{name} = {json.dumps(text)}" for name, text in told.items()]
        lines += ["[tls]", *(f"{name} = {json.dumps(text)}" for name, text in gateway.items())]
        (self.folder / "gateway.toml").write_text("\n".join(lines))

    @property
    def signing_keys(self) -> list[str]:
        found: list[str] = tomllib.loads(self.rules.read_text())["signing"]["keys"]
        return found

    def own_token(self) -> str:
        return tokens.mint(self.signing_keys[0], allow=["all:*"], ttl_s=60)

    def login_token(self) -> str:
        return self._signed(*self._login)

    def rotate_certificate(self) -> None:
        assert cli.main(["secure", str(self.folder), "--renew"]) == 0

    def rotate_signing_key(self) -> None:
        """Add a new signing key last in the list, and move it to the front once every server accepts it."""
        before, new = self.signing_keys, secrets.token_hex(32)
        text = self.rules.read_text()
        self._write_rules(text.replace(json.dumps(before), json.dumps([*before, new])))
        self._until_all_believe(tokens.mint(new, allow=["read:log"]))
        self._write_rules(text.replace(json.dumps(before), json.dumps([new, *before[:1]])))

    def _write_rules(self, text: str) -> None:
        """Replace the auth file atomically, because the test's clients may read the key from it at any time."""
        new = self.rules.with_suffix(".new")
        new.write_text(text)
        new.replace(self.rules)

    def rotate_issuer_key(self) -> None:
        """Publish a new issuer key, and sign with it once every server accepts it."""
        old, new = self._login, (secrets.token_hex(4), rsa.generate_private_key(65537, 2048))
        (self.folder / "keys.json").write_text(jwks(**dict([old, new])))
        self._until_all_believe(self._signed(*new))
        self._login = new

    def _signed(self, kid: str, key: Any) -> str:
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ann", "exp": 1 << 33}
        return jwt.encode(claims, key, "RS256", {"kid": kid})

    def _until_all_believe(self, token: str) -> None:
        believes = ssl.create_default_context(cafile=self.tls.ca)
        end = time.monotonic() + PATIENCE_S
        for url in self.urls:
            while httpx.head(f"{url}/v1/stream/log", headers=bearer(token), verify=believes).status_code == 401:
                assert time.monotonic() < end, f"{url} did not reload the changed file"


def bearer(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}", "content-type": "text/plain"}


class Load:
    """Load from four kinds of client: gRPC and HTTP, each with both kinds of token. Any error fails the test."""

    def __init__(self, office: Office, targets: list[str], urls: list[str]) -> None:
        self._office, self._targets, self._urls = office, targets, urls
        self._over = False
        self.done = 0

    async def run(self, change: Callable[[], None]) -> None:
        owner = Client(self._targets, token=self._office.own_token, tls=self._office.tls)
        async with owner, asyncio.TaskGroup() as all_of_them:
            await owner.stream("log", content_type="text/plain").create()
            for token in (self._office.own_token, self._office.login_token):
                all_of_them.create_task(self._by_grpc(token))
                for url in self._urls:
                    all_of_them.create_task(self._by_http(url, token))
            for _ in range(CHANGES):
                await asyncio.to_thread(change)
                await asyncio.sleep(LOAD_S)
            self._over = True
        assert self.done > 100

    async def _by_grpc(self, token: Callable[[], str]) -> None:
        async with Client(self._targets, token=token, tls=self._office.tls) as client:
            stream = client.stream("log", content_type="text/plain")
            while not self._over:
                await stream.append(b"x")
                await stream.read("now")
                self.done += 1

    async def _by_http(self, url: str, token: Callable[[], str]) -> None:
        """Append over a new connection each time, without retries."""
        believes = ssl.create_default_context(cafile=self._office.tls.ca)
        while not self._over:
            async with httpx.AsyncClient(verify=believes, timeout=30) as client:
                answer = await client.post(f"{url}/v1/stream/log", content=b"x", headers=bearer(token()))
                assert answer.status_code == 204, answer.text
                self.done += 1


Deployment = tuple[Office, dict[str, Server], Server, list[str]]
"""The security setup, the nodes by name, the gateway, and the nodes' gRPC targets."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("secure")
    office = Office(folder)
    with three(folder, more=["--config", str(office.folder / "node.toml")]) as servers:
        targets = [f"localhost:{each.ports['grpc']}" for each in servers.values()]
        told = ["--config", str(office.folder / "gateway.toml")]
        with running(GatewayServer(folder / "gateway", targets, told)) as gateway:
            office.urls = urls_of(gateway, *servers.values())
            yield office, servers, gateway, targets


def urls_of(*servers: Server) -> list[str]:
    return [f"https://{LOOPBACK}:{each.ports['http']}" for each in servers]


@pytest.mark.parametrize("change", ["rotate_certificate", "rotate_signing_key", "rotate_issuer_key"])
def test_what_is_replaced_under_load_fails_no_request(deployment: Deployment, change: str) -> None:
    office, servers, gateway, targets = deployment
    load = Load(office, targets, urls_of(servers["n1"], gateway))
    asyncio.run(load.run(getattr(office, change)))


def test_a_changed_rule_holds_at_every_node_and_gateway(deployment: Deployment) -> None:
    office, _, _, targets = deployment
    before = office.rules.read_text()

    async def refused(target: str) -> None:
        """Append until permission is denied. Even without a producer, no append may have an unknown outcome."""
        async with Client(target, token=office.login_token, tls=office.tls) as client:
            stream = client.stream("log", content_type="text/plain")
            await stream.append(b"x")
            allowed.release()
            await changed.wait()
            async with asyncio.timeout(PATIENCE_S):
                with contextlib.suppress(PermissionDeniedError):
                    while True:
                        await stream.append(b"x")

    async def main() -> None:
        everywhere = [*targets, *office.urls]
        async with asyncio.TaskGroup() as all_of_them:
            for each in everywhere:
                all_of_them.create_task(refused(each))
            for _ in everywhere:
                await allowed.acquire()
            office.rules.write_text(before.replace('"all:log"', '"read:log"'))
            changed.set()

    changed, allowed = asyncio.Event(), asyncio.Semaphore(0)
    try:
        asyncio.run(main())
    finally:
        office.rules.write_text(before)


def test_the_command(deployment: Deployment) -> None:
    office, _, _, targets = deployment
    told = {
        "DURABLE_STREAMS_TARGET": ",".join(targets),
        "DURABLE_STREAMS_CA": office.tls.ca,
        "DURABLE_STREAMS_TOKEN": tokens.mint(office.signing_keys[0], allow=["all:*", "admin"]),
    }

    def run(*words: str) -> str:
        command = [sys.executable, "-m", "durable_streams_client.cli", *words]
        return subprocess.run(
            command, env=clean_environment() | told, capture_output=True, text=True, check=True
        ).stdout

    assert "3 of 3 members reachable" in run("admin", "status")
    run("append", "typed", "--create", "hello")
    assert run("read", "typed") == "hello"
    assert "n1" in run("admin", "transfer", "n1")


def test_the_official_suite_with_a_token_that_allows_all(tmp_path: Path) -> None:
    office = Office(tmp_path)
    token = tokens.mint(office.signing_keys[0], allow=["all:*"])
    guarded = running_server("--auth-file", str(office.rules), **runner.SETTINGS)
    with guarded as server, spread([server.url], f"authorization: Bearer {token}") as proxy:
        outcome = runner.run(proxy.url)
    print(outcome)
    assert outcome.green, outcome.problems
