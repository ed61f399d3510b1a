"""Fixtures shared by the SDK tests."""

from collections.abc import Iterator

import pytest

from durable_streams_client.streams.unflushed import warn_about_unflushed_records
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


@pytest.fixture(scope="session", autouse=True)
def capture_unflushed_warning() -> Iterator[None]:
    """Report the producers that tests have abandoned while pytest still captures the log, instead of at exit."""
    yield
    warn_about_unflushed_records()
