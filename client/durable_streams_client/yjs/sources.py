"""The record of the document that a local copy came from.

The record is part of the ``Doc``, so every store saves it together with the content. All clients derive the same update
from the document's path and stream ID. They treat it as if the server had sent it, and need not upload it. The format
is shared with ``client/js/yjs/sources.js``.
"""

from typing import Any

from pycrdt import Doc, Map

SOURCES = "durable-streams:sources"
"""The name of a root map. Its keys have the form ``SERVICE/NAME#STREAM_ID``."""
FNV_OFFSET_BASIS = 0x811C9DC5
FNV_PRIME = 0x01000193


def document_path(base_url: str, name: str) -> str:
    """Return ``SERVICE/NAME``, which is the same on every node and gateway."""
    service = base_url.rstrip("/").rpartition("/")[2]
    return f"{service}/{name}"


def encode_source(path: str, stream_id: str) -> bytes:
    """Return the update that records a source. It has its own client ID, so no edit depends on it."""
    source = f"{path}#{stream_id}"
    record: Doc[Any] = Doc(client_id=_hash(source))
    record.get(SOURCES, type=Map)[source] = True
    return record.get_update()


def read_sources(doc: Doc[Any], path: str) -> set[str]:
    """Return the sources that ``doc`` has recorded for a path. A draft has none."""
    return {source for source in doc.get(SOURCES, type=Map) if source.startswith(f"{path}#")}


def _hash(text: str) -> int:
    """Return the 32-bit FNV-1a hash."""
    result = FNV_OFFSET_BASIS
    for byte in text.encode():
        result = ((result ^ byte) * FNV_PRIME) % 2**32
    return result
