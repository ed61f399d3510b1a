import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.support.postgres import Database, database, postgres
from tests.support.server_process import LOOPBACK, Server, running_server

__all__ = ["database", "postgres"]


@pytest.fixture(scope="session")
def shared_node() -> Iterator[Server]:
    with running_server() as server:
        yield server


@pytest.fixture
def pipeline(database: Database, shared_node: Server, tmp_path: Path) -> Iterator[Pipeline]:
    """Yield a pipeline from an empty database to the shared node, over gRPC."""
    target = f"{LOOPBACK}:{shared_node.ports['grpc']}"
    with Client(target) as client, contextlib.closing(Pipeline(database, client, target, tmp_path)) as created:
        yield created
