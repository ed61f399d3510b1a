"""The rows of the token workload. The baseline is a text stream on one node, with an HTTP writer and an SSE reader."""

from collections.abc import Iterator, Mapping
from functools import partial

from benchmarks.loadgen import tokens
from benchmarks.suite.cases import Bound, Measurement, Row, Target, Trial
from benchmarks.suite.testbed import Testbed

MAX_P99_MS = 100
"""A system sustains a number of chats if the p99 token latency is below this."""
MAX_CHATS = 4_000
"""The upper end of the search. Each chat has two connections, and a node accepts 10,000 by default."""
VARIATION_CHATS = 100
VARIATION_FLAGS = {"json": "--json", "producer-headers": "--producer-headers", "long-poll": "--long-poll"}
CURVE_CHATS = (10, 50, 100, 250, 500, 1_000)
CURVE_SYSTEMS = ("ours", "sdk", "cluster", "memory", "files", "nats", "redis")
MAX_FILE_BACKED_CHATS = 100
"""The file-backed reference server keeps 100 files open, and fails appends when more streams are active."""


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


def capacity(testbed: Testbed) -> Iterator[Row]:
    """Yield the chats that one node sustains with SDK writers, and that the reference server sustains over HTTP."""
    title = f"Chats sustained with p99 under {MAX_P99_MS} ms"
    target = _versus_memory("sdk", f"{title}, one node, SDK writers", 2.5, 5)
    trials = _capacity_trials(testbed, {"sdk": 600, "memory": 250})
    yield Row("capacity", title, "chats", trials, [target], key="chats")


def sizing(testbed: Testbed) -> Iterator[Row]:
    """Yield the chats sustained with HTTP writers, for the sizing guide."""
    trials = _capacity_trials(testbed, {"ours": 500, "cluster": 350})
    yield Row("sizing", f"Chats sustained with p99 under {MAX_P99_MS} ms, HTTP writers", "chats", trials, key="chats")


def _capacity_trials(testbed: Testbed, first_guesses: Mapping[str, int]) -> dict[str, Trial]:
    """Return trials that search for each system's capacity. A later round starts from the previous result."""
    guesses = {name: testbed.scaled(chats) for name, chats in first_guesses.items()}

    def search(name: str) -> Measurement:
        probes: dict[int, Measurement] = {0: {"chats": 0}}

        def is_sustained(chats: int) -> bool:
            probes[chats] = testbed.run_chats(name, chats)
            return probes[chats]["p99_ms"] < MAX_P99_MS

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

    trials = testbed.trials(("ours", *VARIATION_FLAGS, "sdk", "cluster", "gateway", "read-gateway"), measure)
    yield Row("variations", f"p50 token latency, {chats} chats", "ms", trials, key="p50_ms")


def curve(testbed: Testbed) -> Iterator[Row]:
    """Yield the points of the plot of latency against the number of chats."""
    for chats in dict.fromkeys(map(testbed.scaled, CURVE_CHATS)):
        systems = [name for name in CURVE_SYSTEMS if name != "files" or chats <= MAX_FILE_BACKED_CHATS]
        trials = testbed.trials(systems, partial(testbed.run_chats, chats=chats))
        yield Row(f"curve, {chats}", f"p50 token latency, {chats:,} chats", "ms", trials, key="p50_ms", rounds=1)
