"""The TOML form of a connector's settings. Each key is a field of ``SyncConfig`` or ``TableConfig``, with hyphens."""

import difflib
import tomllib
from collections.abc import Callable, Mapping
from typing import Any

from durable_streams_client.postgres.config import TableConfig
from durable_streams_common.parsing import parse_seconds, parse_size
from durable_streams_common.text_files import describe_toml_error

_Rule = tuple[str, type, Callable[[Any], object]]
"""The name of the dataclass field, the TOML type, and the conversion."""

_TYPE_NAMES = {str: "a string in quotes", list: "an array", bool: "true or false"}


def parse_config(text: str) -> dict[str, Any]:
    """Return the arguments of ``SyncConfig`` that a TOML document sets.

    Raises:
        ValueError: The document is invalid. The message names the key or the line, and never quotes the DSN.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(describe_toml_error(error, text)) from None
    return _convert(document, _SETTINGS)


def _convert(values: Mapping[str, Any], rules: Mapping[str, _Rule]) -> dict[str, Any]:
    arguments = {}
    for key, value in values.items():
        if key not in rules:
            matches = difflib.get_close_matches(key, rules, n=1)
            hint = f"did you mean {matches[0]!r}?" if matches else f"expected one of {', '.join(rules)}"
            if key in _SETTINGS:
                hint = "move it above the first [[tables]]"
            raise ValueError(f"unknown key {key!r}; {hint}")
        field, kind, convert = rules[key]
        if not isinstance(value, kind):
            raise ValueError(f"{key} must be {_TYPE_NAMES[kind]}")  # noqa: TRY004
        try:
            arguments[field] = convert(value)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
    return arguments


def _parse_tables(entries: list[Any]) -> list[TableConfig]:
    tables = []
    for number, entry in enumerate(entries, 1):
        if not isinstance(entry, dict) or "name" not in entry:
            raise ValueError(f'entry {number} must be a [[tables]] section with name = "SCHEMA.TABLE"')
        try:
            tables.append(TableConfig(**_convert(entry, _TABLE_SETTINGS)))
        except ValueError as error:
            raise ValueError(f"entry {number}: {error}") from None
    return tables


def _parse_columns(names: list[Any]) -> list[str]:
    if not all(isinstance(name, str) for name in names):
        raise ValueError("each column name must be a string in quotes")
    return names


_SETTINGS: Mapping[str, _Rule] = {
    "dsn": ("dsn", str, str),
    "stream": ("stream", str, str),
    "slot": ("slot", str, str),
    "max-append-bytes": ("max_append_bytes", str, parse_size),
    "takeover-timeout": ("takeover_timeout_s", str, parse_seconds),
    "compact": ("compact", bool, bool),
    "tables": ("tables", list, _parse_tables),
}
_TABLE_SETTINGS: Mapping[str, _Rule] = {
    "name": ("name", str, str),
    "columns": ("columns", list, _parse_columns),
    "where": ("where", str, str),
    "type": ("type", str, str),
    "stream": ("stream", str, str),
    "json-as-text": ("json_as_text", bool, bool),
}
