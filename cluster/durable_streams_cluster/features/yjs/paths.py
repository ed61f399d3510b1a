"""Mapping from document URLs to stream paths (YJS-PROTOCOL 4).

::

    /v1/yjs/SERVICE/docs/DOC                 URL of the document
    __ds/yjs/SERVICE/DOC                     stream of its updates
    __ds/yjs/SERVICE/DOC/.awareness/NAME     empty marker stream: the awareness stream NAME was created with PUT
"""

import re
from urllib.parse import unquote_to_bytes

import msgspec

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import RESERVED

PREFIX = b"/v1/yjs/"
LOGS = f"{RESERVED}yjs/"
BINARY = "application/octet-stream"
"""Content type of documents and awareness streams."""
NOTHING = b"\2\0\0"
"""A length-prefixed update that changes nothing."""
DEFAULT = "default"
"""Name of the awareness stream that every document has."""
MOST_CHARS = 256

_SEGMENT = re.compile(rb"[A-Za-z0-9_-]+")
_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


class Document(msgspec.Struct, frozen=True):
    """Identifier of a document."""

    service: str
    name: str

    @property
    def log(self) -> str:
        """The path of the stream that stores the document's updates."""
        return f"{LOGS}{self.service}/{self.name}"

    @property
    def place(self) -> str:
        """The path that scopes refer to. For example, ``read:yjs/notes/`` covers all documents of service ``notes``."""
        return f"yjs/{self.service}/{self.name}"

    @property
    def presences(self) -> str:
        """The common path prefix of the document's awareness markers."""
        return f"{self.log}/.awareness/"

    def presence(self, name: str) -> str:
        """Return the path of the marker stream for an awareness name.

        Raises:
            BadRequest: The name is invalid.
        """
        if not _SEGMENT.fullmatch(name.encode()) or len(name) > MOST_CHARS:
            raise BadRequest("awareness", f"must be 1 to {MOST_CHARS} characters from A-Z, a-z, 0-9, '_' and '-'")
        return self.presences + name


def document(rest: bytes) -> Document:
    """Parse the percent-encoded part of a URL path that follows ``/v1/yjs/``.

    Raises:
        BadRequest: The path does not identify a document.
    """
    service, _, name = rest.partition(b"/docs/")
    if b"/" in service or not name:
        raise BadRequest("path", "must have the form /v1/yjs/<service>/docs/<document>")
    return Document(_path(service), _path(name))


def _path(encoded: bytes) -> str:
    """Decode and validate a path. Repeated slashes are collapsed, and leading and trailing ones are removed."""
    if _BROKEN_ESCAPE.search(encoded):
        raise BadRequest("path", "has a '%' that is not followed by two hexadecimal digits")
    segments = [each for each in unquote_to_bytes(encoded).split(b"/") if each]
    if not segments or not all(map(_SEGMENT.fullmatch, segments)):
        raise BadRequest("path", "must consist of segments of A-Z, a-z, 0-9, '_' and '-', separated by '/'")
    path = b"/".join(segments).decode()
    if len(path) > MOST_CHARS:
        raise BadRequest("path", f"is longer than {MOST_CHARS} characters")
    return path
