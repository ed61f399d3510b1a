"""A local Redis (Debian's redis-server) that fsyncs every append, loaded with redis-benchmark."""

import contextlib
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, free_ports

RECORD_BYTES = 100
CALIBRATION_APPENDS = 2_000
"""Appends in the calibration run, which determines the request count for the requested duration."""


class Redis:
    """A redis-server process."""

    def __init__(self, data_dir: Path) -> None:
        program = shutil.which("redis-server")
        if program is None or shutil.which("redis-benchmark") is None:
            raise SystemExit("this comparison needs Redis: apt-get install -y redis-server")
        self._log = (data_dir / "redis.log").open("wb")
        self.port = free_ports(1)[0]
        args = ["--port", str(self.port), "--bind", LOOPBACK, "--dir", str(data_dir), "--save", ""]
        args += ["--appendonly", "yes", "--appendfsync", "always"]
        self._child = subprocess.Popen([program, *args], stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log)

    def wait_ready(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not self._responds_to_ping():  # redis-benchmark spins forever if nothing listens on the port.
            if time.monotonic() > deadline:
                raise SystemExit("timed out waiting for Redis to respond")
            time.sleep(0.1)

    def _responds_to_ping(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, self.port), 1) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(64).startswith(b"+PONG")
        return False

    def _run(self, connections: int, count: int) -> float | None:
        """Return the appends per second with one request in flight per connection, or None if the run fails."""
        command = ["redis-benchmark", "-p", str(self.port), "-c", str(connections), "-n", str(count), "--csv"]
        command += ["XADD", "bench", "*", "f", "x" * RECORD_BYTES]
        process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        rows = [line.split('","') for line in process.stdout.splitlines() if "XADD" in line]
        return float(rows[-1][1]) if rows and process.returncode == 0 else None

    def run_appends(self, connections: int, seconds: float) -> Measurement:
        """Measure XADD commands of 100 bytes to one stream."""
        rate = self._run(connections, CALIBRATION_APPENDS)
        rate = self._run(connections, round(rate * seconds)) if rate else None
        if rate is None:
            raise LoadError("redis-benchmark failed")
        return {"rate": rate}

    def close(self) -> None:
        self._child.terminate()
        self._child.wait(20)
        self._log.close()


@contextlib.contextmanager
def running_redis(data_dir: Path) -> Iterator[Redis]:
    data_dir.mkdir()
    redis = Redis(data_dir)
    try:
        redis.wait_ready()
        yield redis
    finally:
        redis.close()
