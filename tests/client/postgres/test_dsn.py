"""A malformed DSN is rejected without a trace of its password."""

import traceback

import pytest

from durable_streams_client.postgres import dsn

MALFORMED = [
    "app:hunter2@db/app",
    "postgresql+psycopg://app:hunter2@db/app",
    "postgresql://app:hunter2",
    "postgresql://app:hunter2%@db/app",
    "postgresql://app:a@hunter2@db/app",
    "postgresql://app:a?b@hunter2@db/app",
    "postgresql://app:12/hunter2@db/app",
    "postgresql://app:hunter2@[::1/app",
    "postgresql://app:hunter2%ff@db/app",
    "postgresql://app:hunter2\udcff@db/app",
    "host=db password=a hunter2",
    "host=db password='hunter2",
    "host=db;password=hunter2",
    "host=db dbname= password=hunter2",
    "dbname=postgresql://app:hunter2@db/app",
]


@pytest.mark.parametrize("text", MALFORMED, ids=range(len(MALFORMED)))
def test_error_and_traceback_omit_password(text: str) -> None:
    with pytest.raises(ValueError, match="invalid DSN") as raised:
        dsn.parse(text)
    assert raised.value.__context__ is None
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    "text",
    ["postgresql://app:a%40b%2F@db:5432,db2:5433/app?application_name=a@b", "host=db user=a@b password='a@b/'"],
)
def test_accepts_escaped_password(text: str) -> None:
    assert dsn.parse(text)["password"] == "a@b/"
