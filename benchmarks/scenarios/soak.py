"""A soak test of retention: disk usage, memory and latency must stay flat under sustained writes.

The official npm client sends half of the data to streams that expire by their prefix's 60 s TTL, and half to one stream
that retains 256 MiB. The test prints a sample every 10 s, then the medians at the start and at the end.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support import npm
from tests.support.server_process import Server, resident_mb

HERE = Path(__file__).parent
PREFIXES = "ttl/ ttl=60s, size/ retain-bytes=256MiB"
WARMUP_S = 120
"""One TTL plus the time to reclaim disk space. Nothing should grow after that."""


class SoakServer(Server):
    """A node with the soak test's prefix policies."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_PREFIXES": PREFIXES}


def disk_mib(directory: Path) -> dict[str, float]:
    """Return the MiB on disk in total, in RocksDB's info logs, and in its manifests."""
    sizes = {"disk": 0, "info_log": 0, "manifest": 0}
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size = path.stat().st_size if path.is_file() else 0
            sizes["disk"] += size
            sizes["info_log"] += size * path.name.startswith("LOG")
            sizes["manifest"] += size * path.name.startswith("MANIFEST")
    return {name: size / 2**20 for name, size in sizes.items()}


def run_and_sample(server: Server, rate: float, total_mb: float) -> Iterator[dict[str, float]]:
    """Run the client and yield a sample every 10 s: MB sent, disk and memory in MiB, and append latency in ms."""
    reports: list[dict[str, Any]] = []
    with npm.workspace(HERE / "soak.mjs") as directory:
        command = [*npm.commands()[0], str(directory / "soak.mjs"), server.url, str(rate), str(total_mb)]
        client = subprocess.Popen(command, stdout=subprocess.PIPE, env=npm.environment(), text=True)
        assert client.stdout is not None
        lines = client.stdout
        reader = threading.Thread(target=lambda: reports.extend(map(json.loads, lines)))
        reader.start()
        started = time.monotonic()
        try:
            while client.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    client.wait(10)
                new_reports, reports[:] = reports[:], []
                if new_reports:
                    yield {
                        "s": time.monotonic() - started,
                        "sent_mb": new_reports[-1]["sent"] / 1e6,
                        "failed": new_reports[-1]["failed"],
                        **disk_mib(server.folder / "data"),
                        "resident": resident_mb(server.process.pid) if server.process else 0,
                        "p50": statistics.median(report["p50"] for report in new_reports),
                        "p99": statistics.median(report["p99"] for report in new_reports),
                    }
        finally:
            client.kill()
            client.wait()
            reader.join()


def summarize(samples: list[dict[str, float]]) -> dict[str, float]:
    """Return the medians of the first minute after the warm-up and of the last minute."""
    after_warmup = [sample for sample in samples if sample["s"] >= WARMUP_S]
    parts = after_warmup[:6], after_warmup[-6:]
    summary: dict[str, float] = {"failed": samples[-1]["failed"], "sent_mb": samples[-1]["sent_mb"]}
    for name in ("disk", "info_log", "manifest", "resident", "p50", "p99"):
        first, last = (statistics.median(sample[name] for sample in part) for part in parts)
        summary |= {f"{name}_first": first, f"{name}_last": last}
    summary["disk_max"] = max(sample["disk"] for sample in samples)
    summary["p99_initial"] = statistics.median(sample["p99"] for sample in samples[:6])
    return summary


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.soak")
    parser.add_argument("--megabytes", type=float, default=10_000, help="total MB to write (default 10000)")
    parser.add_argument("--rate", type=float, default=15, help="MB per second (default 15)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        server = SoakServer(Path(scratch))
        samples = []
        server.start()
        try:
            for sample in run_and_sample(server, options.rate, options.megabytes):
                samples.append(sample)
                print(" ".join(f"{name}={value:.1f}" for name, value in sample.items()), flush=True)
        finally:
            server.kill()
        print(json.dumps({name: round(value, 2) for name, value in summarize(samples).items()}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
