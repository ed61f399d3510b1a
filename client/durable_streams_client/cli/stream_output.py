"""The output that several stream commands share."""

import argparse
import json
from collections.abc import Mapping

from durable_streams_client._internal import json_text
from durable_streams_client._internal.encoding import (
    SerializedJson,
    split_messages,
)
from durable_streams_client.cli import common
from durable_streams_client.cli.output import print_lines
from durable_streams_client.types import AppendResult, Page


def format_page_text(page: Page) -> bytes:
    """Return the data of a page, or for a JSON stream its messages, one per line."""
    if page.is_json:
        return b"".join(message + b"\n" for message in split_messages(page))
    return page.data


def print_append_result(options: argparse.Namespace, result: AppendResult) -> int:
    """Print the new tail offset, and return the exit status."""
    return print_result(options, result.next_offset, nextOffset=result.next_offset, closed=result.closed)


def print_result(options: argparse.Namespace, text: str, **fields: object) -> int:
    """Print ``text``, or ``fields`` with ``-o json``, and return the exit status."""
    print_lines(format_fields(fields) if options.output == "json" else text)
    return common.EXIT_OK


def format_fields(fields: Mapping[str, object]) -> str:
    """Return the fields as a JSON object in ASCII. A ``SerializedJson`` value keeps the digits of its numbers."""
    members = []
    for name, value in fields.items():
        if isinstance(value, SerializedJson):
            text = json_text.reformat(value.decode(), ensure_ascii=True)
        else:
            text = json.dumps(value)
        members.append(f'"{name}": {text}')
    return "{" + ", ".join(members) + "}"
