"""Merging of flags, environment variables and the TOML file into one value per setting, and parsing of the values.

In order of precedence, a value comes from a flag (``--long-poll-timeout``), the environment
(``DURABLE_STREAMS_LONG_POLL_TIMEOUT``), the TOML file (``long-poll-timeout``) or the default. A TOML value is checked
for its type and converted to text, so that one parser serves every source. The caller passes in all three sources.
"""

import json
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, NoReturn

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.prefix_policies import format_policies
from durable_streams_cluster.config.schema import Setting, reject_unknown_key
from durable_streams_cluster.config.value_types import split_list
from durable_streams_common.text_files import describe_toml_error

_EXPECTED_TYPES: Mapping[str, str] = {
    "text": "a string like {example}",
    "switch": "true or false, without quotes",
    "integer": "an integer",
    "duration": 'a string with a unit, like "30s"',
    "size": 'an integer number of bytes or a string like "16MiB"',
    "list": "an array of strings or a comma-separated string",
    "rules": 'tables of rules, like [{key}."logs/"]',
}


@dataclass(frozen=True, slots=True)
class SettingValue:
    """A setting's unparsed text and its source, such as ``flag --http``."""

    text: str
    source: str


class Values:
    """The unparsed value of every setting of a command. Errors name the setting and its source."""

    def __init__(self, settings: Mapping[str, Setting], values: Mapping[str, SettingValue]) -> None:
        """Combine the ``settings`` with their ``values``, both by key. A setting without a value gets its default."""
        self._settings = settings
        self._values = {key: values.get(key, SettingValue(item.default, "default")) for key, item in settings.items()}

    def source(self, key: str) -> str:
        """Return the source of a setting's value."""
        return self._values[key].source

    def text(self, key: str) -> str:
        """Return the unparsed value of a setting."""
        return self._values[key].text

    def override(self, values: Mapping[str, object], source: str) -> Values:
        """Return a copy with new ``values``, by key. ``str`` converts them to text."""
        overrides = {key: SettingValue(str(value), source) for key, value in values.items()}
        return Values(self._settings, self._values | overrides)

    def convert_paths(self, convert: Callable[[str], str]) -> Values:
        """Return a copy in which ``convert`` has replaced each local path. Raises ConfigError for its ValueError."""
        values = dict(self._values)
        for key, value in self._values.items():
            if self._settings[key].type.is_path:
                try:
                    values[key] = SettingValue(convert(value.text), value.source)
                except ValueError as error:
                    self.reject(key, str(error))
        return Values(self._settings, values)

    def get(self, key: str) -> Any:
        """Parse one setting. Raises ConfigError."""
        text = self._values[key].text
        value_type = self._settings[key].type
        if not text.isprintable() and not value_type.is_secret:
            self.reject(key, f"{text!r} has control characters")
        try:
            return value_type.parse(text)
        except ValueError as error:
            self.reject(key, str(error))

    def build[T](self, struct: type[T], **other_fields: object) -> T:
        """Parse the settings and sections that a dataclass declares, and return an instance. Raises ConfigError."""
        parsed = {}
        for attribute in fields(struct):  # type: ignore[arg-type]
            if declared := attribute.metadata.get("setting"):
                parsed[attribute.name] = self.get(declared.key)
            elif inner := attribute.metadata.get("section"):
                value = self.build(inner)
                convert = attribute.metadata["convert"]
                parsed[attribute.name] = value if convert is None else convert(value, self)
        return struct(**parsed, **other_fields)

    def reject(self, key: str, rule: str) -> NoReturn:
        """Raise ConfigError for a setting that violates ``rule``."""
        raise ConfigError(f"{key} ({self.source(key)}): {rule}")

    def to_toml(self) -> str:
        """Format the settings as TOML that :func:`resolve` accepts, with each source in a comment."""
        tables: dict[str, list[tuple[str, str]]] = {"": []}
        for key, value in self._values.items():
            table, _, name = key.rpartition(".")
            rows = tables.setdefault(table, [("", ""), (f"[{table}]", "")])
            if not value.text:
                rows.append((f"# {name} is not set", ""))
            elif self._settings[key].type.is_secret:
                rows.append((f"# {name} is set (redacted)", value.source))
            else:
                rows.append((f"{name} = {json.dumps(self._to_native(key), ensure_ascii=False)}", value.source))
        rows = [row for table_rows in tables.values() for row in table_rows]
        width = min(48, max(len(left) for left, _ in rows))
        return "".join(f"{left:<{width}}  # {right}\n" if right else f"{left}\n" for left, right in rows)

    def _to_native(self, key: str) -> object:
        """Return a setting's value as the TOML type of its kind."""
        text = self._values[key].text
        kind = self._settings[key].type.kind
        if kind in ("switch", "integer"):
            return self.get(key)
        return split_list(text) if kind == "list" else text


def resolve(
    settings: Mapping[str, Setting],
    argv_values: Mapping[str, str],
    environ: Mapping[str, str],
    file_text: str | None,
    file_name: str,
) -> Values:
    """Return the value of every setting, taken from the source with the highest precedence.

    Args:
        settings: The settings to resolve, by key.
        argv_values: Flag values, by key (``data-dir``).
        environ: The process environment. Unrelated variables are ignored.
        file_text: Content of the TOML file, or None if there is no file.
        file_name: Name of the file, for error messages.

    Raises:
        ConfigError: A flag or file key is unknown, the file is not valid TOML, or a value in it has the wrong type.
    """
    source = f"file {file_name}"
    document = _read_toml(file_text or "", source, settings)
    values = {key: _from_native(settings, key, value, source) for key, value in document.items()}
    for key, declared in settings.items():
        if environ.get(declared.env):  # Empty means unset: charts and Compose files cannot omit a variable.
            values[key] = SettingValue(environ[declared.env], f"environment {declared.env}")
    for key, text in argv_values.items():
        if key not in settings:
            reject_unknown_key(key, f"flag --{key}", settings)
        values[key] = SettingValue(text, f"flag --{key}")
    return Values(settings, values)


def resolve_arguments(settings: Mapping[str, Setting], arguments: Mapping[str, object]) -> Values:
    """Return the value of every setting from Python arguments, which are keyed and typed as in the TOML file.

    Raises:
        ConfigError: An argument is unknown or has the wrong type.
    """
    values = {
        key: _from_native(settings, key, value, f"argument {key.replace('-', '_')}") for key, value in arguments.items()
    }
    return Values(settings, values)


def _read_toml(text: str, source: str, settings: Mapping[str, Setting]) -> dict[str, object]:
    """Return the file's values by dotted key."""
    try:
        document = tomllib.loads(text)
    except ValueError as error:  # Covers TOMLDecodeError, and integers with thousands of digits.
        raise ConfigError(f"{source}: invalid TOML: {describe_toml_error(error, text)}") from error
    except RecursionError as error:
        raise ConfigError(f"{source}: invalid TOML: nested too deeply") from error
    flat: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key not in settings:
            flat |= {f"{key}.{inner}": inner_value for inner, inner_value in value.items()}
        else:
            flat[key] = value
    return flat


def _from_native(settings: Mapping[str, Setting], key: str, value: object, source: str) -> SettingValue:
    """Convert a TOML value to text. Raises ConfigError if the key is unknown or the value has the wrong type."""
    if key not in settings:
        reject_unknown_key(key, source, settings)
    declared = settings[key]
    match declared.type.kind, value:
        case "switch", bool():
            return SettingValue(str(value), source)
        case kind, str() if kind != "switch":
            return SettingValue(value, source)
        case (("integer" | "size"), int()) if not isinstance(value, bool) and _is_string_or_int64(value):
            return SettingValue(str(value), source)
        case "list", list() | tuple() if all(isinstance(item, str) for item in value):
            return SettingValue(",".join(value), source)
        case "rules", dict() if all(
            isinstance(rules, dict) and all(map(_is_string_or_int64, rules.values())) for rules in value.values()
        ):
            try:
                return SettingValue(format_policies(value), source)
            except ValueError as error:
                raise ConfigError(f"{key} ({source}): {error}") from None
        case _:
            example = json.dumps(declared.default or declared.type.metavar)
            expected = _EXPECTED_TYPES[declared.type.kind].format(key=key, example=example)
            actual = "a value of another type" if declared.type.is_secret else _format_value(value)
            raise ConfigError(f"{key} ({source}): must be {expected}, not {actual}")


def _is_string_or_int64(value: object) -> bool:
    """Return whether the value is a string or a 64-bit integer. TOML allows no larger ones, but tomllib does."""
    return isinstance(value, str) or (isinstance(value, int) and abs(value) < 2**63)


def _format_value(value: object) -> str:
    """Format a value for an error message, truncating it if it is long."""
    try:
        text = str(value).lower() if isinstance(value, bool) else repr(value)
    except ValueError, RecursionError:
        return "<unprintable value>"
    text = text if len(text) <= 200 else f"{text[:200]}…"
    return f"the table {text}" if isinstance(value, dict) else text
