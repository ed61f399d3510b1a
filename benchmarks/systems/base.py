"""The Durable Streams servers under test, and a launcher for other programs."""

import contextlib
import dataclasses
import os
import re
import shutil
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from http.client import HTTPConnection
from pathlib import Path

from tests.support.cluster_process import LocalCluster
from tests.support.server_process import LOOPBACK, ReferenceServer, Server, wait_until

SYNC_METRIC = "durable_streams_wal_syncs_total"


@dataclasses.dataclass(frozen=True, slots=True)
class SystemUnderTest:
    name: str
    server: Server

    @property
    def port(self) -> int:
        return self.server.ports["http"]

    @property
    def pid(self) -> int:
        assert self.server.process is not None
        return self.server.process.pid

    def connect(self) -> HTTPConnection:
        return HTTPConnection(LOOPBACK, self.port, timeout=60)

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
        except OSError, urllib.error.URLError:
            return None
        samples = re.findall(rf"^{SYNC_METRIC}(?:\{{[^}}]*\}})? (\S+)$", text, re.MULTILINE)
        return int(sum(map(float, samples))) if samples else None


class ClusterNode(Server):
    """An adapter that presents one node of a running cluster as a ``Server``."""

    def __init__(self, url: str) -> None:
        http = int(url.rpartition(":")[2])
        self.ports = {"http": http, "ops": http + 3}


def leader_system(cluster: LocalCluster) -> SystemUnderTest:
    return SystemUnderTest("cluster", ClusterNode(cluster.urls[cluster.names.index(cluster.leader())]))


def find_program(name: str) -> str | None:
    """Return a program's path. Debian installs some servers in /usr/sbin, which only root has on its PATH."""
    return shutil.which(name, path=os.environ["PATH"] + os.pathsep + "/usr/sbin")


@contextlib.contextmanager
def running_program(command: Sequence[str], data_dir: Path, port: int) -> Iterator[int]:
    """Run a server for the duration of the block. Yield its process ID once it listens on ``port``."""

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((LOOPBACK, port)) == 0

    data_dir.mkdir()
    log_path = data_dir / "output.log"
    with log_path.open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as child:
        try:
            wait_until(is_listening, lambda: f"{command[0]} did not start:\n{log_path.read_text()}")
            yield child.pid
        finally:
            child.kill()
