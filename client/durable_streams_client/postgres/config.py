"""The settings of a connector."""

import functools
import hashlib
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from durable_streams_client.postgres import dsn
from durable_streams_client.postgres.routing import CONTROL_SEGMENT, Route

BOOKKEEPING_TYPE = "_postgres"
"""The event type of the connector's own records, such as its position. Readers ignore types that they do not know."""

_IDENTIFIER = r'"(?:[^"]|"")+"|[^\s."]+'
_TABLE_NAME = re.compile(rf"(?:({_IDENTIFIER})\.)?({_IDENTIFIER})")
_SLOT_NAME = re.compile(r"[a-z0-9_]{1,63}")


def default_slot_name(stream: str) -> str:
    """Return the name of the replication slot and the publication for a stream path."""
    path = stream.strip("/")
    readable = re.sub(r"[^a-z0-9]+", "_", path.lower())[:38]
    return f"durable_streams_{readable}_{hashlib.sha256(path.encode()).hexdigest()[:8]}"


@dataclass(frozen=True, slots=True)
class TableConfig:
    """One table to sync. A partitioned table includes its partitions."""

    name: str
    """``SCHEMA.TABLE``, or ``TABLE`` for the schema ``public``. As in SQL, only quoted parts keep their case."""
    columns: Sequence[str] | None = None
    """The columns to sync, which must include the primary key. None selects all, including those added later."""
    where: str | None = None
    """A row filter, as in ``CREATE PUBLICATION ... WHERE``. It is SQL, so never build it from untrusted input."""
    type: str | None = None
    """The ``type`` of the table's events. Defaults to ``TABLE`` in the schema ``public``, or else ``SCHEMA.TABLE``."""
    json_as_text: bool = False
    """Whether to write ``json`` and ``jsonb`` values as strings, so that JavaScript does not round their numbers."""
    stream: str | None = None
    """The path of each row's stream, with column names in braces: ``org/{org_id}/db``. Defaults to the main stream."""

    def __post_init__(self) -> None:
        """Raise ValueError if a setting is invalid."""
        _split_name(self.name)
        if self.stream is not None:
            Route(self.stream)
        if self.columns is not None and (isinstance(self.columns, str) or not self.columns):
            raise ValueError(f"columns of table {self.name} must be a non-empty list of names, got {self.columns!r}")
        if self.where is not None and not self.where.strip():
            raise ValueError(f"where of table {self.name} is empty; omit it to sync all rows")
        if self.event_type in ("", BOOKKEEPING_TYPE):
            raise ValueError(f"table {self.name} cannot have the event type {self.event_type!r}; set another type")

    @property
    def schema(self) -> str:
        """The schema's name, without quotes."""
        return _split_name(self.name)[0]

    @property
    def table(self) -> str:
        """The table's name, without schema and quotes."""
        return _split_name(self.name)[1]

    @property
    def event_type(self) -> str:
        """The ``type`` of the table's events."""
        if self.type is not None:
            return self.type
        return self.table if self.schema == "public" else f"{self.schema}.{self.table}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncConfig:
    """The source, the destination and the limits of a connector."""

    dsn: str = field(repr=False)
    """A libpq connection string or URL. It must reach PostgreSQL directly, not through a connection pooler."""
    stream: str
    """The path of the main stream, which identifies the sync and receives the tables without a ``stream``."""
    tables: Sequence[TableConfig]
    """The tables to sync."""
    slot: str | None = None
    """The name of the replication slot and the publication. Defaults to a name that is derived from ``stream``."""
    max_append_bytes: int = 4 * 1024 * 1024
    """The size of the largest atomic transaction, as events. It must not exceed the server's ``max-append-bytes``."""
    takeover_timeout_s: float = 10.0
    """The time in seconds after which a standby replaces a connector that no longer responds."""
    compact: bool = True
    """Whether the cluster removes superseded events from the streams, so that new readers load little but the rows."""

    def __post_init__(self) -> None:
        """Raise ValueError if a setting is invalid."""
        dsn.parse(self.dsn)
        if not self.path or Route(self.stream).columns:
            raise ValueError("stream must be a stream path, such as app/db; placeholders belong in a table's stream")
        routes = [Route(table.stream) for table in self.tables if table.stream]
        for path in (self.path, *(route.template for route in routes if not route.columns)):
            for route in routes:
                if route.columns and route.matches(path):  # A tenant with that name could read the whole stream.
                    name = "the main stream" if path == self.path else "the stream"
                    raise ValueError(f"stream {route.template!r} matches {name} {path!r}; use different prefixes")
        if not self.tables:
            raise ValueError("tables must list at least one table")
        for name, count in Counter(f"{table.schema}.{table.table}" for table in self.tables).items():
            if count > 1:
                raise ValueError(f"table {name} is listed {count} times")
        for event_type, count in Counter(table.event_type for table in self.tables).items():
            if count > 1:
                raise ValueError(f"{count} tables have the event type {event_type!r}; set a different type for each")
        if self.slot is not None and not _SLOT_NAME.fullmatch(self.slot):
            raise ValueError(f"slot must have 1 to 63 lowercase letters, digits or underscores, got {self.slot!r}")
        if self.max_append_bytes < 4096:
            raise ValueError(f"max_append_bytes must be at least 4096, got {self.max_append_bytes}")
        if not 1 <= self.takeover_timeout_s <= 3600:
            raise ValueError(f"takeover_timeout_s must be from 1 to 3600, got {self.takeover_timeout_s}")

    @property
    def slot_name(self) -> str:
        """The name of both the replication slot and the publication."""
        return self.slot or default_slot_name(self.stream)

    @property
    def path(self) -> str:
        """The path of the main stream, without leading and trailing slashes."""
        return self.stream.strip("/")

    @property
    def control_path(self) -> str:
        """The path of the stream in which the connector stores its own state."""
        return f"{self.path}/{CONTROL_SEGMENT}/sync"

    @property
    def fingerprint(self) -> str:
        """A hash of the settings that determine the rows in the streams."""
        tables = [
            repr((t.schema, t.table, t.event_type, sorted(t.columns or ()), t.where, t.json_as_text, t.stream))
            for t in self.tables
        ]
        return hashlib.sha256(repr((self.path, sorted(tables))).encode()).hexdigest()


@functools.cache  # The replicator needs the event type of every change.
def _split_name(name: str) -> tuple[str, str]:
    match = _TABLE_NAME.fullmatch(name)
    if match is None:
        raise ValueError(f"a table name must have the form SCHEMA.TABLE, got {name!r}")
    return _unquote(match[1] or "public"), _unquote(match[2])


def _unquote(identifier: str) -> str:
    if identifier.startswith('"'):
        return identifier[1:-1].replace('""', '"')
    return identifier.encode().lower().decode()  # PostgreSQL folds only ASCII letters.
