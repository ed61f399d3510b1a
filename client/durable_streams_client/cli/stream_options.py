"""The options that several stream commands share."""

import argparse
import os
from datetime import UTC, datetime

from durable_streams_client._internal.encoding import (
    encode_metadata,
)
from durable_streams_client.cli import argtypes, common, path_types
from durable_streams_client.cli.input_file import read_input_text
from durable_streams_client.cli.parser import CommandParser

JSON = "application/json"


def add_path_argument(parser: argparse.ArgumentParser) -> None:
    """Add the stream's path."""
    parser.add_argument(
        "path",
        metavar="PATH",
        type=argtypes.stream_path,
        help="the stream's path: the part of its URL after /v1/stream/",
    )


def add_type_options(parser: argparse.ArgumentParser, *, batch: bool = False) -> None:
    """Add the options that select the stream's content type."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--content-type", metavar="TYPE", help="the stream's content type, such as text/plain")
    json_help = f"use {JSON}; DATA is one message" if batch else f"same as --content-type {JSON}"
    group.add_argument("--json", action="store_true", help=json_help)
    if batch:
        group.add_argument("--batch-json", action="store_true", help=f"use {JSON}; DATA is an array of messages")


def add_metadata_option(parser: argparse.ArgumentParser) -> None:
    """Add the option that sets the user metadata of a new stream."""
    text = "the new stream's user metadata: a JSON object of up to 4 KiB, @FILE, or @- for standard input"
    parser.add_argument("--metadata", metavar="JSON", type=load_metadata, help=text)


class PipedMetadata(bytes):
    """User metadata that was read from standard input, which is therefore used up."""


def load_metadata(text: str) -> bytes:
    """Parse user metadata: a JSON object, or ``@FILE`` for a file that contains one."""
    try:
        content = (
            read_input_text(path_types.local_path(text[1:])).encode() if text.startswith("@") else os.fsencode(text)
        )
        encoded = encode_metadata(content)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {text[1:]!r}: {error.strerror}") from None
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not encoded.startswith("{"):
        raise argparse.ArgumentTypeError("""metadata must be a JSON object (example: '{"title": "Hello"}')""")
    return PipedMetadata(encoded.encode()) if text == "@-" else encoded.encode()


def add_expiry_options(parser: argparse.ArgumentParser, *, is_change: bool = False) -> None:
    """Add the options that make a stream expire. A change of lifetime requires one of them, or ``--never``."""
    expiry = parser.add_mutually_exclusive_group(required=is_change)
    expiry.add_argument("--ttl", metavar="TIME", type=argtypes.whole_seconds, help="expire after this much idle time")
    expiry.add_argument(
        "--expires-at", metavar="TIME", type=_parse_expires_at, help="expire at this time, such as 2030-01-01T00:00:00Z"
    )
    if is_change:
        expiry.add_argument("--never", action="store_true", help="remove the TTL or expiry time")


def _parse_expires_at(text: str) -> int:
    """Parse a future time into Unix milliseconds. A past one would make the stream and its data disappear."""
    expires_at_ms = argtypes.unix_ms(text)
    if expires_at_ms <= datetime.now(UTC).timestamp() * 1000:
        raise argparse.ArgumentTypeError(
            f"{text!r} is in the past: pass a future time, or remove a stream with durable-streams delete"
        )
    return expires_at_ms


def define_command(
    parser: CommandParser, command: common.ClientCommand, description: str, *examples: str, output: bool = True
) -> None:
    """Set the command's handler and help text. With ``output``, add the option that selects the output format."""
    common.define_client_command(parser, command, description, "\n  ".join(["examples:", *examples]))
    if output:
        common.add_output_option(parser)


def selected_content_type(options: argparse.Namespace) -> str | None:
    """Return the content type that the options select, if any."""
    return JSON if options.json or getattr(options, "batch_json", False) else options.content_type
