"""The rows that compare the growth of a node's resident memory with its default ``memory-budget``."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial

from benchmarks.loadgen import pipelined, workloads
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed
from tests.support.server_process import peak_resident_mb, resident_mb

BUDGET_MIB = 512
CHATS = 2_000
CHAT_DURATION_FACTOR = 5
APPEND_BYTES = 16 * 1024
APPENDS_PER_STREAM = 32
"""The data for each stalled reader. The total for all readers is twice the budget."""


def memory(testbed: Testbed) -> Iterator[Row]:
    """Yield the peak memory growth of a new node under many chats, and under as many readers that stop reading."""
    chats = testbed.scaled(CHATS)

    def measure(load: Callable[[Testbed, int], Measurement]) -> Measurement:
        with testbed.fresh() as fresh:
            pid = fresh.server("ours").pid
            idle_mib = resident_mb(pid)
            result = load(fresh, chats)
            peak_mib = peak_resident_mb(pid)
        return result | {"peak_mib": peak_mib, "growth_mib": peak_mib - idle_mib}

    targets = [Target(Bound(BUDGET_MIB), is_upper_bound=True)]
    for name, load in (("chats", _run_chats), ("stalled readers", _stall_readers)):
        title = f"Memory growth with {chats:,} {name}"
        trials = {"ours": partial(measure, load)}
        yield Row(f"memory, {name}", title, "MiB", trials, targets, key="growth_mib", rounds=1)


def _run_chats(testbed: Testbed, chats: int) -> Measurement:
    return testbed.run_chats("ours", chats, [f"--seconds={CHAT_DURATION_FACTOR * testbed.settings.seconds}"])


def _stall_readers(testbed: Testbed, readers: int) -> Measurement:
    """Give each reader its own stream, so that they share no data, and append more than their sockets can buffer."""
    port = testbed.server("ours").port
    paths = [f"stalled/{index}" for index in range(readers)]

    def send_to_all(method: str, body: bytes, repeats: int) -> None:
        requests = (
            pipelined.encode_request(method, f"/v1/stream/{path}", "application/octet-stream", body)
            for path in paths * repeats
        )
        asyncio.run(pipelined.send(port, requests, 8, pipelined.Progress()))

    send_to_all("PUT", b"", 1)
    with contextlib.ExitStack() as stack:
        for path in paths:
            stack.enter_context(workloads.open_stalled_reader(port, path))
        send_to_all("POST", os.urandom(APPEND_BYTES), APPENDS_PER_STREAM)
    return {}
