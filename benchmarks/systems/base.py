"""The Durable Streams servers under test, and ways to count their fsyncs."""

import dataclasses
import os
import re
import selectors
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from http.client import HTTPConnection
from pathlib import Path

from tests.support.server_process import LOOPBACK, ReferenceServer, Server

SYNC_METRIC = "durable_streams_wal_syncs_total"
SYNC_CALLS = "fsync,fdatasync,msync,sync_file_range"


@dataclasses.dataclass(frozen=True, slots=True)
class SystemUnderTest:
    name: str
    title: str
    server: Server
    durable: bool

    def connect(self) -> HTTPConnection:
        return HTTPConnection(LOOPBACK, self.server.ports["http"], timeout=60)

    def create(self, path: str, content_type: str) -> None:
        self._request("PUT", path, {"content-type": content_type}, b"", {200, 201})

    def append(self, path: str, body: bytes) -> None:
        self._request("POST", path, {"content-type": "text/plain"}, body, {200, 204})

    def tail_position(self, path: str) -> int:
        """Return the byte position of the stream's tail offset, including any framing that the server adds."""
        return int(self._request("HEAD", path, {}, b"", {200})["stream-next-offset"].partition("_")[2])

    def _request(
        self, method: str, path: str, headers: dict[str, str], body: bytes, ok_statuses: set[int]
    ) -> dict[str, str]:
        connection = self.connect()
        try:
            connection.request(method, f"/v1/stream/{path}", body or None, headers)
            response = connection.getresponse()
            response.read()
            if response.status not in ok_statuses:
                raise RuntimeError(f"{self.name}: {method} {path} failed with HTTP {response.status}")
            return {name.lower(): value for name, value in response.getheaders()}
        finally:
            connection.close()

    def fsync_count(self) -> int | None:
        """Return the server's fsync count from /metrics, or None if it does not report one."""
        if isinstance(self.server, ReferenceServer):
            return None
        try:
            with urllib.request.urlopen(f"{self.server.ops_url}/metrics", timeout=10) as response:
                text = response.read().decode()
        except (OSError, urllib.error.URLError):
            return None
        samples = re.findall(rf"^{SYNC_METRIC}(?:\{{[^}}]*\}})? (\S+)$", text, re.MULTILINE)
        return int(sum(map(float, samples))) if samples else None


def make_systems(data_dir: Path, only: set[str]) -> list[SystemUnderTest]:
    systems = [
        SystemUnderTest("ours", "this server, durable", Server(data_dir / "ours"), durable=True),
        SystemUnderTest(
            "memory", "reference, in memory", ReferenceServer(data_dir / "memory", durable=False), durable=False
        ),
        SystemUnderTest(
            "files", "reference, file-backed", ReferenceServer(data_dir / "files", durable=True), durable=True
        ),
    ]
    return [system for system in systems if not only or system.name in only]


class FsyncTracer:
    """A counter of a process's fsync calls that uses strace instead of its metrics. It is too slow for timed runs."""

    def __init__(self, pid: int, report: Path) -> None:
        self._report = report
        command = ["strace", "-f", "-c", "-e", f"trace={SYNC_CALLS}", "-o", str(report), "-p", str(pid)]
        self._child = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )

    @staticmethod
    def is_available() -> bool:
        return shutil.which("strace") is not None

    def wait_attached(self, timeout_s: float = 10.0) -> bool:
        """Wait for strace to attach, and return whether it did. It may lack the permission."""
        assert self._child.stderr is not None
        output, deadline = b"", time.monotonic() + timeout_s
        with selectors.DefaultSelector() as selector:
            selector.register(self._child.stderr, selectors.EVENT_READ)
            while b"attached" not in output and selector.select(max(0.0, deadline - time.monotonic())):
                chunk = os.read(self._child.stderr.fileno(), 65_536)
                if not chunk:
                    break
                output += chunk
        return b" attached" in output

    def stop_and_count(self) -> int | None:
        """Detach and return the number of calls, or None if strace does not exit."""
        self._child.send_signal(signal.SIGINT)
        try:
            self._child.communicate(timeout=20)
        except subprocess.TimeoutExpired:
            self._child.kill()
            self._child.communicate()
            return None
        rows = [line.split() for line in self._report.read_text().splitlines()] if self._report.exists() else []
        return sum(int(row[3]) for row in rows if len(row) >= 5 and row[-1] in SYNC_CALLS.split(","))
