"""The connector over each transport, through a gateway, with authentication, and with stream policies."""

import contextlib
import secrets
from pathlib import Path

import pytest

from durable_streams_client import tokens
from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.support.gateway_process import GatewayServer
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, running, running_server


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


@pytest.mark.nightly(part="postgres")
@pytest.mark.parametrize("route", ["grpc", "http", "gateway"])
def test_syncs_with_token_for_one_validated_stream(database: Database, tmp_path: Path, route: str) -> None:
    key, auth_file, config_file = secrets.token_hex(32), tmp_path / "auth.toml", tmp_path / "node.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    config_file.write_text('[prefixes."postgres/"]\nvalidate-state-events = "on"\n')
    path, auth = f"postgres/{database.name}", ["--auth-file", str(auth_file)]
    token = tokens.mint(key, read=path, append=path, create=path)
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_server(*auth, "--config", str(config_file)))
        grpc_target = f"{LOOPBACK}:{node.ports['grpc']}"
        target = grpc_target if route == "grpc" else node.url
        if route == "gateway":
            target = stack.enter_context(running(GatewayServer(tmp_path / "gateway", [grpc_target], auth))).url
        client = stack.enter_context(Client(grpc_target, token=token))
        pipeline = stack.enter_context(
            contextlib.closing(Pipeline(database, client, target, tmp_path, "--token", token))
        )
        check_resume_and_truncate(database, pipeline)
