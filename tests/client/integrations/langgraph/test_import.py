"""A thread that is copied from another checkpointer continues as it does in the source."""

import contextlib
import operator
import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver

from durable_streams_client import sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from tests.client.integrations.langgraph.test_saver import config
from tests.support.postgres import database, postgres  # noqa: F401

pytestmark = pytest.mark.nightly(part="e2e")


@pytest.fixture(params=["memory", "numeric versions", "sqlite", "postgres"])
def source(request: pytest.FixtureRequest) -> Iterator[Any]:
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.checkpoint.postgres import PostgresSaver
    from langgraph.checkpoint.sqlite import SqliteSaver

    class NumericSaver(InMemorySaver):
        def get_next_version(self, current: Any, channel: None) -> Any:
            return int(BaseCheckpointSaver.get_next_version(self, current, channel)) + random.random()

    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            saver = stack.enter_context(PostgresSaver.from_conn_string(request.getfixturevalue("database").dsn))
            saver.setup()
            yield saver
        elif request.param == "sqlite":
            yield stack.enter_context(SqliteSaver.from_conn_string(":memory:"))
        else:
            yield InMemorySaver() if request.param == "memory" else NumericSaver()


def build_graph(saver: Any) -> Any:
    """Return a graph with parallel tasks that write to a delta channel, and then an interrupt in a subgraph."""
    from langgraph.channels.delta import DeltaChannel
    from langgraph.graph import START, StateGraph
    from langgraph.types import Send, interrupt

    class Answer(TypedDict):
        answer: str

    class State(Answer):
        log: Annotated[list[Any], operator.add]
        deltas: Annotated[list[Any], DeltaChannel(lambda log, writes: sum(writes, log), list, snapshot_frequency=3)]

    child = StateGraph(Answer).add_node("ask", lambda _: {"answer": interrupt("?") * 100}).add_edge(START, "ask")
    builder = StateGraph(State).add_node("child", child.compile())
    builder.add_node("work", lambda number: {"log": [number], "deltas": [number]})
    builder.add_node("sibling", lambda _: {"log": ["sibling"]})
    builder.add_conditional_edges(START, lambda _: [Send("work", number) for number in range(3)])
    return builder.add_edge("work", "child").add_edge("work", "sibling").compile(saver)


def act(graph: Any, rng: random.Random) -> None:
    """Start or resume a run, or fork the history."""
    from langgraph.types import Command

    history = list(graph.get_state_history(config()))
    text = str(rng.randrange(1000))
    durability = rng.choice(["sync", "async", "exit"])
    if history and rng.random() < 0.3:
        graph.update_state(rng.choice(history).config, {"log": [f"fork {text}"]}, as_node="work")
    elif history and history[0].interrupts:
        graph.invoke(Command(resume=text), config(), durability=durability)
    else:
        graph.invoke({"log": [text]}, config(), durability=durability)


def plan_copy(source: Any, target: Any) -> list[Callable[[], object]]:
    """Return the steps of a copy, newest first. A step copies a checkpoint, or its pending writes."""

    def copy_writes(item: Any) -> None:
        by_task: dict[str, list[Any]] = {}
        for task_id, channel, value in item.pending_writes:
            by_task.setdefault(task_id, []).append((channel, value))
        for task_id, writes in by_task.items():
            target.put_writes(item.config, writes, task_id)

    steps = []
    for item in list(source.list({"configurable": {"thread_id": "t"}})):
        parent = item.parent_config or config(namespace=item.config["configurable"]["checkpoint_ns"])
        steps.append(partial(copy_writes, item))
        steps.append(partial(target.put, parent, item.checkpoint, item.metadata, item.checkpoint["channel_versions"]))
    return steps


def describe(graph: Any) -> list[Any]:
    return [
        (state.values, state.next, [interrupt.value for interrupt in state.interrupts])
        for state in graph.get_state_history(config())
    ]


@pytest.mark.parametrize("order", ["newest first", "oldest first", "shuffled"])
def test_copied_thread_continues_like_its_source(client: sync.Client, source: Any, order: str, seed: int) -> None:
    rng = random.Random(f"{seed} {order} {type(source).__name__}")
    target = DurableStreamsSaver(client)
    original = build_graph(source)
    copy = build_graph(target)
    for _ in range(rng.randint(1, 4)):
        act(original, rng)

    steps = plan_copy(source, target)
    if order == "oldest first":
        steps.reverse()
    elif order == "shuffled":
        rng.shuffle(steps)
    assert target.get_tuple(config()) is None
    for step in steps:
        step()
    assert describe(copy) == describe(original)

    for _ in range(3):
        action_seed = rng.random()
        act(original, random.Random(action_seed))
        act(copy, random.Random(action_seed))
    assert describe(copy) == describe(original)


def test_thread_can_be_copied_again_after_deletion(client: sync.Client, source: Any) -> None:
    target = DurableStreamsSaver(client)
    original = build_graph(source)
    act(original, random.Random(0))
    for _ in range(2):
        target.delete_thread("t")
        for step in plan_copy(source, target):
            step()
        assert describe(build_graph(target)) == describe(original)
