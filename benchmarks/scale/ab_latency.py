"""An A/B comparison of append latency on a loaded node and an empty one.

Appends alternate between the nodes, so that changes in the machine's speed affect both equally.
"""

import asyncio
import statistics
import time

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Figures
from tests.robustness.crash.wire import Connection
from tests.support.server_process import LOOPBACK, Server

KIND = {"content-type": "text/plain"}
TARGET = "/v1/stream/ab-latency"
APPENDS = 2000


async def _taken_ms(connection: Connection) -> float:
    begun = time.perf_counter()
    answer = await connection.request("POST", TARGET, KIND, b"x" * 100)
    if answer.status != 204:
        raise LoadError(f"append failed with HTTP {answer.status}")
    return (time.perf_counter() - begun) * 1000


async def _in_turn(ports: tuple[int, int], appends: int) -> list[list[float]]:
    connections = [Connection(LOOPBACK, port) for port in ports]
    for each in connections:
        await each.request("PUT", TARGET, KIND)
    taken: list[list[float]] = [[], []]
    for number in range(appends):
        for which in (0, 1) if number % 2 else (1, 0):
            taken[which].append(await _taken_ms(connections[which]))
    for each in connections:
        each.close()
    return taken


def beside(loaded: Server, empty: Server, appends: int = APPENDS) -> Figures:
    """Return both nodes' append latencies in milliseconds, and the ratio of their medians as ``rate``."""
    first, second = asyncio.run(_in_turn((loaded.ports["http"], empty.ports["http"]), appends))
    ours, theirs = statistics.median(first), statistics.median(second)
    return {
        "rate": ours / theirs,
        "p50_ms": ours,
        "p99_ms": sorted(first)[appends * 99 // 100],
        "empty_p50_ms": theirs,
        "empty_p99_ms": sorted(second)[appends * 99 // 100],
    }
