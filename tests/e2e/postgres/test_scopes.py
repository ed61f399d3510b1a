"""The connector with a token that lacks some scopes."""

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client import tokens
from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, running_server

pytestmark = pytest.mark.nightly(part="postgres")

KEY = secrets.token_hex(32)


@pytest.fixture
def secured(database: Database, tmp_path: Path) -> Iterator[Pipeline]:
    """Yield a pipeline to a node that requires tokens. The database has one row of the tenant ``a``."""
    database.execute("CREATE TABLE todos (id int PRIMARY KEY, org text, note text)")
    database.execute("INSERT INTO todos VALUES (1, 'a', 'private')")
    (auth_file := tmp_path / "auth.toml").write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--auth-file", str(auth_file)) as node:
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        with (
            Client(target, token=tokens.mint(KEY, all="*")) as client,
            contextlib.closing(Pipeline(database, client, target, tmp_path)) as pipeline,
        ):
            yield pipeline


def grant(*prefixes: str) -> dict[str, str]:
    """Return the environment of a connector that may create, read and append under the prefixes, but not delete."""
    paths = ["postgres/", *prefixes]
    return {"DURABLE_STREAMS_TOKEN": tokens.mint(KEY, create=paths, read=paths, append=paths)}


def test_syncs_without_permission_to_request_compaction(secured: Pipeline) -> None:
    secured.client.stream("org/a").create(content_type="application/json")
    table = {"name": "public.todos", "stream": "org/{org}"}
    secured.configure(table, compact=True)
    connector = secured.launch(environment=grant("org/"))
    secured.assert_synced("todos", stream="org/a")
    assert "cannot search for streams of an earlier sync" in connector.stderr
    connector.kill()
    secured.configure({**table, "columns": ["id"]}, compact=True)
    connector = secured.launch(environment=grant("org/"))
    secured.wait_until_synced("todos", "SELECT id FROM todos", "org/a")
    assert "cannot request compaction without the delete scope" in connector.stderr


def test_reports_previous_route_that_the_token_does_not_cover(secured: Pipeline) -> None:
    secured.configure({"name": "public.todos", "stream": "org/{org}"})
    connector = secured.launch(environment=grant("org/"))
    secured.catch_up()
    connector.kill()
    secured.configure({"name": "public.todos", "stream": "team/{org}"})
    connector = secured.launch(environment=grant("team/"))
    secured.wait_until(lambda: "cannot read a stream that may have rows" in connector.stderr, "no problem is reported")
    secured.catch_up(suspended={"todos"})
    connector.kill()
    secured.launch(environment=grant("org/", "team/"))
    secured.assert_synced("todos", stream="team/a")
    assert not secured.rows("todos", "org/a")


def test_suspended_stream_loses_rows_of_previous_route_when_it_recovers(secured: Pipeline) -> None:
    secured.configure({"name": "public.todos", "stream": "org/{org}"})
    connector = secured.launch(environment=grant("org/"))
    secured.catch_up()
    connector.kill()
    connector = secured.launch(environment=grant())
    secured.database.execute("UPDATE todos SET note = 'changed'")
    secured.catch_up()
    assert "the stream does not accept changes" in connector.stderr
    connector.kill()
    secured.configure({"name": "public.todos", "stream": "team/{org}"})
    connector = secured.launch(environment=grant("team/"))
    secured.assert_synced("todos", stream="team/a")
    connector.kill()
    secured.launch(environment=grant("org/", "team/"))
    secured.wait_until(lambda: not secured.rows("todos", "org/a"), "the previous stream still has the row")
