"""Test harness: a real server with a low compaction threshold, and a plain HTTP client for its documents."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tests.support.server_process import LOOPBACK, Server

COMPACTION_THRESHOLD_BYTES = 1500
DOCS_PATH = "/v1/yjs/test/docs/"


class CompactingServer(Server):
    """A server that compacts documents after ``COMPACTION_THRESHOLD_BYTES`` of updates."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_YJS_COMPACTION_THRESHOLD": str(COMPACTION_THRESHOLD_BYTES)}


class HttpResponse(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def code(self) -> str:
        """The error code in the body."""
        code: str = json.loads(self.body)["error"]["code"]
        return code

    @property
    def next_offset(self) -> str:
        return self.headers["stream-next-offset"]


class DocumentClient:
    """HTTP client that sends document requests over one connection."""

    def __init__(self, server: Server) -> None:
        self._connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)

    def __call__(self, method: str, doc: str, body: bytes = b"", **headers: str) -> HttpResponse:
        """Send a request. ``doc`` is the rest of the URL, and ``_`` in a header name stands for ``-``."""
        request_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request(method, DOCS_PATH + doc, body or None, request_headers)
        response = self._connection.getresponse()
        response_headers = {name.lower(): value for name, value in response.getheaders()}
        return HttpResponse(response.status, response_headers, response.read())

    @contextlib.contextmanager
    def slow_get(self, doc: str) -> Iterator[http.client.HTTPResponse]:
        """Start a GET on a socket with a small receive buffer, so that the server stalls until the body is read."""
        connection = http.client.HTTPConnection(self._connection.host, self._connection.port)
        with contextlib.closing(connection), socket.socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.settimeout(30)
            sock.connect((connection.host, connection.port))
            connection.sock = sock
            connection.request("GET", DOCS_PATH + doc)
            yield connection.getresponse()

    def close(self) -> None:
        self._connection.close()
