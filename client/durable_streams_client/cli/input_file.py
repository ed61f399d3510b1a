"""The source of a command's input: standard input or a file."""

import contextlib
import io
import sys
from pathlib import Path
from typing import BinaryIO

from durable_streams_client.cli.output_file import STANDARD_STREAM
from durable_streams_common.text_files import decode_text


def describe_input(name: str) -> str:
    """Return the name of an input for messages."""
    return "standard input" if name == STANDARD_STREAM else name


def open_input(name: str) -> contextlib.AbstractContextManager[BinaryIO]:
    """Open a path, or standard input for ``-``. Raises OSError."""
    if name == STANDARD_STREAM:
        return contextlib.nullcontext(sys.stdin.buffer)
    return Path(name).open("rb")


def read_input_text(name: str) -> str:
    """Read an input as UTF-8, and translate its line endings. Raises OSError or NotUtf8Error."""
    with open_input(name) as source:
        text = decode_text(source.read(), describe_input(name))
    return io.StringIO(text, newline=None).read()
