"""Tests of the connector's TOML file."""

import re

import pytest

from durable_streams_client.postgres import SyncConfig, TableConfig
from durable_streams_client.postgres.config_file import parse_config

COMPLETE = """
dsn = "dbname=app"
stream = "app/db"
slot = "app"
max-append-bytes = "1MiB"
takeover-timeout = "1m"
compact = false

[[tables]]
name = "public.todos"
columns = ["id", "title"]
where = "NOT done"
type = "todo"
json-as-text = true
stream = "org/{org_id}/db"
"""


def test_parses_every_setting() -> None:
    tables = [
        TableConfig("public.todos", ["id", "title"], "NOT done", "todo", json_as_text=True, stream="org/{org_id}/db")
    ]
    assert SyncConfig(**parse_config(COMPLETE)) == SyncConfig(
        dsn="dbname=app",
        stream="app/db",
        slot="app",
        max_append_bytes=2**20,
        takeover_timeout_s=60,
        compact=False,
        tables=tables,
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('steam = "s"', "unknown key 'steam'; did you mean 'stream'?"),
        ('dsn = ["password=hunter2"]', "dsn must be a string"),
        ('\ndsn = "password=hunter2\n', "line 2"),
        ('takeover-timeout = "soon"', "takeover-timeout: "),
        ('compact = "no"', "compact must be true or false"),
        ('[[tables]]\nname = "a"\nstream = "org-{id}"', "entry 1: stream 'org-{id}' has the invalid segment"),
        ('tables = ["todos"]', "entry 1 must be a [[tables]] section"),
        ('[[tables]]\nname = "a"\n[[tables]]\nname = "b"\ncolumns = "id"', "entry 2: columns must be an array"),
        ('[[tables]]\nname = "a"\ncolumns = [1]', "each column name must be a string"),
        ('[[tables]]\nname = "a"\ndsn = "password=hunter2"', "move it above the first [[tables]]"),
    ],
)
def test_error_locates_problem_and_omits_password(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)) as raised:
        parse_config(text)
    assert "hunter2" not in str(raised.value)
