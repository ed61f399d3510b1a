"""A wrapper that runs wrk and parses the result line that its Lua scripts print."""

import json
import statistics
import subprocess
import threading
from pathlib import Path

from benchmarks.suite.cases import Measurement

SCRIPT_DIR = Path(__file__).parent / "lua"


class LoadError(RuntimeError):
    """The load did not run correctly, so its measurements are invalid."""


def wrk(
    urls: list[str], script: str, script_args: list[str], connections: int, seconds: float, *, threads: int = 1
) -> Measurement:
    """Run one closed-loop wrk process per URL concurrently, with the connections divided among them."""
    results: list[Measurement] = []

    def run(url: str) -> None:
        command = ["wrk", f"-t{threads}", f"-c{connections // len(urls)}", f"-d{max(1, round(seconds))}s"]
        command += ["--timeout", "20s", "-s", str(SCRIPT_DIR / script), url, "--", *script_args]
        process = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 60, check=False)
        lines = [line for line in process.stdout.splitlines() if line.startswith("result ")]
        if process.returncode or not lines:
            raise LoadError(f"{url}: wrk failed\n{process.stdout}{process.stderr}")
        results.append(json.loads(lines[0].removeprefix("result ")))

    runners = [threading.Thread(target=run, args=(url,)) for url in urls]
    for thread in runners:
        thread.start()
    for thread in runners:
        thread.join()
    if len(results) < len(urls):
        raise LoadError(f"wrk failed for at least one of {urls}")
    succeeded = sum(result["requests"] - result["failed"] for result in results)
    return {
        "succeeded": succeeded,
        "failed": sum(result["failed"] for result in results),
        "rate": sum((result["requests"] - result["failed"]) / (result["microseconds"] / 1e6) for result in results),
        "p50_ms": statistics.mean(result["p50"] for result in results) / 1e3,
        "p99_ms": max(result["p99"] for result in results) / 1e3,
    }
