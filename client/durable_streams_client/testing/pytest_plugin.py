"""Pytest fixtures for applications that use streams. Pytest discovers them when this package is installed.

No node starts, and the server is not imported, until a test requests a fixture.
"""

import re
from collections.abc import Iterator
from uuid import uuid4

import pytest

from durable_streams_client.testing import RunningNode, running_node


@pytest.fixture(scope="session")
def durable_streams_node() -> Iterator[RunningNode]:
    """Run one in-memory node for the whole session. It has ``target``, ``url`` and ``ops_url`` attributes."""
    with running_node() as node:
        yield node


@pytest.fixture(scope="session")
def durable_streams_auth_node() -> Iterator[RunningNode]:
    """Run one in-memory node that requires tokens. Its ``mint`` method creates them with its ``signing_key``."""
    with running_node(auth=True) as node:
        yield node


@pytest.fixture
def durable_streams_prefix(request: pytest.FixtureRequest) -> str:
    """Return a unique path prefix that contains the test's name and has no trailing slash."""
    name = re.sub(r"[^A-Za-z0-9_]+", "-", request.node.name)[:64]
    return f"{name}-{uuid4().hex}"
