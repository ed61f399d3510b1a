"""The connector over each transport, through a gateway, with authentication, and with stream policies."""

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client import tokens
from durable_streams_client.errors import PermissionDeniedError
from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.support.gateway_process import GatewayServer
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, running, running_server

KEY = secrets.token_hex(32)
NIGHTLY = pytest.mark.nightly(part="postgres")


def check_resume_and_truncate(database: Database, pipeline: Pipeline) -> None:
    """Use every kind of request: create the stream, append, read the position, and read the rows back."""
    database.execute("CREATE TABLE todos (id int PRIMARY KEY, title text); INSERT INTO todos VALUES (1, 'a')")
    connector = pipeline.start("public.todos")
    database.execute("UPDATE todos SET title = 'b'")
    pipeline.assert_synced("todos")
    connector.kill()
    database.execute("TRUNCATE todos; INSERT INTO todos VALUES (2, 'c')")
    connector = pipeline.launch()
    pipeline.assert_synced("todos")
    assert pipeline.changes("todos") == [("insert", "1"), ("update", "1"), ("delete", "1"), ("insert", "2")]
    assert connector.terminate() == 0


@pytest.mark.integration
def test_syncs_over_grpc(database: Database, pipeline: Pipeline) -> None:
    check_resume_and_truncate(database, pipeline)


@contextlib.contextmanager
def open_authenticated_pipeline(database: Database, folder: Path, route: str) -> Iterator[tuple[Pipeline, str]]:
    """Yield a pipeline whose token has only the documented scopes, and its target. The node validates all events."""
    auth_file = folder / "auth.toml"
    config_file = folder / "node.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    config_file.write_text(
        "".join(f'[prefixes."{name}/"]\nvalidate-state-events = "on"\n' for name in ("postgres", "org"))
    )
    paths = [f"postgres/{database.name}", f"postgres/{database.name}/", "org/"]
    auth = ["--auth-file", str(auth_file)]
    token = tokens.mint(KEY, read=paths, append=paths, create=paths)
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_server(*auth, "--config", str(config_file)))
        grpc_target = f"{LOOPBACK}:{node.ports['grpc']}"
        target = grpc_target if route == "grpc" else node.url
        if route == "gateway":
            target = stack.enter_context(running(GatewayServer(folder / "gateway", [grpc_target], auth))).url
        client = stack.enter_context(Client(grpc_target, token=token))
        with contextlib.closing(Pipeline(database, client, target, folder, "--token", token)) as pipeline:
            yield pipeline, target


@NIGHTLY
@pytest.mark.parametrize("route", ["grpc", "http", "gateway"])
def test_syncs_with_token_to_validated_stream(database: Database, tmp_path: Path, route: str) -> None:
    with open_authenticated_pipeline(database, tmp_path, route) as (pipeline, _):
        check_resume_and_truncate(database, pipeline)


@pytest.mark.parametrize(
    "route",
    [
        pytest.param("grpc", marks=NIGHTLY),
        pytest.param("http", marks=pytest.mark.integration),
        pytest.param("gateway", marks=NIGHTLY),
    ],
)
def test_tenant_token_reads_only_its_rows(database: Database, tmp_path: Path, route: str) -> None:
    """The application has created the stream of one tenant, whose name needs escaping in a URL."""
    database.execute("CREATE TABLE todos (id int PRIMARY KEY, org text); INSERT INTO todos VALUES (1, 'a'), (2, 'a')")
    other = "org/a%2Fb ?é/db"
    with open_authenticated_pipeline(database, tmp_path, route) as (pipeline, target):
        pipeline.client.stream(other, content_type="application/json").create()
        pipeline.start({"name": "todos", "stream": "org/{org}/db"}, compact=True)
        database.execute("UPDATE todos SET org = 'a%2Fb ?é' WHERE id = 2")
        pipeline.assert_synced("todos", "SELECT * FROM todos WHERE id = 2", other)
        with Client(target, token=tokens.mint(KEY, read="org/a/")) as client:
            events = [each for each in client.stream("org/a/db").read_all().json() if each["type"] == "todos"]
            changes = [(event["headers"]["operation"], event["key"]) for event in events]
            assert changes == [("insert", "1"), ("insert", "2"), ("delete", "2")]
            for path in (other, pipeline.stream.path, f"{pipeline.stream.path}/-/sync"):
                with pytest.raises(PermissionDeniedError):
                    client.stream(path).read()
