"""Row 2: 10,000 SSE readers and 1,000 long-polls on idle streams."""

import asyncio
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.workloads import ROOT
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.ab_latency import compare_append_latency
from benchmarks.scale.results import RowResults, absolute_result
from tests.support.server_process import running_server

READERS = 10_000
POLLS = 1_000
DURATION_S = 75.0
"""Longer than the lifetime of an SSE response, so that every reader repeats its request at least once."""


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Measure the connection rate, the memory per reader, and the effect on append latency."""
    readers = int(READERS * scale)
    polls = int(POLLS * scale)
    max_connections = str(max(64, readers + polls + 100))
    with (
        running_server(folder=data_dir / "empty") as empty,
        running_server(folder=data_dir / "loaded", max_connections=max_connections) as loaded,
    ):
        requests = [
            pipelined.encode_request("PUT", f"/v1/stream/idle/{index}", "text/plain", b"")
            for index in range(readers + polls)
        ]
        asyncio.run(pipelined.send(loaded.ports["http"], requests, 16, pipelined.Progress()))
        baseline_mib = loaded.resident_mb()
        args = [str(loaded.ports["http"]), str(readers), str(polls)]
        command = [sys.executable, "-m", "benchmarks.scale.idle_clients", *args]
        with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            assert child.stdout is not None
            try:
                started = time.monotonic()
                if child.stdout.readline() != "ready\n":
                    raise LoadError("readers failed to connect")
                rate = (readers + polls) / (time.monotonic() - started)
                yield absolute_result(
                    "2", f"connection rate of {readers:,} SSE readers and {polls:,} long-polls", "/s", rate
                )
                latency = compare_append_latency(loaded, empty)
                time.sleep(max(0.0, DURATION_S - (time.monotonic() - started)))
                growth_mib = loaded.resident_mb() - baseline_mib
                per_reader = {"rate": growth_mib * 1024 / (readers + polls), "growth_mib": growth_mib}
                yield absolute_result("2, memory", "memory per reader", "KiB", per_reader, max_value=25)
                yield absolute_result(
                    "2, append", "append latency relative to an empty node", "x", latency, max_value=1.2
                )
            finally:
                summary = child.communicate()[0]
        if not summary.endswith("lost 0\n"):
            raise LoadError(f"readers were disconnected: {summary}")
