"""Merging of flags, environment variables and the TOML file into one raw value per setting.

In order of precedence, a value comes from a flag (``--long-poll-timeout``), the environment
(``DURABLE_STREAMS_LONG_POLL_TIMEOUT``), the TOML file (``long-poll-timeout``) or the default. This module does no I/O;
the caller passes in all three sources.
"""

import difflib
import json
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn, TypeVar
from urllib.parse import urlsplit

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.prefix_policies import format_policies
from durable_streams_cluster.config.schema import (
    CLIENT_ENV,
    ENV_PREFIX,
    GATEWAY_SETTINGS,
    SETTINGS,
    Setting,
    is_service_link,
    reject_unknown_key,
)
from durable_streams_common.parsing import parse_host

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SettingValue:
    """A setting's unparsed text and its source, such as ``flag --http``."""

    key: str
    text: str
    source: str


def resolve(
    settings: Sequence[Setting],
    argv_values: Mapping[str, str],
    environ: Mapping[str, str],
    file_text: str | None,
    file_name: str,
) -> dict[str, SettingValue]:
    """Return the unparsed value of every setting, taken from the source with the highest precedence.

    Args:
        settings: The settings to resolve.
        argv_values: Flag values, keyed by setting name (``data-dir``).
        environ: The process environment. Unrelated variables are ignored.
        file_text: Content of the TOML file, or None if there is no file.
        file_name: Name of the file, for error messages.

    Raises:
        ConfigError: A flag or file key is unknown, or the file is not valid TOML.
    """
    by_key = {setting.key: setting for setting in settings}
    for key in argv_values:
        if key not in by_key:
            reject_unknown_key(key, f"flag --{key}", by_key)
    from_file = {} if file_text is None else _read_file(file_text, file_name, by_key)
    values: dict[str, SettingValue] = {}
    for setting in settings:
        key, env = setting.key, setting.env
        if key in argv_values:
            values[key] = SettingValue(key, argv_values[key], f"flag --{key}")
        elif environ.get(env):  # Empty means unset: charts and Compose files cannot omit a variable.
            values[key] = SettingValue(key, environ[env], f"environment {env}")
        elif key in from_file:
            values[key] = SettingValue(key, from_file[key], f"file {file_name}")
        else:
            values[key] = SettingValue(key, setting.default, "default")
    return values


def resolve_arguments(settings: Sequence[Setting], arguments: Mapping[str, object]) -> dict[str, SettingValue]:
    """Return the unparsed value of every setting from Python arguments, typed as in the TOML file.

    Raises:
        ConfigError: An argument has the wrong type.
    """
    values: dict[str, SettingValue] = {}
    for setting in settings:
        values[setting.key] = SettingValue(setting.key, setting.default, "default")
        if setting.key in arguments:
            source = f"argument {setting.key.replace('-', '_')}"
            values[setting.key] = SettingValue(setting.key, _to_text(setting, arguments[setting.key], source), source)
    return values


def to_toml(values: Iterable[SettingValue], by_key: Mapping[str, Setting]) -> str:
    """Format the effective settings as TOML that ``resolve`` accepts, with each source in a comment."""
    rows: list[tuple[str, str]] = []
    table = ""
    for value in values:
        section, _, name = value.key.rpartition(".")
        if section != table:
            rows += [("", ""), (f"[{section}]", "")]
            table = section
        text = value.text
        if text and by_key[value.key].kind == "secret":
            rows.append((f"# {name} is set (redacted)", value.source))
            continue
        switch = by_key[value.key].kind == "switch"
        quoted = str(parse_switch(text)).lower() if switch else json.dumps(text, ensure_ascii=False)
        rows.append((f"{name} = {quoted}" if text else f"# {name} is not set", "" if not text else value.source))
    width = min(48, max(len(left) for left, _ in rows))
    return "".join(f"{left:<{width}}  # {right}\n" if right else f"{left}\n" for left, right in rows)


def _read_file(text: str, name: str, by_key: Mapping[str, Setting]) -> dict[str, str]:
    """Return the file's settings as text, so that one parser serves every source. Unknown keys are errors."""
    try:
        document = tomllib.loads(text)
    except ValueError as error:  # Covers TOMLDecodeError, and integers with thousands of digits.
        raise ConfigError(f"file {name}: invalid TOML: {error}") from error
    except RecursionError as error:
        raise ConfigError(f"file {name}: invalid TOML: nested too deeply") from error
    flat: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and not (key in by_key and by_key[key].kind == "rules"):
            flat |= {f"{key}.{inner}": inner_value for inner, inner_value in value.items()}
        else:
            flat[key] = value
    values: dict[str, str] = {}
    for key, value in flat.items():
        if key not in by_key:
            reject_unknown_key(key, f"file {name}", by_key)
        values[key] = _to_text(by_key[key], value, f"file {name}")
    return values


def _to_text(setting: Setting, value: object, source: str) -> str:
    """Convert a TOML value to the text form that the parsers read. Raises ConfigError if its type is wrong."""
    match setting.kind, value:
        case "switch", bool():
            return "true" if value else "false"
        case "size", int() if _is_string_or_int64(value):
            return str(value)
        case "rules", dict() if all(
            isinstance(rules, dict) and all(map(_is_string_or_int64, rules.values())) for rules in value.values()
        ):
            # Convert [prefixes."logs/"] tables to the text form used in the environment.
            try:
                return format_policies(value)
            except ValueError as error:
                raise ConfigError(f"{setting.key} ({source}): {error}") from None
        case (("list" | "secret"), list()) if all(isinstance(item, str) for item in value):
            return ",".join(value)
        case (("text" | "list" | "duration" | "size" | "rules" | "secret"), str()):
            return value
        case _:
            pass
    expected = {
        "switch": "true or false",
        "list": "a string or an array of strings",
        "size": 'a string like "16MiB"',
        "rules": f'tables like [{setting.key}."logs/"]',
    }
    actual = "a value of another type" if setting.kind == "secret" else _format_value(value)
    raise ConfigError(f"{source}: {setting.key} must be {expected.get(setting.kind, 'a string')}, not {actual}")


def _is_string_or_int64(value: object) -> bool:
    """Return whether the value is a string or a 64-bit integer. TOML allows no larger ones, but tomllib does."""
    return isinstance(value, str) or (isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**63)


def _format_value(value: object) -> str:
    """Format a value for an error message, truncating it if it is long."""
    try:
        text = repr(value)
    except (ValueError, RecursionError):
        return "<unprintable value>"
    return text if len(text) <= 200 else f"{text[:200]}…"


def unknown_env_warnings(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return one warning that lists unknown ``DURABLE_STREAMS_*`` variables, if there are any.

    They are not errors, because other software may share the prefix.
    """
    valid_names = [*(setting.env for setting in (*SETTINGS, *GATEWAY_SETTINGS)), *CLIENT_ENV]
    unknown = [
        name
        for name, value in environ.items()
        if name.startswith(ENV_PREFIX) and name not in valid_names and not is_service_link(name, value)
    ]
    if not unknown:
        return ()
    hints = []
    for name in sorted(unknown):
        # Compare without the common prefix, which would make all names look similar.
        matches = difflib.get_close_matches(
            name[len(ENV_PREFIX) :], [other[len(ENV_PREFIX) :] for other in valid_names], n=1
        )
        hints.append(f"{name} (did you mean {ENV_PREFIX}{matches[0]}?)" if matches else name)
    return ("ignored unknown environment variables: " + ", ".join(hints),)


class Values:
    """Typed access to the resolved settings. Errors name the setting and its source."""

    def __init__(self, raw_values: Mapping[str, SettingValue]) -> None:
        self.raw_values = raw_values

    def get(self, key: str, parse: Callable[[str], T]) -> T:
        """Parse a setting. Raises ConfigError if ``parse`` raises ValueError."""
        try:
            return parse(self.text(key))
        except ValueError as error:
            self.reject(key, str(error))

    def text(self, key: str) -> str:
        """Return a setting's unparsed text. Raises ConfigError if it contains control characters."""
        text = self.raw_values[key].text
        if not text.isprintable():
            self.reject(key, f"{text!r} has control characters")
        return text

    def has(self, key: str) -> bool:
        """Return whether the setting exists and is not empty."""
        return key in self.raw_values and bool(self.text(key))

    def reject(self, key: str, rule: str) -> NoReturn:
        """Raise ConfigError for a setting that violates ``rule``."""
        raise ConfigError(f"{key} ({self.raw_values[key].source}): {rule}")


def parse_switch(text: str) -> bool:
    """Parse a boolean: true/false, 1/0, yes/no or on/off. Raises ValueError."""
    if text.lower() in ("true", "1", "yes", "on"):
        return True
    if text.lower() in ("false", "0", "no", "off"):
        return False
    raise ValueError(f"{text!r} is not true or false")


def one_of(*names: str) -> Callable[[str], str]:
    """Return a case-insensitive parser that accepts only ``names`` and raises ValueError otherwise."""

    def parse(text: str) -> str:
        if text.lower() not in names:
            raise ValueError(f"{text!r} is not one of {', '.join(names)}")
        return text.lower()

    return parse


def int_between(minimum: int, maximum: int) -> Callable[[str], int]:
    """Return a parser that accepts integers in the inclusive range and raises ValueError otherwise."""

    def parse(text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,9}", text) or not minimum <= int(text) <= maximum:
            raise ValueError(f"{text!r} is not a number from {minimum} to {maximum}")
        return int(text)

    return parse


def split_list(text: str) -> list[str]:
    """Split a comma-separated list and strip whitespace from the items."""
    return [item.strip() for item in text.split(",")] if text.strip() else []


def parse_url(text: str) -> str | None:
    """Parse ``http(s)://HOST[:PORT][/PATH]`` and strip trailing slashes. Return None if empty. Raises ValueError."""
    if not text:
        return None
    if not re.fullmatch(r"[!-~]+", text) or set(text) & set('"<>\\^`{|}'):
        # The URL ends up in Location headers.
        raise ValueError(f"{text!r} has a character that must be percent-encoded")
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or not url.hostname or url.query or url.fragment or "@" in url.netloc:
        raise ValueError(f"{text!r} is not http(s)://HOST[:PORT][/PATH]")
    parse_host(url.hostname)
    url.port  # noqa: B018  # Raises ValueError if the port is invalid.
    return text.rstrip("/")
