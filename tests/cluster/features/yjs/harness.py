"""Test harness: a real server with a low compaction threshold, and a plain HTTP client for its documents."""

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
    """A server that compacts documents after ``COMPACTION_THRESHOLD_BYTES`` of updates."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_YJS_COMPACTION_THRESHOLD": str(MERGE_AFTER)}


class Answer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def code(self) -> str:
        """The error code in the body."""
        code: str = json.loads(self.body)["error"]["code"]
        return code

    @property
    def next(self) -> str:
        return self.headers["stream-next-offset"]


class Asking:
    """HTTP client that sends document requests over one connection."""

    def __init__(self, server: Server) -> None:
        self._connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)

    def __call__(self, method: str, doc: str, body: bytes = b"", **headers: str) -> Answer:
        """Send a request. ``doc`` is the rest of the URL, and ``_`` in a header name stands for ``-``."""
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request(method, DOCS + doc, body or None, given)
        answer = self._connection.getresponse()
        found = {name.lower(): value for name, value in answer.getheaders()}
        return Answer(answer.status, found, answer.read())

    @contextlib.contextmanager
    def slowly(self, doc: str) -> Iterator[http.client.HTTPResponse]:
        """Start a GET on a socket with a small receive buffer, so that the server stalls until the body is read."""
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
