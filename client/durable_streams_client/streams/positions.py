"""The saved positions from which ``Client.follow_prefix`` resumes. ``StreamData.position`` creates them."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from durable_streams_client.types import START, Offset

_POSITION = re.compile(r"(?:(?P<stream_id>.+):)?(?P<offset>[0-9]{16}_[0-9]{16})")


class StreamPosition(NamedTuple):
    """The offset at which a stream continues, and the ID of that stream. A plain offset has no ID."""

    offset: Offset
    stream_id: str | None = None

    def belongs_to(self, stream_id: str) -> bool:
        """Return whether this can be a position in the stream with this ID."""
        return self.stream_id in (None, stream_id)


def parse_positions(prefix: str, positions: Mapping[str, str]) -> dict[str, StreamPosition]:
    """Parse the position of each path. Raises ValueError if one is malformed, or its path is outside the prefix."""
    parsed = {}
    for path, text in positions.items():
        if not path.startswith(prefix):
            raise ValueError(f"cannot resume stream {path!r:.200}: it is not under the prefix {prefix!r:.200}")
        parsed[path] = _parse_position(path, text)
    return parsed


def _parse_position(path: str, text: object) -> StreamPosition:
    if text == START:
        return StreamPosition(START)
    match = _POSITION.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(
            f"cannot resume stream {path!r:.200}: {text!r:.200} is not a position; "
            "pass StreamData.position, an offset or START"
        )
    return StreamPosition(match["offset"], match["stream_id"])
