"""argparse ``type`` functions. Each raises ArgumentTypeError with the rule that the value violates."""

import argparse
import contextlib
import re
from collections.abc import Callable
from datetime import datetime
from urllib.parse import unquote

from durable_streams_client._internal.urls import redact_url
from durable_streams_common.parsing import parse_seconds, parse_size, split_address


def from_parser(parse: Callable[[str], str]) -> Callable[[str], str]:
    """Adapt a parser that raises ValueError, whose message argparse would discard."""

    def convert(text: str) -> str:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def targets(text: str) -> list[str]:
    """Parse a comma-separated list of gRPC addresses."""
    addresses = [item.strip() for item in text.split(",") if item.strip()]
    if not addresses:
        raise argparse.ArgumentTypeError("no address given: expected HOST:PORT of a node's --grpc listener")
    return [address(item, "of a node's --grpc listener, such as 127.0.0.1:4438") for item in addresses]


def cluster(text: str) -> list[str]:
    """Parse a comma-separated list of gRPC addresses, or one HTTP URL."""
    if text.startswith(("http://", "https://")):
        return [text]
    return targets(text)


def address(text: str, listener: str) -> str:
    """Validate a ``HOST:PORT`` to connect to. ``listener`` names the listener in the error message."""
    with contextlib.suppress(ValueError):
        if split_address(text)[1]:
            return text
    raise argparse.ArgumentTypeError(f"{redact_url(text)!r} is not HOST:PORT {listener}")


def stream_path(text: str) -> str:
    """Reject a stream's URL, with or without its origin, where only its path is expected."""
    # curl accepts a URL without a scheme, so users also paste HOST:PORT/v1/stream/PATH.
    scheme = "http://" if re.match(r"[^/]+:[0-9]+/v1/stream(/|$)", text) else ""
    if url := re.fullmatch(r"(https?://[^/]+)(?:/v1/stream)?/?([^?]*).*", scheme + text):
        origin = redact_url(url[1])
        path = unquote(url[2])
        raise argparse.ArgumentTypeError(
            f"{redact_url(text)!r} is a URL, not a stream path; use: {path or 'PATH'} --target {origin}"
        )
    if text.startswith("/"):
        path = re.sub(r"^/v1/stream(/|$)", "", text).lstrip("/")
        advice = f"use {path!r}" if path else "use a path such as 'chats/42'"
        raise argparse.ArgumentTypeError(f"{text!r} is not a stream path, which has no leading slash; {advice}")
    return text


def path_prefix(text: str) -> str:
    """Like :func:`stream_path`, but accept the root, which is the empty prefix."""
    return "" if text in ("/", "/v1/stream", "/v1/stream/") else stream_path(text)


def seconds(text: str) -> float:
    """Parse a positive duration into seconds."""
    with contextlib.suppress(ValueError):
        if value := parse_seconds(text):
            return value
    raise argparse.ArgumentTypeError(f"{text!r} is not a valid duration (examples: 500ms, 30s, 2m, 12h, 7d)")


def seconds_or_zero(text: str) -> float:
    """Parse a duration into seconds. It may be 0."""
    if text == "0":
        return 0.0
    with contextlib.suppress(ValueError):
        return parse_seconds(text)
    return seconds(text)


def size(text: str) -> int:
    """Parse a positive size into bytes."""
    with contextlib.suppress(ValueError):
        return parse_size(text)
    raise argparse.ArgumentTypeError(f"{text!r} is not a valid size (examples: 4096, 50MiB, 1GB)")


def whole_seconds(text: str) -> int:
    """Parse a duration that is a whole number of seconds."""
    value = seconds(text)
    if value != int(value):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of seconds")
    return int(value)


def unix_ms(text: str) -> int:
    """Parse an ISO 8601 timestamp into Unix milliseconds."""
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        timestamp = None
    if timestamp is None or timestamp.tzinfo is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a timestamp with a time zone (example: 2030-01-01T00:00:00Z)"
        )
    timestamp_ms = round(timestamp.timestamp() * 1000)
    if not 0 <= timestamp_ms < 253_402_300_800_000:
        raise argparse.ArgumentTypeError(f"{text!r} is out of range: the year must be from 1970 to 9999")
    return timestamp_ms


def non_negative_int(text: str) -> int:
    """Parse zero or a positive integer."""
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not zero or a positive integer")
    return int(text)


def positive_int(text: str) -> int:
    """Parse a positive integer."""
    if not re.fullmatch(r"[0-9]{1,9}", text) or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def bounded_int(maximum: int) -> Callable[[str], int]:
    """Return a parser of integers from 1 to ``maximum``, inclusive."""

    def parse(text: str) -> int:
        value = positive_int(text)
        if value > maximum:
            raise argparse.ArgumentTypeError(f"{text!r} exceeds the maximum of {maximum}")
        return value

    return parse
