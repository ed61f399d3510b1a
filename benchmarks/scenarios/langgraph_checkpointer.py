"""Compare the LangGraph checkpointer with LangGraph's own for PostgreSQL.

Each round runs a graph with one wide step, and then loads ten entries of the thread's history. Both servers are single
processes on loopback that sync their logs. The figures are medians. The CPU time is that of this process, which
includes LangGraph. The scenario fails if a workload takes more than three times as long as with PostgreSQL.
"""

import argparse
import asyncio
import operator
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict

from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Send

from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.sync import Client
from durable_streams_client.testing.postgres import running_postgres
from tests.support.server_process import LOOPBACK, Server, running

HISTORY_ENTRIES = 10
MAX_RATIO = 3


class State(TypedDict):
    log: Annotated[list[int], operator.add]


class Cost(NamedTuple):
    """The cost of one workload. Requests are counted only for Durable Streams."""

    wall_s: float
    cpu_s: float
    requests: float


class Meter:
    """A counter of a client's requests, which also measures workloads."""

    def __init__(self, client: Client) -> None:
        self._requests = 0
        transport = client.loop.call(lambda: client.inner.session.transport)
        for name in ("read", "head", "create", "begin_append"):
            setattr(transport, name, self._count(getattr(transport, name)))

    def measure(self, workload: Callable[[], object]) -> Cost:
        """Run a workload, and return its cost."""
        self._requests = 0
        started_s = time.perf_counter()
        cpu_before_s = time.process_time()
        workload()
        return Cost(time.perf_counter() - started_s, time.process_time() - cpu_before_s, self._requests)

    def _count(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            self._requests += 1
            return method(*args, **kwargs)

        return counted


def build_graph(tasks: int) -> Any:
    builder = StateGraph(State).add_node("work", lambda number: {"log": [number]})
    return builder.add_conditional_edges(START, lambda _: [Send("work", number) for number in range(tasks)])


def measure_round(
    meter: Meter, runner: asyncio.Runner, builder: Any, savers: tuple[Any, Any, Any], thread_id: str
) -> dict[str, Cost]:
    """Return the cost of each workload. The savers are for ``invoke``, for ``ainvoke`` and for a new reader."""
    graph, async_graph, reader = (builder.compile(saver) for saver in savers)
    config = {"configurable": {"thread_id": thread_id}}
    async_config = {"configurable": {"thread_id": f"{thread_id}-async"}}
    costs = {}
    costs["Step, `invoke`"] = meter.measure(lambda: graph.invoke({"log": []}, config))
    costs["Step, `ainvoke`"] = meter.measure(lambda: runner.run(async_graph.ainvoke({"log": []}, async_config)))
    for _ in range(2):  # Each run adds three entries.
        graph.invoke({"log": []}, config)
    graph.update_state(config, {"log": []}, as_node="work")

    def load_history() -> None:
        assert len(list(reader.get_state_history(config, limit=HISTORY_ENTRIES))) == HISTORY_ENTRIES

    costs["History, empty cache"] = meter.measure(load_history)
    costs["History, repeated"] = meter.measure(load_history)
    return costs


def find_median(costs: list[Cost]) -> Cost:
    return Cost(*(statistics.median(values) for values in zip(*costs, strict=True)))


def compare(client: Client, dsn: str, options: argparse.Namespace) -> float:
    """Print the costs, and return the highest ratio of the times."""
    meter = Meter(client)
    builder = build_graph(options.tasks)
    ours: dict[str, list[Cost]] = defaultdict(list)
    theirs: dict[str, list[Cost]] = defaultdict(list)
    async_connection = AsyncPostgresSaver.from_conn_string(dsn)
    with asyncio.Runner() as runner, PostgresSaver.from_conn_string(dsn) as postgres:
        postgres.setup()
        async_postgres = runner.run(async_connection.__aenter__())
        for number in range(options.rounds):
            saver = DurableStreamsSaver(client)
            contenders = [
                (ours, (saver, saver, DurableStreamsSaver(client))),
                (theirs, (postgres, async_postgres, postgres)),
            ]
            for results, savers in contenders:
                for title, cost in measure_round(meter, runner, builder, savers, f"thread-{number}").items():
                    results[title].append(cost)
        runner.run(async_connection.__aexit__(None, None, None))

    print("| Workload | Requests | Durable Streams | PostgreSQL | Time ratio | CPU ratio |")
    print("|---|--:|--:|--:|--:|--:|")
    highest_ratio = 0.0
    for title, costs in ours.items():
        our = find_median(costs)
        their = find_median(theirs[title])
        times = " | ".join(f"{cost.wall_s * 1000:,.0f} ms, CPU {cost.cpu_s * 1000:,.0f} ms" for cost in (our, their))
        ratio = our.wall_s / their.wall_s
        print(f"| {title} | {our.requests:,.0f} | {times} | {ratio:.2f} | {our.cpu_s / their.cpu_s:.2f} |")
        highest_ratio = max(highest_ratio, ratio)
    return highest_ratio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=500, help="tasks in the step (default: 500)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each workload (default: 3)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as directory:
        server = Server(Path(directory))
        with (
            running(server),
            running_postgres(settings={"fsync": "on"}) as postgres,
            Client(f"{LOOPBACK}:{server.ports['grpc']}") as client,
        ):
            highest_ratio = compare(client, postgres.dsn("postgres"), options)
    if highest_ratio > MAX_RATIO:
        sys.exit(f"a workload takes {highest_ratio:.2f} times as long as with PostgreSQL; the limit is {MAX_RATIO}")


if __name__ == "__main__":
    main()
