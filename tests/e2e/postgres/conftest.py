from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.postgres.pipeline import Pipeline, open_pipeline
from tests.support.postgres import Database, database, postgres
from tests.support.server_process import Server, running_server

__all__ = ["database", "postgres"]


@pytest.fixture(scope="session")
def shared_node() -> Iterator[Server]:
    with running_server() as server:
        yield server


@pytest.fixture
def pipeline(database: Database, shared_node: Server, tmp_path: Path) -> Iterator[Pipeline]:
    """Yield a pipeline from an empty database to the shared node, over gRPC."""
    with open_pipeline(database, shared_node, tmp_path) as created:
        yield created
