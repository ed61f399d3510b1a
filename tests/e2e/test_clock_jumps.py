"""Wall clock jumps (injected with libfaketime) must not make streams expire early.

``CLOCK_JUMPS`` sets the number of jumps (default 4; use 20 for an acceptance run). ``CLOCK_SEED`` reproduces a run.
"""

import datetime
import http.client
import os
import random
import secrets
import time
from pathlib import Path

import pytest

from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="e2e")

PREFIX = "/v1/stream/"
DAY_S = 24 * 3600


class SkewedServer(Server):
    """A node whose wall clock is offset by the value in a file. Its monotonic clock is unaffected."""

    def set_clock(self, offset_s: int) -> None:
        """Set the wall clock ``offset_s`` seconds ahead of real time."""
        temporary = self.folder / "offset.tmp"
        temporary.write_text(f"{offset_s:+d}\n")
        temporary.replace(self.folder / "offset")

    def environment(self) -> dict[str, str]:
        (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        return super().environment() | {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self.folder / "offset"),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }


def send_request(
    server: Server, method: str, path: str, headers: dict[str, str] | None = None, body: bytes = b""
) -> int:
    connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=20)
    try:
        connection.request(method, PREFIX + path, body, {"content-type": "text/plain"} | (headers or {}))
        response = connection.getresponse()
        response.read()
        return response.status
    finally:
        connection.close()


def timestamp_in(seconds: float) -> str:
    moment = datetime.datetime.fromtimestamp(time.time() + seconds, datetime.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")


def measure_clock_offset(server: Server) -> float:
    """Return how far the server's clock is ahead of real time, in seconds, based on its Date header."""
    connection = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=20)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        response.read()
        date = datetime.datetime.strptime(response.headers["date"], "%a, %d %b %Y %H:%M:%S %Z").replace(
            tzinfo=datetime.UTC
        )
        return date.timestamp() - time.time()
    finally:
        connection.close()


def wait_for_clock_offset(server: Server, offset_s: int) -> None:
    """Wait until the Date header reflects the offset. The server refreshes it once per second."""
    deadline = time.monotonic() + 20
    while abs(measure_clock_offset(server) - offset_s) > 3:
        assert time.monotonic() < deadline, f"the clock did not move to {offset_s:+d} s"


def test_clock_jumps_do_not_expire_streams_early(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    jumps = int(os.environ.get("CLOCK_JUMPS", "4"))
    seed = os.environ.get("CLOCK_SEED") or secrets.token_hex(4)
    with capsys.disabled():
        print(f"\nCLOCK_JUMPS={jumps} CLOCK_SEED={seed}", flush=True)
    rng = random.Random(seed)
    server = SkewedServer(tmp_path)
    server.set_clock(0)
    with running(server):
        for number in range(jumps):
            paths = [f"{number}/window", f"{number}/hour", f"{number}/day"]
            assert send_request(server, "PUT", paths[0], {"stream-ttl": "3600"}) == 201
            assert send_request(server, "PUT", paths[1], {"stream-expires-at": timestamp_in(3600)}) == 201
            assert send_request(server, "PUT", paths[2], {"stream-expires-at": timestamp_in(DAY_S)}) == 201
            for _ in range(rng.randrange(20)):
                assert send_request(server, "POST", paths[0], body=b"x") == 204
            offset_s = rng.choice((-1, 1)) * rng.randrange(2 * 3600, 30 * DAY_S)
            server.set_clock(offset_s)
            wait_for_clock_offset(server, offset_s)
            # Wait for a stream with a short TTL to expire, which proves that the expiry task has run since the jump.
            short_lived = f"{number}/short-ttl"
            assert send_request(server, "PUT", short_lived, {"stream-ttl": "1"}) == 201
            while send_request(server, "HEAD", short_lived) == 200:
                pass
            assert [send_request(server, method, path) for path in paths for method in ("HEAD", "GET")] == [200] * 6, (
                f"CLOCK_SEED={seed}: a stream expired early after a jump of {offset_s:+d} s"
            )
            server.set_clock(0)
            wait_for_clock_offset(server, 0)
        expiring = "soon"
        assert send_request(server, "PUT", expiring, {"stream-expires-at": timestamp_in(2)}) == 201
        deadline = time.monotonic() + 30
        while send_request(server, "HEAD", expiring) == 200:
            assert time.monotonic() < deadline, "a stream did not expire after the clock was corrected"
