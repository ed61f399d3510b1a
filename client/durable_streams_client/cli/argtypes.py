"""argparse ``type`` functions. Each raises ArgumentTypeError with the rule that the value violates."""

import argparse
import contextlib
import re
from collections.abc import Callable
from datetime import datetime

from durable_streams_client._internal.parsing import parse_seconds, parse_size, split_address


def targets(given: str) -> list[str]:
    """Parse a comma-separated list of gRPC addresses."""
    found = [each.strip() for each in given.split(",") if each.strip()]
    if not found:
        raise argparse.ArgumentTypeError("no address given: expected HOST:PORT of a node's --grpc listener")
    return [address(each, "of a node's --grpc listener") for each in found]


def cluster(given: str) -> list[str]:
    """Parse a comma-separated list of gRPC addresses, or one HTTP URL."""
    if given.startswith(("http://", "https://")):
        return [given]
    return targets(given)


def address(given: str, what: str) -> str:
    """Validate a ``HOST:PORT`` to connect to. ``what`` names the listener in the error message."""
    with contextlib.suppress(ValueError):
        if split_address(given)[1]:
            return given
    raise argparse.ArgumentTypeError(f"{given!r} is not HOST:PORT {what}")


def seconds(given: str) -> float:
    """Parse a positive duration into seconds."""
    with contextlib.suppress(ValueError):
        if value := parse_seconds(given):
            return value
    raise argparse.ArgumentTypeError(f"{given!r} is not a valid duration (examples: 500ms, 30s, 2m, 12h, 7d)")


def size(given: str) -> int:
    """Parse a positive size into bytes."""
    with contextlib.suppress(ValueError):
        return parse_size(given)
    raise argparse.ArgumentTypeError(f"{given!r} is not a valid size (examples: 4096, 50MiB, 1GB)")


def whole_seconds(given: str) -> int:
    """Parse a duration that is a whole number of seconds."""
    value = seconds(given)
    if value != int(value):
        raise argparse.ArgumentTypeError(f"{given!r} is not a whole number of seconds")
    return int(value)


def unix_ms(given: str) -> int:
    """Parse an ISO 8601 timestamp into Unix milliseconds."""
    try:
        moment = datetime.fromisoformat(given)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise argparse.ArgumentTypeError(
            f"{given!r} is not a timestamp with a time zone (example: 2030-01-01T00:00:00Z)"
        )
    found = round(moment.timestamp() * 1000)
    if not 0 <= found < 253_402_300_800_000:
        raise argparse.ArgumentTypeError(f"{given!r} is out of range: the year must be from 1970 to 9999")
    return found


def count(given: str) -> int:
    """Parse a positive integer."""
    if not re.fullmatch(r"[0-9]{1,9}", given) or int(given) == 0:
        raise argparse.ArgumentTypeError(f"{given!r} is not a positive integer")
    return int(given)


def up_to(most: int) -> Callable[[str], int]:
    """Return a parser of integers from 1 to ``most``, inclusive."""

    def number(given: str) -> int:
        found = count(given)
        if found > most:
            raise argparse.ArgumentTypeError(f"{given!r} exceeds the maximum of {most}")
        return found

    return number


def unescaped(text: str) -> str:
    r"""Replace the escapes ``\n``, ``\r``, ``\t`` and ``\\`` with the characters they denote."""
    known = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\"}
    return re.sub(r"\\([nrt\\])", lambda match: known[match[1]], text)
