"""Log formatting, as one text or JSON line per record. The server and the SDK's commands share it.

Records contain client input such as paths and headers. Both formats therefore escape all control characters, so that a
value cannot forge a log line or control a terminal.

Log a constant message, and put variable data in ``extra={"fields": {...}}``.
"""

import json
import logging
import re
from collections.abc import Mapping
from datetime import UTC, datetime

# Control characters, line separators, bidirectional overrides, and lone surrogates, which no UTF-8 stream can write.
_UNSAFE = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_BARE_VALUE = re.compile(r'[^\s"]+')

MAX_FIELD_CHARS = 2000
"""Longer text in a field is truncated."""


def escape(text: str) -> str:
    r"""Escape characters that a terminal or line reader would interpret, as ``\n``, ``\x1b`` and so on."""
    return _UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode("ascii"), text)


def _quote(value: str) -> str:
    """Escape a field's value, and put it in double quotes if its end would otherwise be ambiguous."""
    if _BARE_VALUE.fullmatch(value):
        return escape(value)
    return '"' + escape(value.replace("\\", "\\\\").replace('"', '\\"')) + '"'


def _timestamp(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _fields(record: logging.LogRecord) -> Mapping[str, object]:
    fields = getattr(record, "fields", None)
    if not isinstance(fields, Mapping):
        return {}
    return {
        name: f"{value[:MAX_FIELD_CHARS]}... ({len(value)} characters)"
        if isinstance(value, str) and len(value) > MAX_FIELD_CHARS
        else value
        for name, value in fields.items()
    }


class JsonFormatter(logging.Formatter):
    """Formatter for ASCII JSON lines: ``time``, ``level``, ``logger``, ``message``, the fields, ``exception``."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one JSON object."""
        line: dict[str, object] = {
            "time": _timestamp(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name, value in _fields(record).items():
            line.setdefault(name, value)  # A field must not overwrite a standard key.
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


class TextFormatter(logging.Formatter):
    """Formatter for ``TIME LEVEL logger: message key=value``. A traceback follows as indented lines."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as text."""
        parts = [
            _timestamp(record),
            f"{record.levelname:<7}",
            f"{record.name.removeprefix('durable_streams_cluster.').removeprefix('durable_streams_client.')}:",
        ]
        parts.append(escape(record.getMessage()))
        parts += [f"{escape(str(name))}={_quote(str(value))}" for name, value in _fields(record).items()]
        line = " ".join(parts)
        if record.exc_info:
            trace = self.formatException(record.exc_info)
            line += "".join(f"\n    {escape(row)}" for row in trace.split("\n"))
        return line
