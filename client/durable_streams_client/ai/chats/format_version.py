"""The version of the format in which chats are stored. docs/reference/chats.md has the rules."""

from http import HTTPStatus

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.errors import RequestError

FORMAT_VERSION = 1
"""Increase it in both languages if an earlier release would misread a new record."""


def has_supported_format(record: Chunk) -> bool:
    """Return whether this release can read a record. One without a version has version 1."""
    version = record.get("formatVersion", 1)
    return isinstance(version, int) and version <= FORMAT_VERSION


def require_supported_format(record: Chunk) -> None:
    """Raise ``RequestError`` for a newer record. Its status is 503, because a retry may reach an upgraded process."""
    if not has_supported_format(record):
        raise RequestError(
            f"The chat is stored in format version {record['formatVersion']}, "
            f"but this backend supports only versions up to {FORMAT_VERSION}. Upgrade the backend.",
            HTTPStatus.SERVICE_UNAVAILABLE,
        )
