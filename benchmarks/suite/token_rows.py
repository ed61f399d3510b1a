"""The rows of the token workload, in which each chat has one live reader.

The systems in ``BACKEND_SYSTEMS`` and ``SIZING_SYSTEMS`` get their tokens from one backend process. For the others,
each chat has its own HTTP writer, which sends a token as soon as it can.
"""

from collections.abc import Iterator
from functools import partial

from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed

VARIATION_CHATS = 100
VARIATION_FLAGS = {"json": "--json", "producer-headers": "--producer-headers", "long-poll": "--long-poll"}
CURVE_CHATS = (20, 50, 100, 150, 200, 250, 300)
BACKEND_SYSTEMS = ("helper", "helper-cluster", "redis", "redis-replicated")
SIZING_SYSTEMS = ("python", "typescript")
SIZING_LOADS = ((100, 20), (500, 20), (1000, 20), (1000, 50))
"""The number of chats, and the tokens per second in each chat."""
SIZING_WARM_UP_FACTOR = 2
"""The factor for the warm-up time. Each trial starts a new backend, and Node.js must first compile its hot paths."""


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


def name_sizing_row(chats: int, tokens_per_s: int) -> str:
    return f"sizing, {chats} at {tokens_per_s}"


def sizing(testbed: Testbed) -> Iterator[Row]:
    """Yield the token latency, the servers' latency metrics and each process's CPU use against the number of chats."""
    warm_up_s = SIZING_WARM_UP_FACTOR * testbed.settings.warm_up_s

    def measure(name: str, chats: int, tokens_per_s: int) -> Measurement:
        result = testbed.run_chats(name, chats, ["--rate", str(tokens_per_s), "--warm-up", str(warm_up_s)])
        unchanged = ("chats", "p50_ms", "p99_ms", "commit_ms", "delivery_ms", "backend_cores", "client_cores")
        return {key: result[key] for key in unchanged} | {
            "leader_cores": result["server_1_cores"],
            "follower_cores": max(result["server_2_cores"], result["server_3_cores"]),
            "gateway_cores": result["server_4_cores"],
            "appends_per_chat_s": round(result["appends_per_s"] / chats, 2),
        }

    for full_chats, tokens_per_s in SIZING_LOADS:
        chats = testbed.scaled(full_chats)
        trials = testbed.trials(SIZING_SYSTEMS, partial(measure, chats=chats, tokens_per_s=tokens_per_s))
        title = f"p99 token latency, {chats:,} chats of {tokens_per_s} tokens per second"
        yield Row(name_sizing_row(full_chats, tokens_per_s), title, "ms", trials, key="p99_ms")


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
