"""The URLs that a page may supply for files. A framework or a provider downloads them from inside its own network."""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.errors import RequestError

_ORIGIN = re.compile(r"https?://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?")
_DATA_URL = re.compile(r"data:[^,]{0,255};base64,([a-z0-9+/=]{64}|[a-z0-9+/=]*\Z)", re.IGNORECASE | re.ASCII)
"""The content must start like base64, because the AI SDK sends content such as ``file-1`` as a provider's file ID."""
_MAX_QUOTED_LENGTH = 100


def parse_file_origins(origins: Collection[str]) -> tuple[str, ...]:
    """Return a validated copy of the option ``file_origins``."""
    if isinstance(origins, str):
        raise TypeError(f"file_origins must be a collection of origins, such as [{origins!r}], not a string")
    parsed = tuple(origins)
    for origin in parsed:
        if not (isinstance(origin, str) and _ORIGIN.fullmatch(origin)):
            expected = 'lowercase origins without a path or a wildcard, such as "https://files.example.com"'
            raise ValueError(f"file_origins must list {expected}, got {origin!r}")
    return parsed


class FileUrlValidator:
    """The check of one request's files. It allows ``data:`` URLs, the listed origins, and the chat's stored files."""

    def __init__(self, origins: Iterable[str], stored: Iterable[Chunk]) -> None:
        # URL parsers disagree about the host of a URL such as `https://a\@b`, but all end the host at a slash.
        self._prefixes = tuple(f"{origin}/" for origin in origins)
        self._stored = stored

    def validate_question(self, question: Chunk) -> None:
        """Raise ``RequestError`` if a user message has a file that a page may not supply."""
        for part in question["parts"]:
            self._validate(_get_part_url(part))

    def validate_output(self, output: object) -> None:
        """Raise ``RequestError`` if a tool's output has such a file. pydantic-ai finds files at any depth."""
        for value in _iter_objects(output):
            self._validate(_get_media_url(value))
            self._validate(_get_pydantic_ai_url(value))

    def _validate(self, url: str | None) -> None:
        if url is None or _DATA_URL.match(url) or url.startswith(self._prefixes) or url in self._stored_urls:
            return
        expected = 'a base64 "data:" URL, or have an origin that is listed in file_origins'
        raise RequestError(f"the URL of a file must be {expected}, got {json.dumps(url[:_MAX_QUOTED_LENGTH])}")

    @cached_property
    def _stored_urls(self) -> set[str | None]:
        # Nested values do not count, because a page can store any URL in metadata or in a `data-*` part.
        return {_get_part_url(part) for message in self._stored for part in message["parts"]}


def _get_part_url(part: Chunk) -> str | None:
    """Return the URL of a message's part if it is a file in either frontend's format."""
    match part:
        case {"type": "file", "url": str(url)}:
            return url
        case _:
            return _get_media_url(part)


def _get_media_url(value: Chunk) -> str | None:
    """Return the URL of a media part of TanStack AI or AG-UI."""
    match value:
        case {"type": "image" | "audio" | "video" | "document", "source": {"value": str(url)} as source}:
            # Base64 has no colon. An adapter may pass on a URL that is labelled as data.
            is_base64 = source.get("type") == "data" and ":" not in url
            return None if is_base64 else url
        case _:
            return None


def _get_pydantic_ai_url(value: Chunk) -> str | None:
    match value:
        case {"kind": "image-url" | "audio-url" | "video-url" | "document-url", "url": str(url)}:
            return url
        case {"kind": "uploaded-file", "file_id": str(url)}:
            return url
        case _:
            return None


def _iter_objects(root: object) -> Iterator[Chunk]:
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            yield value
            pending.extend(value.values())
        elif isinstance(value, list):
            pending.extend(value)
