"""Measure what a new reader downloads from a state stream whose rows were each updated several times.

The benchmark uses one node with default settings, and a stream that enables compaction in its metadata. It writes the
events, waits until the stream is compacted, and reads it over HTTP without compression. Meanwhile it measures the
latency of small requests. The result is a line of JSON. The exit code is 1 if the download is too large.
"""

import argparse
import json
import statistics
import sys
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse
from random import Random

from tests.support.server_process import LOOPBACK, peak_resident_mb, running_server

MAX_RATIO = 3.0
"""Limit on the size of the download, relative to the size of the rows as JSON."""
SETTLED_RATIO = 1.15
"""Compaction is finished when the stream is at most this much larger than one event per row."""
EVENTS_PER_APPEND = 250
TIMEOUT_S = 1800
PREFIX = "bench/"
STREAM = f"/v1/stream/{PREFIX}todos"
JSON_TYPE = {"Content-Type": "application/json"}


def request(
    connection: HTTPConnection, method: str, url: str, body: str = "", headers: dict[str, str] | None = None
) -> tuple[HTTPResponse, bytes]:
    """Send a request that must succeed, and return the response and its body."""
    connection.request(method, url, body, headers or {})
    response = connection.getresponse()
    content = response.read()
    assert response.status < 300, (response.status, content)
    return response, content


def encode_row(key: int, version: int) -> str:
    """Return a row of 100 to 180 bytes."""
    title = "x" * (key % 81)
    return (
        f'{{"id":{key},"org_id":{key % 1000},"title":"{title}","done":false,"version":{version},'
        f'"updated_at":"2026-01-01T00:00:00Z"}}'
    )


def write_version(connection: HTTPConnection, keys: list[int], version: int) -> int:
    """Append one event for each row, and return the size of the events."""
    size = 0
    operation = "update" if version else "insert"
    for start in range(0, len(keys), EVENTS_PER_APPEND):
        headers = f'{{"operation":"{operation}","txid":"{version * len(keys) + start}"}}'
        body = ",".join(
            f'{{"type":"todos","key":"{key}","value":{encode_row(key, version)},"headers":{headers}}}'
            for key in keys[start : start + EVENTS_PER_APPEND]
        )
        request(connection, "POST", STREAM, f"[{body}]", JSON_TYPE)
        size += len(body)
    return size


def wait_for_compaction(connection: HTTPConnection, max_bytes: float) -> list[float]:
    """Wait until the stream has at most ``max_bytes``. Return the latency of each check, in milliseconds."""
    latencies_ms = []
    deadline = time.monotonic() + TIMEOUT_S
    while (started := time.monotonic()) < deadline:
        _, content = request(connection, "GET", f"/v1/stream/__ds/prefix?prefix={PREFIX}")
        latencies_ms.append((time.monotonic() - started) * 1000)
        if json.loads(content)["groups"][0]["sizeBytes"] <= max_bytes:
            break
        time.sleep(0.05)
    return latencies_ms


def download(connection: HTTPConnection, row_count: int, version: int) -> int:
    """Read the stream, check that it has the last version of every row, and return the number of bytes read."""
    size = 0
    offset = "-1"
    versions = dict[int, int]()
    while True:
        response, content = request(connection, "GET", f"{STREAM}?offset={offset}&paged=true")
        size = size + len(content)
        offset = response.headers["Stream-Next-Offset"]
        versions.update((event["value"]["id"], event["value"]["version"]) for event in json.loads(content))
        if "Stream-Up-To-Date" in response.headers:
            assert (len(versions), set(versions.values())) == (row_count, {version})
            return size


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.state_compaction", description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="number of rows (default 1000000)")
    parser.add_argument("--updates", type=int, default=3, help="number of updates of each row (default 3)")
    options = parser.parse_args()
    keys = list(range(options.rows))
    random = Random(1)
    with running_server() as server, closing(HTTPConnection(LOOPBACK, server.ports["http"])) as connection:
        request(connection, "PUT", STREAM, headers={**JSON_TYPE, "Stream-Metadata": '{"compact-state":true}'})
        sizes = []
        for version in range(options.updates + 1):
            sizes.append(write_version(connection, keys, version))
            random.shuffle(keys)
        written_at = time.monotonic()
        latencies_ms = wait_for_compaction(connection, SETTLED_RATIO * sizes[-1])
        assert server.process is not None
        results = {
            "history_mb": sum(sizes) / 1e6,
            "compacted_after_s": time.monotonic() - written_at,
            "median_latency_ms": statistics.median(latencies_ms),
            "max_latency_ms": max(latencies_ms),
            "peak_memory_mib": peak_resident_mb(server.process.pid),
            "download_mb": download(connection, options.rows, options.updates) / 1e6,
        }
    results["rows_mb"] = sum(len(encode_row(key, options.updates)) for key in keys) / 1e6
    results["ratio"] = results["download_mb"] / results["rows_mb"]
    print(json.dumps({name: round(value, 2) for name, value in results.items()}))
    print("PASS" if results["ratio"] <= MAX_RATIO else f"FAIL: the download exceeds {MAX_RATIO} times the rows")
    return int(results["ratio"] > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
