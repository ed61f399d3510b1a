"""The logging setup of a server process. ``cli`` configures it once at startup.

Log a constant message, and put variable data in ``extra={"fields": {...}}``.
"""

import logging
import sys
from collections import deque
from collections.abc import Mapping
from typing import TextIO

from durable_streams_common.log_format import JsonFormatter, TextFormatter, escape

__all__ = ["JsonFormatter", "TextFormatter", "configure", "escape", "recent_lines"]

RECENT_LINES = 2000
RECENT_CHARS = 2000
"""Number of lines kept in memory, and the maximum length of each."""


class RingBufferHandler(logging.Handler):
    """A ring buffer of recent log lines, for ``admin doctor``."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: deque[str] = deque(maxlen=RECENT_LINES)

    def emit(self, record: logging.LogRecord) -> None:
        """Format the record and append it to the buffer."""
        try:
            self.lines.append(self.format(record)[:RECENT_CHARS])
        except Exception:  # Formatting a record can raise anything.
            self.handleError(record)


class _ProcessFields(logging.Filter):
    """A filter that adds the same fields to every record."""

    def __init__(self, fields: Mapping[str, object]) -> None:
        super().__init__()
        self._fields = fields

    def filter(self, record: logging.LogRecord) -> bool:
        record.fields = {**self._fields, **getattr(record, "fields", {})}
        return True


def recent_lines() -> str:
    """Return the recent log lines, or an empty string if :func:`configure` was not called (embedded node)."""
    buffers = [handler.lines for handler in logging.getLogger().handlers if isinstance(handler, RingBufferHandler)]
    # Iterate over a copy, because other threads may log concurrently.
    return "".join(f"{line}\n" for lines in buffers for line in list(lines))


def configure(style: str, level: str, stream: TextIO | None = None, fields: Mapping[str, object] | None = None) -> None:
    """Send every record of the process to ``stream`` (standard error) as ``text`` or ``json``, adding ``fields``."""
    handler = logging.StreamHandler(sys.stderr if stream is None else stream)
    ring_buffer = RingBufferHandler()
    for log_handler in (handler, ring_buffer):
        log_handler.setFormatter(JsonFormatter() if style == "json" else TextFormatter())
        if fields:
            log_handler.addFilter(_ProcessFields(fields))
    logging.raiseExceptions = False  # A full disk or closed pipe behind stderr must not raise into the node.
    root = logging.getLogger()
    root.handlers[:] = [handler, ring_buffer]
    root.setLevel(level.upper())
