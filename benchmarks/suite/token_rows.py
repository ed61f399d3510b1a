"""The rows of the token workload, in which each chat has one live reader.

The systems in ``BACKEND_SYSTEMS`` get their tokens from one backend process. For the others, each chat has its own HTTP
writer, which sends a token as soon as it can.
"""

from collections.abc import Iterator
from functools import partial

from benchmarks.loadgen.tokens import BACKEND_TOKENS_PER_S
from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed
from durable_streams_client.ai.writer import FLUSH_INTERVAL_S

VARIATION_CHATS = 100
VARIATION_FLAGS = {"json": "--json", "producer-headers": "--producer-headers", "long-poll": "--long-poll"}
CURVE_CHATS = (20, 50, 100, 150, 200, 250, 300)
BACKEND_SYSTEMS = ("helper", "helper-cluster", "redis")
APPENDS_PER_CHAT_S = round(1 / FLUSH_INTERVAL_S)
"""The rate at which the AI helper appends to a chat."""
SIZING_SYSTEMS = {
    "light": ("helper-gateway",),
    "heavy": ("helper-gateway", "helper-follower", "helper-cluster", "cluster"),
}
"""The systems that run each load. ``cluster`` has HTTP writers, for a comparison within one run."""
SIZING_LOADS = {"light": (100, BACKEND_TOKENS_PER_S), "heavy": (500, APPENDS_PER_CHAT_S)}
"""The number of chats and their token rate. The heavy load offers more appends than a leader can handle."""
SIZING_ROLES = {
    "leader": "server_1_cores",
    "first_follower": "server_2_cores",
    "second_follower": "server_3_cores",
    "gateway": "server_4_cores",
    "backend": "backend_cores",
}
"""The key of each process's CPU use in the generator's results. Only the first follower ever has readers."""


def _versus_memory(system: str, title: str, required: float, goal: float, *, is_upper_bound: bool = False) -> Target:
    return Target(Bound(required, "memory"), Bound(goal, "memory"), is_upper_bound, system, title=title)


def throughput(testbed: Testbed) -> Iterator[Row]:
    """Yield the delivered appends per second under more chats than the reference server can serve token by token."""
    chats = testbed.scaled(500)
    title = f"Appends delivered per second, {chats} chats"
    trials = testbed.trials(("ours", "cluster", "memory"), partial(testbed.run_chats, chats=chats))
    targets = [
        _versus_memory("ours", f"{title}, one node", 1.6, 2.5),
        _versus_memory("cluster", f"{title}, three nodes", 1.2, 1.8),
    ]
    yield Row("throughput", title, "appends/s", trials, targets, key="appends_per_s")


def latency(testbed: Testbed) -> Iterator[Row]:
    """Yield the token latency of an almost idle system."""
    title = "p50 token latency, 10 chats"
    trials = testbed.trials(("ours", "cluster", "memory"), partial(testbed.run_chats, chats=10))
    targets = [
        _versus_memory("ours", f"{title}, one node", 2, 1.5, is_upper_bound=True),
        _versus_memory("cluster", f"{title}, three nodes", 4, 2.5, is_upper_bound=True),
    ]
    yield Row("latency", title, "ms", trials, targets, key="p50_ms")


def sizing(testbed: Testbed) -> Iterator[Row]:
    """Yield each process's CPU time per delivered append, on three nodes."""

    def measure(name: str, chats: int, tokens_per_s: int) -> Measurement:
        result = testbed.run_chats(name, chats, ["--rate", str(tokens_per_s)])
        if not result["appends_per_s"]:
            raise LoadError("no append was delivered during the trial")
        measurement = {key: result[key] for key in ("chats", "p99_ms", "appends_per_s")}
        for role, key in SIZING_ROLES.items():
            if key in result:
                measurement[f"{role}_us"] = round(1e6 * result[key] / result["appends_per_s"], 1)
        return measurement

    for load, (full_chats, tokens_per_s) in SIZING_LOADS.items():
        chats = testbed.scaled(full_chats)
        trials = testbed.trials(SIZING_SYSTEMS[load], partial(measure, chats=chats, tokens_per_s=tokens_per_s))
        title = f"Leader's CPU time per delivered append, {chats} chats"
        yield Row(f"sizing, {load}", title, "µs", trials, key="leader_us", rounds=5)


def variations(testbed: Testbed) -> Iterator[Row]:
    """Yield the baseline, and configurations that each differ from it in one dimension."""
    chats = testbed.scaled(VARIATION_CHATS)

    def measure(name: str) -> Measurement:
        if name in VARIATION_FLAGS:
            return testbed.run_chats("ours", chats, [VARIATION_FLAGS[name]])
        return testbed.run_chats(name, chats)

    trials = testbed.trials(("ours", *VARIATION_FLAGS, "cluster", "gateway", "read-gateway"), measure)
    yield Row("variations", f"p50 token latency, {chats} chats", "ms", trials, key="p50_ms")


def curve(testbed: Testbed) -> Iterator[Row]:
    """Yield the token latency and CPU use against the number of chats that one backend writes."""
    for chats in dict.fromkeys(map(testbed.scaled, CURVE_CHATS)):
        trials = testbed.trials(BACKEND_SYSTEMS, partial(testbed.run_chats, chats=chats))
        yield Row(f"curve, {chats}", f"p99 token latency, {chats:,} chats", "ms", trials, key="p99_ms")
