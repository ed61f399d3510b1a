"""Tests that run the services of ``examples/compose`` unmodified, from the image and under their host names."""

import asyncio
import contextlib
import http.client
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from durable_streams_client import tokens
from tests.e2e.kubernetes import runtime
from tests.e2e.kubernetes.image import Container, run
from tests.e2e.kubernetes.pods import Mount, Pod
from tests.robustness.chaos.network import Network, missing
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="containers")

EXAMPLE = ROOT / "examples" / "compose"
COMPOSE = yaml.safe_load((EXAMPLE / "compose.yaml").read_text())
SERVICES: dict[str, Any] = COMPOSE["services"]
TOKENS = yaml.safe_load((EXAMPLE / "tokens.yaml").read_text())
KEY = 64 * "7"
"""The value of the ``SIGNING_KEY`` variable."""
LIMIT_S = 60.0


@pytest.fixture(scope="module")
def container() -> Iterator[Container]:
    assert not missing(), missing()
    made = Container()
    try:
        yield made
    finally:
        made.remove()


def with_tokens(name: str, service: Any) -> Any:
    """Merge a service with its override, like ``docker compose -f compose.yaml -f tokens.yaml``."""
    more = TOKENS["services"][name]
    assert more.keys() == {"environment", "configs"}
    return {**service, "environment": service["environment"] | more["environment"], "configs": more["configs"]}


def files_of(config: Any) -> Mount:
    """Return a mount that provides a Compose config file."""
    folder, _, name = config["target"].rpartition("/")
    text, found = re.subn(r"\$\{SIGNING_KEY:\?[^}$]*\}", KEY, TOKENS["configs"][config["source"]]["content"])
    assert found == 1
    return Mount(folder, {name: text}, read_only=True)


def pod_of(name: str, service: Any) -> Pod:
    mounts = [files_of(config) for config in service.get("configs", ())]
    mounts += [Mount(place, claim=claim) for claim, place in (spec.split(":") for spec in service.get("volumes", ()))]
    return Pod(
        name=name,
        image=service["image"],
        command=["durable-streams", *service["command"]],
        env=service["environment"],
        mounts=[*mounts, *(Mount(place) for place in service["tmpfs"])],
        labels={},
        ports={},
        user=10001,
        group=10001,
        grace_s=float(service["stop_grace_period"].removesuffix("s")),
    )


def ask(address: str, port: int, method: str, path: str, body: bytes = b"", token: str = "") -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address, port, timeout=30)
    try:
        shown = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request(method, path, body or None, {"Content-Type": "text/plain"} | shown)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def test_three_nodes_and_a_gateway(container: Container, tmp_path: Path) -> None:
    asyncio.run(play(container, tmp_path, SERVICES))


def test_who_shows_a_token(container: Container, tmp_path: Path) -> None:
    services = {name: with_tokens(name, service) for name, service in SERVICES.items()}
    asyncio.run(play(container, tmp_path, services, tokens.mint(KEY, allow=["all:*"], ttl_s=600)))


async def play(container: Container, folder: Path, services: dict[str, Any], token: str = "") -> None:
    network = Network(len(SERVICES))
    hosts = {address: [name] for address, name in zip(network.hosts, SERVICES, strict=True)}
    address_of = {name: address for address, (name,) in hosts.items()}
    (folder / "volumes").mkdir()
    running: list[runtime.Running] = []
    network.make()
    try:
        for number, (name, service) in enumerate(services.items()):
            pod, prefix = pod_of(name, service), network.prefix(number)
            running.append(await runtime.start(pod, container.root, prefix, folder / name, folder / "volumes", hosts))
        for name, each in zip(SERVICES, running, strict=True):
            await until_ready(address_of[name], each)
            code, said = await each.execute(*SERVICES[name]["healthcheck"]["test"][1:])
            assert code == 0, said
        (published,) = SERVICES["gateway"]["ports"]
        port = int(published.rpartition(":")[2])
        put = address_of["gateway"], port, "PUT", "/v1/stream/hello", b"hello world"
        if token:
            assert (await asyncio.to_thread(ask, *put))[0] == 401
        assert (await asyncio.to_thread(ask, *put, token))[0] == 201
        get = address_of["n3"], 4437, "GET", "/v1/stream/hello", b""
        assert await asyncio.to_thread(ask, *get, token) == (200, b"hello world")
        for each in reversed(running):
            assert await each.stop() == 0, each.log.read_text()
    finally:
        for each in running:
            await each.kill()
        network.remove()


async def until_ready(address: str, container: runtime.Running) -> None:
    async with asyncio.timeout(LIMIT_S):
        while True:
            assert container.runs, container.log.read_text()
            with contextlib.suppress(OSError, http.client.HTTPException):
                if (await asyncio.to_thread(ask, address, 4440, "GET", "/readyz"))[0] == 200:
                    return
            await asyncio.sleep(0.1)


def test_it_is_of_the_image_that_make_builds() -> None:
    said = run("make", "-n", "image")
    for service in SERVICES.values():
        assert f"'{service['image']}'" in said
        assert service["pull_policy"] == "never", "the image is not published"
    assert json.dumps(COMPOSE["volumes"]) == '{"n1": null, "n2": null, "n3": null}'
