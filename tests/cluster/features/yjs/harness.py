"""A real server that merges early, and plain HTTP to its documents."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tests.support.server_process import LOOPBACK, Server

MERGE_AFTER = 1500
DOCS = "/v1/yjs/test/docs/"


class Merging(Server):
    """Documents are merged when so little was written."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_YJS_COMPACTION_THRESHOLD": str(MERGE_AFTER)}


class Answer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def code(self) -> str:
        """Of an error."""
        code: str = json.loads(self.body)["error"]["code"]
        return code

    @property
    def next(self) -> str:
        return self.headers["stream-next-offset"]


class Asking:
    """One connection."""

    def __init__(self, server: Server) -> None:
        self._connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)

    def __call__(self, method: str, doc: str, body: bytes = b"", **headers: str) -> Answer:
        """``doc``: what follows in the URL; headers with ``_`` for ``-``."""
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request(method, DOCS + doc, body or None, given)
        answer = self._connection.getresponse()
        found = {name.lower(): value for name, value in answer.getheaders()}
        return Answer(answer.status, found, answer.read())

    @contextlib.contextmanager
    def slowly(self, doc: str) -> Iterator[http.client.HTTPResponse]:
        """A GET whose body waits until it is read; but for what a small socket takes."""
        other = http.client.HTTPConnection(self._connection.host, self._connection.port)
        with contextlib.closing(other), socket.socket() as small:
            small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            small.settimeout(30)
            small.connect((other.host, other.port))
            other.sock = small
            other.request("GET", DOCS + doc)
            yield other.getresponse()

    def close(self) -> None:
        self._connection.close()
