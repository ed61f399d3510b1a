"""The value types and parsers that several settings share."""

import re
from collections.abc import Callable
from urllib.parse import urlsplit

from durable_streams_cluster.config.schema import ValueType, parse_address
from durable_streams_common.parsing import DAY_S, parse_host, parse_seconds, parse_size


def optional[T](metavar: str, parse: Callable[[str], T], *, is_path: bool = False) -> ValueType[T | None]:
    """Return the type of a text setting that is None if it is unset."""
    return ValueType(metavar, lambda text: parse(text) if text else None, is_path=is_path)


def one_of(metavar: str, *names: str) -> ValueType[str]:
    """Return the type of a case-insensitive choice among ``names``."""

    def parse(text: str) -> str:
        if text.lower() not in names:
            raise ValueError(f"{text!r} is not one of {', '.join(names)}")
        return text.lower()

    return ValueType(metavar, parse)


def int_between(minimum: int, maximum: int) -> ValueType[int]:
    """Return the type of an integer in the inclusive range."""

    def parse(text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,9}", text) or not minimum <= int(text) <= maximum:
            raise ValueError(f"{text!r} is not a number from {minimum} to {maximum}")
        return int(text)

    return ValueType("N", parse, "integer")


def split_list(text: str) -> list[str]:
    """Split a comma-separated list and strip whitespace from the items."""
    return [item.strip() for item in text.split(",")] if text.strip() else []


def parse_switch(text: str) -> bool:
    """Parse a boolean: true/false, 1/0, yes/no or on/off. Raises ValueError."""
    if text.lower() in ("true", "1", "yes", "on"):
        return True
    if text.lower() in ("false", "0", "no", "off"):
        return False
    raise ValueError(f"{text!r} is not true or false")


def parse_duration(text: str, max_days: int = 1) -> float:
    """Parse a duration into seconds. It must be positive and at most ``max_days`` days. Raises ValueError."""
    seconds = parse_seconds(text)
    if not 0 < seconds <= max_days * DAY_S:
        raise ValueError(f"{text!r} must be more than zero and at most {f'{max_days}d' if max_days > 1 else '24h'}")
    return seconds


def parse_url(text: str) -> str:
    """Parse ``http(s)://HOST[:PORT][/PATH]`` and strip trailing slashes. Raises ValueError."""
    if not re.fullmatch(r"[!-~]+", text) or set(text) & set('"<>\\^`{|}'):
        # The URL ends up in Location headers.
        raise ValueError(f"{text!r} has a character that must be percent-encoded")
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or not url.hostname or url.query or url.fragment or "@" in url.netloc:
        raise ValueError(f"{text!r} is not http(s)://HOST[:PORT][/PATH]")
    parse_host(url.hostname)
    url.port  # noqa: B018  # Raises ValueError if the port is invalid.
    return text.rstrip("/")


SWITCH = ValueType("true|false", parse_switch, "switch")
DURATION = ValueType("TIME", parse_duration, "duration")
SIZE = ValueType("SIZE", parse_size, "size")
ADDRESS = ValueType("HOST:PORT", parse_address)
FILE = optional("FILE", str, is_path=True)
