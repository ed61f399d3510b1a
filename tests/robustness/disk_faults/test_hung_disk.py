"""A disk that hangs during RocksDB's background work. The node must still shut down, and must lose no data."""

import http.client
import os
import sys
from pathlib import Path

import pytest

from tests.robustness.power_loss.shim import HANG, CallKind, Rule, Shim
from tests.support.server_process import LOOPBACK, ROOT, Server

pytestmark = pytest.mark.nightly(part="disk-faults")

PREFIX = "/v1/stream/"
FLUSH_BYTES = 1_000_000
RETAINED_LOG_BYTES = 100_000


class ShimmedServer(Server):
    """A node that runs under the shim and flushes its memtables early."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.shim = Shim(folder / "data", folder / "aside", journal=False)

    def command(self) -> list[str]:
        _, _, _, *rest = super().command()
        sizes = (str(FLUSH_BYTES), str(RETAINED_LOG_BYTES))
        return [sys.executable, "-m", "tests.robustness.power_loss.node", *sizes, *rest]

    def environment(self) -> dict[str, str]:
        environment = super().environment()
        return environment | self.shim.environment() | {"PYTHONPATH": f"{ROOT}{os.pathsep}{environment['PYTHONPATH']}"}


def request(server: Server, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)
    try:
        connection.request(method, PREFIX + path, body, {"content-type": "application/octet-stream"})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def read_stream(server: Server, path: str) -> bytes:
    data = b""
    offset = "-1"
    while True:
        connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)
        connection.request("GET", f"{PREFIX}{path}?offset={offset}")
        response = connection.getresponse()
        assert response.status == 200
        data += response.read()
        connection.close()
        if response.getheader("Stream-Up-To-Date"):
            return data
        offset = response.getheader("Stream-Next-Offset") or ""


def test_hung_sst_write_does_not_block_shutdown(tmp_path: Path) -> None:
    server = ShimmedServer(tmp_path)
    process = server.start()
    assert request(server, "PUT", "a")[0] == 201
    rule = server.shim.add_rule(Rule({CallKind.WRITE, CallKind.SYNC, CallKind.CREATE}, "*.sst", delay_ms=HANG))
    stored = b""
    for number in range(20):  # Once two memtables are waiting to be flushed, the disk thread blocks too.
        chunk = bytes([number]) + os.urandom(FLUSH_BYTES // 2)
        status, _ = request(server, "POST", "a", chunk)
        if status != 204:
            break
        stored += chunk
    assert status in (429, 503, 409), "writes were not rejected"
    assert server.shim.counts(rule)[1], "the delay rule did not fire"
    assert process.terminate(60) == 1
    assert "the disk is not responding" in process.stderr
    server.shim.clear()
    server.start()
    assert read_stream(server, "a").startswith(stored)
    assert server.stop() == 0
