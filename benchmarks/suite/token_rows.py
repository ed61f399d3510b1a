"""The rows of the token workload, in which each chat has one live reader.

The systems in ``BACKEND_SYSTEMS`` get their tokens from one backend process. For the others, each chat has its own HTTP
writer, which sends a token as soon as it can.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from benchmarks.loadgen import tokens
from benchmarks.suite.cases import Bound, Measurement, Row, Target, Trial
from benchmarks.suite.report import TITLES
from benchmarks.suite.testbed import Testbed
from durable_streams_client.ai.writer import FLUSH_INTERVAL_S

MAX_P99_MS = 100
"""A system sustains a number of chats if the p99 token latency is below this."""
MAX_BACKEND_P99_MS = 150
"""The same for a backend, whose tokens wait for up to 50 ms before they are sent."""
MAX_CHATS = 4_000
"""The upper end of the search. Each chat has two connections, and a node accepts 10,000 by default."""
VARIATION_CHATS = 100
VARIATION_FLAGS = {"json": "--json", "producer-headers": "--producer-headers", "long-poll": "--long-poll"}
COST_CHATS = 20
CURVE_CHATS = (20, 50, 100, 200, 300)
HELPER_SYSTEMS = ("helper", "helper-cluster")
BACKEND_SYSTEMS = (*HELPER_SYSTEMS, "redis")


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


def cost(testbed: Testbed) -> Iterator[Row]:
    """Yield the CPU time per token of a backend and its server together."""
    chats = testbed.scaled(COST_CHATS)

    def measure(name: str) -> Measurement:
        measured = testbed.run_chats(name, chats)
        cores = measured["backend_cores"] + measured["server_cores"]
        return {**measured, "cpu_us": 1e6 * cores / (chats * tokens.BACKEND_TOKENS_PER_S)}

    title = f"CPU time of backend and server per token, {chats} chats"
    yield Row("cost", title, "µs", testbed.trials(BACKEND_SYSTEMS, measure), key="cpu_us")


def capacity(testbed: Testbed) -> Iterator[Row]:
    """Yield the chats that one backend process sustains.

    On a small machine, the backend can saturate before the leader. The second row therefore has one token per flush.
    That costs the backend less, and leaves the number of appends and deliveries unchanged.
    """
    title = f"Chats sustained with p99 under {MAX_BACKEND_P99_MS} ms"
    trials = _capacity_trials(testbed, dict.fromkeys(BACKEND_SYSTEMS, 300), MAX_BACKEND_P99_MS)
    targets = [Target(Bound(500), system=name, title=f"{title}, {TITLES[name]}") for name in HELPER_SYSTEMS]
    yield Row("capacity", title, "chats", trials, targets, key="chats")
    flags = [f"--rate={round(1 / FLUSH_INTERVAL_S)}"]
    trials = _capacity_trials(testbed, dict.fromkeys(HELPER_SYSTEMS, 400), MAX_BACKEND_P99_MS, flags)
    yield Row("capacity, flushes", f"{title}, one token per flush", "chats", trials, key="chats")


def sizing(testbed: Testbed) -> Iterator[Row]:
    """Yield the chats sustained with HTTP writers, for the sizing guide."""
    trials = _capacity_trials(testbed, {"ours": 500, "cluster": 350}, MAX_P99_MS)
    yield Row("sizing", f"Chats sustained with p99 under {MAX_P99_MS} ms, HTTP writers", "chats", trials, key="chats")


def _capacity_trials(
    testbed: Testbed, first_guesses: Mapping[str, int], max_p99_ms: float, flags: Sequence[str] = ()
) -> dict[str, Trial]:
    """Return trials that search for each system's capacity. A later round starts from the previous result."""
    guesses = {name: testbed.scaled(chats) for name, chats in first_guesses.items()}

    def search(name: str) -> Measurement:
        probes: dict[int, Measurement] = {0: {"chats": 0}}

        def is_sustained(chats: int) -> bool:
            probes[chats] = testbed.run_chats(name, chats, flags)
            return probes[chats]["p99_ms"] < max_p99_ms

        guesses[name] = tokens.find_capacity(is_sustained, guesses[name], testbed.scaled(MAX_CHATS))
        return probes[guesses[name]]

    return testbed.trials(list(guesses), search)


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
    """Yield the points of the plot of latency and CPU use against the number of chats."""
    for chats in dict.fromkeys(map(testbed.scaled, CURVE_CHATS)):
        trials = testbed.trials(BACKEND_SYSTEMS, partial(testbed.run_chats, chats=chats))
        yield Row(f"curve, {chats}", f"p99 token latency, {chats:,} chats", "ms", trials, key="p99_ms", rounds=1)
