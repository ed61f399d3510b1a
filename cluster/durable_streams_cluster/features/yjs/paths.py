"""Mapping from document URLs to stream paths (YJS-PROTOCOL 4).

::

    /v1/yjs/SERVICE/docs/DOC                      URL of the document
    __ds/yjs/SERVICE/DOC                          stream of its updates
    __ds/yjs/SERVICE/DOC/-/.awareness/ID/NAME     empty marker stream: the awareness stream NAME was created with PUT

ID is the stream ID of the document, so a recreated document shares no marker with its predecessor. The ``-`` segment
keeps the markers on the shard of their document.
"""

import re
from urllib.parse import unquote_to_bytes

import msgspec

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import RESERVED_PREFIX

PREFIX = b"/v1/yjs/"
LOG_PREFIX = f"{RESERVED_PREFIX}yjs/"
BINARY = "application/octet-stream"
"""Content type of documents and awareness streams."""
EMPTY_UPDATE = b"\2\0\0"
"""A length-prefixed update that changes nothing."""
DEFAULT_AWARENESS = "default"
"""Name of the awareness stream that every document has."""
MAX_NAME_CHARS = 256

_SEGMENT = re.compile(rb"[A-Za-z0-9_-]+")
_SERVICE = re.compile(rb"(?!\.\.?\Z)[A-Za-z0-9._-]{1,%d}" % MAX_NAME_CHARS)
"""A service is one segment. A document name cannot have dots, which keeps it apart from ``.awareness``."""
_INVALID_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


class Document(msgspec.Struct, frozen=True):
    """Identifier of a document."""

    service: str
    name: str

    @property
    def log_path(self) -> str:
        """The path of the stream that stores the document's updates."""
        return f"{LOG_PREFIX}{self.service}/{self.name}"

    @property
    def scope_path(self) -> str:
        """The path that scopes refer to. For example, ``read:yjs/notes/`` covers all documents of service ``notes``."""
        return f"yjs/{self.service}/{self.name}"

    @property
    def awareness_prefix(self) -> str:
        """The common path prefix of the document's awareness markers."""
        return f"{self.log_path}/-/.awareness/"

    def awareness_path(self, stream_id: str, name: str) -> str:
        """Return the path of an awareness stream's marker. ``stream_id`` is the document's, and ``name`` is valid."""
        return f"{self.awareness_prefix}{stream_id}/{name}"


def check_awareness_name(name: str) -> None:
    """Raise BadRequest if an awareness stream cannot have this name."""
    if not _SEGMENT.fullmatch(name.encode()) or len(name) > MAX_NAME_CHARS:
        raise BadRequest("awareness", f"must be 1 to {MAX_NAME_CHARS} characters from A-Z, a-z, 0-9, '_' and '-'")


def parse_document(url_path: bytes) -> Document:
    """Parse the percent-encoded part of a URL path that follows ``/v1/yjs/``.

    Raises:
        BadRequest: The path does not identify a document.
    """
    service, _, name = url_path.partition(b"/docs/")
    if b"/" in service or not name:
        raise BadRequest("path", "must have the form /v1/yjs/<service>/docs/<document>")
    service = unquote_to_bytes(service)
    if not _SERVICE.fullmatch(service):
        rule = f"must have a service name of 1 to {MAX_NAME_CHARS} characters from A-Z, a-z, 0-9, '.', '_' and '-'"
        raise BadRequest("path", f"{rule}, other than '.' and '..'")
    return Document(service.decode(), _decode_path(name))


def _decode_path(encoded: bytes) -> str:
    """Decode and validate a path. Repeated slashes are collapsed, and leading and trailing ones are removed."""
    if _INVALID_ESCAPE.search(encoded):
        raise BadRequest("path", "has a '%' that is not followed by two hexadecimal digits")
    segments = [segment for segment in unquote_to_bytes(encoded).split(b"/") if segment]
    if not segments or not all(map(_SEGMENT.fullmatch, segments)):
        raise BadRequest("path", "must consist of segments of A-Z, a-z, 0-9, '_' and '-', separated by '/'")
    path = b"/".join(segments).decode()
    if len(path) > MAX_NAME_CHARS:
        raise BadRequest("path", f"is longer than {MAX_NAME_CHARS} characters")
    return path
