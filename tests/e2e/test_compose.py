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
from tests.e2e.container_runtime import ContainerProcess, ContainerSpec, Mount, start
from tests.e2e.image import Container, run
from tests.robustness.chaos.network import Network, unavailable_reason
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="containers")

EXAMPLE = ROOT / "examples" / "compose"
COMPOSE = yaml.safe_load((EXAMPLE / "compose.yaml").read_text())
SERVICES: dict[str, Any] = COMPOSE["services"]
TOKENS = yaml.safe_load((EXAMPLE / "tokens.yaml").read_text())
SIGNING_KEY = 64 * "7"
"""The value of the ``SIGNING_KEY`` variable."""
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def container() -> Iterator[Container]:
    assert not unavailable_reason(), unavailable_reason()
    mounted = Container()
    try:
        yield mounted
    finally:
        mounted.remove()


def with_tokens(name: str, service: Any) -> Any:
    """Merge a service with its override, like ``docker compose -f compose.yaml -f tokens.yaml``."""
    override = TOKENS["services"][name]
    assert override.keys() == {"environment", "configs"}
    return {**service, "environment": service["environment"] | override["environment"], "configs": override["configs"]}


def config_mount(config: Any) -> Mount:
    """Return a mount that provides a Compose config file."""
    directory, _, name = config["target"].rpartition("/")
    text, replacements = re.subn(
        r"\$\{SIGNING_KEY:\?[^}$]*\}", SIGNING_KEY, TOKENS["configs"][config["source"]]["content"]
    )
    assert replacements == 1
    return Mount(directory, {name: text})


def spec_from_service(service: Any) -> ContainerSpec:
    mounts = [config_mount(config) for config in service.get("configs", ())]
    mounts += [Mount(volume.partition(":")[2]) for volume in service.get("volumes", ())]
    return ContainerSpec(
        command=["durable-streams", *service["command"]],
        env=service["environment"],
        mounts=[*mounts, *(Mount(path) for path in service["tmpfs"])],
        grace_s=float(service["stop_grace_period"].removesuffix("s")),
    )


def send_request(
    address: str, port: int, method: str, path: str, body: bytes = b"", token: str = ""
) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address, port, timeout=30)
    try:
        auth_header = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request(method, path, body or None, {"Content-Type": "text/plain"} | auth_header)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


async def test_serves_requests_through_gateway(container: Container, tmp_path: Path) -> None:
    await run_services(container, tmp_path, SERVICES)


async def test_tokens_override_requires_authentication(container: Container, tmp_path: Path) -> None:
    services = {name: with_tokens(name, service) for name, service in SERVICES.items()}
    await run_services(container, tmp_path, services, tokens.mint(SIGNING_KEY, all="*", ttl_s=600))


async def run_services(container: Container, directory: Path, services: dict[str, Any], token: str = "") -> None:
    network = Network(len(SERVICES))
    hosts = {address: [name] for address, name in zip(network.hosts, SERVICES, strict=True)}
    address_of = {name: address for address, (name,) in hosts.items()}
    processes: list[ContainerProcess] = []
    network.create()
    try:
        for number, (name, service) in enumerate(services.items()):
            spec = spec_from_service(service)
            prefix = network.command_prefix(number)
            processes.append(await start(spec, container.root, prefix, directory / name, hosts))
        for name, process in zip(SERVICES, processes, strict=True):
            await wait_ready(address_of[name], process)
            code, output = await process.execute(*SERVICES[name]["healthcheck"]["test"][1:])
            assert code == 0, output
        (published,) = SERVICES["gateway"]["ports"]
        port = int(published.rpartition(":")[2])
        put = address_of["gateway"], port, "PUT", "/v1/stream/hello", b"hello world"
        if token:
            assert (await asyncio.to_thread(send_request, *put))[0] == 401
        assert (await asyncio.to_thread(send_request, *put, token))[0] == 201
        get = address_of["n3"], 4437, "GET", "/v1/stream/hello", b""
        assert await asyncio.to_thread(send_request, *get, token) == (200, b"hello world")
        for process in reversed(processes):
            assert await process.stop() == 0, process.log.read_text()
    finally:
        for process in processes:
            await process.kill()
        network.remove()


async def wait_ready(address: str, container: ContainerProcess) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            assert container.is_running, container.log.read_text()
            with contextlib.suppress(OSError, http.client.HTTPException):
                if (await asyncio.to_thread(send_request, address, 4440, "GET", "/readyz"))[0] == 200:
                    return
            await asyncio.sleep(0.1)


def test_services_use_locally_built_image() -> None:
    output = run("make", "-n", "image")
    for service in SERVICES.values():
        assert f"'{service['image']}'" in output
        assert service["pull_policy"] == "never", "the example uses the locally built image"
    assert json.dumps(COMPOSE["volumes"]) == '{"n1": null, "n2": null, "n3": null}'
