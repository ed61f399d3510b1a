"""A well-behaved client that measures its latencies during an attack.

Usage: python -m benchmarks.abuse.control_client PORT CONTROL_STREAM HOT_STREAM

Every ``PERIOD_S``, it appends to the control stream, reads that append back, appends a marker to the hot stream and
waits for its own SSE reader to receive the marker. For each line on standard input, it prints the latencies since the
previous line, in milliseconds.
"""

import json
import select
import socket
import sys
import time

from benchmarks.abuse.wire import Client, dial, encode_get, encode_write

PERIOD_S = 0.02
TIMEOUT_S = 20.0
OPERATIONS = ("append", "read", "delivery")


class SseReader:
    """An SSE reader of one stream that looks for markers. The caller reopens it when its response ends."""

    def __init__(self, port: int, path: str) -> None:
        self.port, self.path = port, path
        self.socket: socket.socket | None = None
        self.buffer = b""
        self.opened = 0

    def open(self) -> None:
        self.socket = dial(self.port)
        self.socket.sendall(encode_get(self.path, "offset=now&live=sse"))
        self.buffer = b""
        self.opened += 1
        while b"upToDate" not in self.buffer:
            self.receive(TIMEOUT_S)
            if self.socket is None:
                raise EOFError(f"cannot open an SSE read of {self.path}: received {self.buffer[:200]!r}")

    def receive(self, timeout_s: float) -> None:
        """Read the available data. Keep the end of the previous data, which may hold the start of a marker."""
        assert self.socket is not None
        if not select.select([self.socket], [], [], timeout_s)[0]:
            return
        data = self.socket.recv(1 << 20)
        self.buffer = self.buffer[-4096:] + data
        if not data or self.buffer.endswith(b"\r\n0\r\n\r\n"):
            self.socket.close()
            self.socket = None


class ControlClient:
    def __init__(self, port: int, control_path: str, hot_path: str) -> None:
        self.client, self.sse_reader = Client(port), SseReader(port, hot_path)
        self.control_path, self.hot_path = control_path, hot_path
        self.cycle_count = 0
        self.latencies_s: dict[str, list[float]] = {}
        self.failed: dict[str, int] = {}
        _, headers, _ = self.client.request(encode_get(control_path, "offset=now"))
        self.offset = headers["stream-next-offset"]

    def run_cycle(self) -> None:
        self.cycle_count += 1
        body = b"%08d" % self.cycle_count + b"." * 92
        status, headers, _ = self._timed_request("append", encode_write(self.control_path, body))
        if status == 204:
            status, _, read_body = self._timed_request("read", encode_get(self.control_path, f"offset={self.offset}"))
            if status == 200 and not read_body.startswith(body[:8]):
                raise RuntimeError(f"read returned {read_body[:20]!r}, expected the prefix {body[:8]!r}")
            self.offset = headers["stream-next-offset"]
        if self.sse_reader.socket is None:
            self.sse_reader.open()
        marker = b"mark-%08d-" % self.cycle_count
        started = time.perf_counter()
        status, _, _ = self.client.request(encode_write(self.hot_path, marker + b"." * 86))
        if status != 204:
            self._count_failure("delivery", status)
            return
        while marker not in self.sse_reader.buffer:
            if self.sse_reader.socket is None or time.perf_counter() - started > TIMEOUT_S:
                return  # The SSE response reached its 60 s lifetime. The next one starts after the marker.
            self.sse_reader.receive(TIMEOUT_S)
        self.latencies_s.setdefault("delivery", []).append(time.perf_counter() - started)

    def _timed_request(self, operation: str, request: bytes) -> tuple[int, dict[str, str], bytes]:
        started = time.perf_counter()
        response = self.client.request(request)
        if response[0] < 300:
            self.latencies_s.setdefault(operation, []).append(time.perf_counter() - started)
        else:
            self._count_failure(operation, response[0])
        return response

    def _count_failure(self, operation: str, status: int) -> None:
        name = f"{operation} {status}"
        self.failed[name] = self.failed.get(name, 0) + 1

    def report(self) -> dict[str, object]:
        report: dict[str, object] = {"failed": self.failed}
        for operation in OPERATIONS:
            latencies_s = sorted(self.latencies_s.get(operation, []))
            if latencies_s:
                report[operation] = {
                    "count": len(latencies_s),
                    "p50": latencies_s[len(latencies_s) // 2] * 1e3,
                    "p99": latencies_s[len(latencies_s) * 99 // 100] * 1e3,
                    "max": latencies_s[-1] * 1e3,
                }
        self.latencies_s, self.failed = {}, {}
        return report


def main() -> int:
    control = ControlClient(int(sys.argv[1]), sys.argv[2], sys.argv[3])
    due = time.perf_counter()
    while True:
        due = max(due + PERIOD_S, time.perf_counter())
        try:
            control.run_cycle()
        except OSError as error:
            control._count_failure(type(error).__name__, 0)
            control.client.close()
            time.sleep(0.1)
        while select.select([sys.stdin], [], [], max(0.0, due - time.perf_counter()))[0]:
            if not sys.stdin.readline():
                return 0
            print(json.dumps(control.report()), flush=True)


if __name__ == "__main__":
    sys.exit(main())
