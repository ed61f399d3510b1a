"""Fixtures shared by the SDK tests."""

from collections.abc import Iterator

import pytest

from tests.support.server_process import LOOPBACK, Server, running_server


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """Run an in-memory node. A module that needs other settings overrides this fixture."""
    with running_server("--in-memory") as node:
        yield node


@pytest.fixture(params=["grpc", "http"])
def target(request: pytest.FixtureRequest, server: Server) -> str:
    """Return the address of ``server``, once per transport."""
    scheme = "http://" if request.param == "http" else ""
    return f"{scheme}{LOOPBACK}:{server.ports[request.param]}"
