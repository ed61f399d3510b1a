"""Parser for the text format of ``COPY ... TO STDOUT``, without I/O."""

import re
from typing import cast

from durable_streams_client.postgres.pgoutput import Values

_ESCAPE = re.compile(r"\\.")
# COPY FROM also accepts octal and hexadecimal escapes, but COPY TO never writes them.
_UNESCAPED = {r"\b": "\b", r"\f": "\f", r"\n": "\n", r"\r": "\r", r"\t": "\t", r"\v": "\v", r"\\": "\\"}


def parse_copy_rows(data: bytes) -> list[Values]:
    """Parse whole lines of UTF-8 output, each ending in a newline, into the values that replication would send."""
    rows: list[Values] = []
    for line in data.decode().split("\n")[:-1]:
        fields = line.split("\t")
        if "\\" in line:
            rows.append([_unescape(field) if "\\" in field else field for field in fields])
        else:
            rows.append(cast("Values", fields))
    return rows


def _unescape(field: str) -> str | None:
    return None if field == r"\N" else _ESCAPE.sub(lambda match: _UNESCAPED[match[0]], field)
