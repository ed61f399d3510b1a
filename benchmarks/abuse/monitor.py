"""Monitoring of an attacked node: its memory, the kernel's socket memory, and its rejection metrics."""

import re
import threading
import urllib.request
from pathlib import Path

from tests.support.server_process import Server

SAMPLE_INTERVAL_S = 0.1
MB = 1e6
REJECTED_CONNECTIONS = re.compile(
    r'^durable_streams_(?:http_connections_rejected_total\{listener="http",reason="([^"]+)"\}) (\S+)$', re.MULTILINE
)
ERROR_RESPONSES = re.compile(
    r'^durable_streams_http_requests_total\{method="(\w+)",status="(4\d\d|5\d\d)"\} (\S+)$', re.MULTILINE
)


class MemorySampler(threading.Thread):
    """A thread that samples a process's anonymous resident memory and this machine's TCP socket memory, in MB."""

    def __init__(self, pid: int, ceiling_mb: float) -> None:
        super().__init__(daemon=True)
        self.pid = pid
        self.ceiling_mb = ceiling_mb
        self.current_mb = self.peak_mb = self.resident_mb = 0.0
        self.kernel_mb = self.kernel_peak_mb = 0.0
        self.ceiling_exceeded = threading.Event()
        """Set when memory exceeds the ceiling. The attack must then stop before the machine runs out of memory."""
        self._done = threading.Event()

    def run(self) -> None:
        while not self._done.wait(SAMPLE_INTERVAL_S):
            self.sample()

    def sample(self) -> None:
        status = Path(f"/proc/{self.pid}/status").read_text()
        fields = {
            name: int(value.split()[0])
            for name, _, value in (line.partition(":") for line in status.splitlines())
            if value.endswith("kB")
        }
        self.current_mb = fields["RssAnon"] * 1024 / MB
        self.resident_mb = fields["VmRSS"] * 1024 / MB
        (pages,) = re.findall(r"^TCP:.* mem (\d+)$", Path("/proc/net/sockstat").read_text(), re.MULTILINE)
        self.kernel_mb = int(pages) * 4096 / MB
        self.peak_mb = max(self.peak_mb, self.current_mb)
        self.kernel_peak_mb = max(self.kernel_peak_mb, self.kernel_mb)
        if self.current_mb > self.ceiling_mb:
            self.ceiling_exceeded.set()

    def reset_peaks(self) -> None:
        self.sample()
        self.peak_mb, self.kernel_peak_mb = self.current_mb, self.kernel_mb

    def stop(self) -> None:
        self._done.set()
        self.join()


def scrape_rejections(server: Server) -> dict[str, float]:
    """Return the counts of rejected or dropped connections by reason, and of error responses by method and status."""
    with urllib.request.urlopen(f"{server.ops_url}/metrics", timeout=20) as response:
        text = response.read().decode()
    counts = {reason: float(count) for reason, count in REJECTED_CONNECTIONS.findall(text)}
    for method, status, count in ERROR_RESPONSES.findall(text):
        counts[f"{method} {status}"] = float(count)
    return counts
