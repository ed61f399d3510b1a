"""An A/B comparison of append latency on a loaded node and an empty one.

Appends alternate between the nodes, so that changes in the machine's speed affect both equally.
"""

import asyncio
import statistics
import time

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement
from tests.support.raw_http import Connection
from tests.support.server_process import LOOPBACK, Server

HEADERS = {"content-type": "text/plain"}
TARGET = "/v1/stream/ab-latency"
APPENDS = 2000


async def _time_append_ms(connection: Connection) -> float:
    started = time.perf_counter()
    response = await connection.request("POST", TARGET, HEADERS, b"x" * 100)
    if response.status != 204:
        raise LoadError(f"append failed with HTTP {response.status}")
    return (time.perf_counter() - started) * 1000


async def _sample_alternately(ports: tuple[int, int], appends: int) -> list[list[float]]:
    connections = [Connection(LOOPBACK, port) for port in ports]
    for connection in connections:
        await connection.request("PUT", TARGET, HEADERS)
    latencies_ms: list[list[float]] = [[], []]
    for index in range(appends):
        for side in (0, 1) if index % 2 else (1, 0):
            latencies_ms[side].append(await _time_append_ms(connections[side]))
    for connection in connections:
        connection.close()
    return latencies_ms


def compare_append_latency(loaded: Server, empty: Server, appends: int = APPENDS) -> Measurement:
    """Return both nodes' append latencies in milliseconds, and the ratio of their medians as ``rate``."""
    loaded_ms, empty_ms = asyncio.run(_sample_alternately((loaded.ports["http"], empty.ports["http"]), appends))
    loaded_median_ms = statistics.median(loaded_ms)
    empty_median_ms = statistics.median(empty_ms)
    return {
        "rate": loaded_median_ms / empty_median_ms,
        "p50_ms": loaded_median_ms,
        "p99_ms": sorted(loaded_ms)[appends * 99 // 100],
        "empty_p50_ms": empty_median_ms,
        "empty_p99_ms": sorted(empty_ms)[appends * 99 // 100],
    }
