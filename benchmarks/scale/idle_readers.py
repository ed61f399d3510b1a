"""Row 2: 10,000 SSE readers and 1,000 long-polls on idle streams."""

import asyncio
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.workloads import ROOT
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.ab_latency import beside
from benchmarks.scale.results import Lines, line
from tests.support.server_process import running_server

READERS, POLLS = 10_000, 1_000
LASTS_S = 75.0
"""Longer than the lifetime of an SSE response, so that every reader repeats its request at least once."""


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Measure the connection rate, the memory per reader, and the effect on append latency."""
    readers, polls = int(READERS * share), int(POLLS * share)
    most = str(max(64, readers + polls + 100))
    with (
        running_server(folder=folder / "empty") as empty,
        running_server(folder=folder / "loaded", max_connections=most) as full,
    ):
        requests = [
            pipelined.request("PUT", f"/v1/stream/idle/{number}", "text/plain", b"")
            for number in range(readers + polls)
        ]
        asyncio.run(pipelined.send(full.ports["http"], requests, 16, pipelined.Progress()))
        normal = full.resident_mb()
        words = [str(full.ports["http"]), str(readers), str(polls)]
        command = [sys.executable, "-m", "benchmarks.scale.idle_clients", *words]
        with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            assert child.stdout is not None
            try:
                begun = time.monotonic()
                if child.stdout.readline() != "ready\n":
                    raise LoadError("readers failed to connect")
                rate = (readers + polls) / (time.monotonic() - begun)
                yield line("2", f"connection rate of {readers:,} SSE readers and {polls:,} long-polls", "/s", rate)
                found = beside(full, empty)
                time.sleep(max(0.0, LASTS_S - (time.monotonic() - begun)))
                grew = full.resident_mb() - normal
                each = {"rate": grew * 1024 / (readers + polls), "growth_mib": grew}
                yield line("2, memory", "memory per reader", "KiB", each, most=25)
                yield line("2, append", "append latency relative to an empty node", "x", found, most=1.2)
            finally:
                told = child.communicate()[0]
        if not told.endswith("lost 0\n"):
            raise LoadError(f"readers were disconnected: {told}")
