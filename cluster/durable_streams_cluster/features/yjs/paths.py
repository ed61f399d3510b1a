"""Where documents are, in URLs and among streams (YJS-PROTOCOL 4). Pure.

::

    /v1/yjs/SERVICE/docs/DOC                 the document
    __ds/yjs/SERVICE/DOC                     the stream of its updates
    __ds/yjs/SERVICE/DOC/.awareness/NAME     an empty stream: so this presence has been made
"""

import re
from urllib.parse import unquote_to_bytes

import msgspec

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import RESERVED

PREFIX = b"/v1/yjs/"
LOGS = f"{RESERVED}yjs/"
BINARY = "application/octet-stream"
"""Of all that documents and presences consist of."""
NOTHING = b"\2\0\0"
"""An update that changes nothing, behind its length."""
DEFAULT = "default"
"""The presence that every document has."""
MOST_CHARS = 256

_SEGMENT = re.compile(rb"[A-Za-z0-9_-]+")
_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


class Document(msgspec.Struct, frozen=True):
    """Which one."""

    service: str
    name: str

    @property
    def log(self) -> str:
        """The path of its stream."""
        return f"{LOGS}{self.service}/{self.name}"

    @property
    def place(self) -> str:
        """What grants call it: ``read:yjs/notes/`` lets read all documents of the service ``notes``."""
        return f"yjs/{self.service}/{self.name}"

    @property
    def presences(self) -> str:
        """What the paths begin with that say which presences were made."""
        return f"{self.log}/.awareness/"

    def presence(self, name: str) -> str:
        """What says so of one. Raises BadRequest: none has this name."""
        if not _SEGMENT.fullmatch(name.encode()) or len(name) > MOST_CHARS:
            raise BadRequest("awareness", f"must be at most {MOST_CHARS} of A-Z, a-z, 0-9, '_' and '-'")
        return self.presences + name


def document(rest: bytes) -> Document:
    """Which document is meant by what follows ``/v1/yjs/`` in a URL, percent-encoded. Raises BadRequest."""
    service, _, name = rest.partition(b"/docs/")
    if b"/" in service or not name:
        raise BadRequest("path", "names no document: there are /v1/yjs/<service>/docs/<document>")
    return Document(_path(service), _path(name))


def _path(encoded: bytes) -> str:
    """Several slashes in a row are one, and none ends it."""
    if _BROKEN_ESCAPE.search(encoded):
        raise BadRequest("path", "has a '%' that is not followed by two hexadecimal digits")
    segments = [each for each in unquote_to_bytes(encoded).split(b"/") if each]
    if not segments or not all(map(_SEGMENT.fullmatch, segments)):
        raise BadRequest("path", "must consist of A-Z, a-z, 0-9, '_' and '-', with '/' between")
    path = b"/".join(segments).decode()
    if len(path) > MOST_CHARS:
        raise BadRequest("path", f"is longer than {MOST_CHARS} characters")
    return path
