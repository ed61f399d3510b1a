"""An HTTP proxy in front of an S3-compatible store, which counts downloads and injects faults."""

import contextlib
import http.client
import threading
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal

from durable_streams_cluster.cold_tier.uploader import parse_object_number
from tests.support.server_process import LOOPBACK

Fault = Literal["hang", "fail", "lose-response", "corrupt"]
CORRUPTION_STRIDE = 16
"""The size of an authentication tag. A flipped byte at this interval damages every block of a response."""


class FaultyProxy(ThreadingHTTPServer):
    """The proxy. It forwards the ``Host`` header unchanged, so that signatures stay valid.

    Attributes:
        downloads: The number of GET requests for the cluster's objects, except for probes of one byte.
        injected: The number of requests that each fault has affected.
    """

    request_queue_size = 128

    def __init__(self, upstream_port: int) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.upstream_port = upstream_port
        self.downloads = 0
        self.injected = Counter[Fault]()
        self.fault: Fault | None = None
        self.healed = threading.Event()

    @contextlib.contextmanager
    def inject(self, fault: Fault) -> Iterator[None]:
        """Apply a fault to all requests for the duration of the block.

        - ``hang`` holds each request, and forwards it at the end of the block, even if the node has timed out.
        - ``fail`` responds with 503 instead of forwarding the request.
        - ``lose-response`` forwards the request, and then responds with 500.
        - ``corrupt`` changes the content of downloads.
        """
        self.healed = threading.Event()
        self.fault = fault
        try:
            yield
        finally:
            self.fault = None
            self.healed.set()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultyProxy

    def handle(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):  # The node timed out, or was killed.
            super().handle()

    def _relay(self) -> None:
        proxy = self.server
        size = int(self.headers.get("content-length", 0))
        body = self.rfile.read(size)
        if len(body) < size:
            raise ConnectionResetError
        is_download = self.command == "GET" and parse_object_number(self.path) > 0
        proxy.downloads += is_download and self.headers.get("range") != "bytes=0-0"
        fault = None if proxy.fault == "corrupt" and not is_download else proxy.fault
        if fault is not None:
            proxy.injected[fault] += 1
        if fault == "hang":
            proxy.healed.wait()
        status, headers, content = (503, [], b"") if fault == "fail" else self._forward(body)
        if fault == "lose-response":
            status = 500
            headers = []
            content = b""
        elif fault == "corrupt" and status < 300:
            content = corrupt(content)
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = _relay  # noqa: N815

    def _forward(self, body: bytes) -> tuple[int, list[tuple[str, str]], bytes]:
        with contextlib.closing(http.client.HTTPConnection(LOOPBACK, self.server.upstream_port)) as upstream:
            upstream.request(self.command, self.path, body or None, dict(self.headers))
            response = upstream.getresponse()
            return response.status, response.getheaders(), response.read()


def corrupt(content: bytes) -> bytes:
    """Return content of the same size in which every block is damaged."""
    damaged = bytearray(content)
    damaged[::CORRUPTION_STRIDE] = bytes(byte ^ 1 for byte in damaged[::CORRUPTION_STRIDE])
    return bytes(damaged)


@contextlib.contextmanager
def running_proxy(upstream_port: int) -> Iterator[FaultyProxy]:
    """Run a proxy for the duration of the block."""
    with FaultyProxy(upstream_port) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
