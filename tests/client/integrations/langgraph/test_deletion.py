"""A deleted thread stays deleted, and a new run can reuse its ID."""

import asyncio
import contextvars
import operator
from collections.abc import Callable
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.checkpoint.base import empty_checkpoint

from durable_streams_client import StreamNotFoundError, sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver, threads
from tests.client.integrations.langgraph.test_saver import config, put

SECRET = "personal data"


def in_run(target: Any) -> Any:
    """Return a config as a running graph passes it. Without LangGraph's keys, a write is part of a copy."""
    return {"configurable": {**target["configurable"], "__pregel_runtime": None}}


def put_checkpoint(saver: DurableStreamsSaver, parent: Any) -> None:
    put(saver, in_run(parent), value=SECRET)


def put_writes(saver: DurableStreamsSaver, parent: Any) -> None:
    saver.put_writes(in_run(parent), [("value", SECRET)], "task")


def put_subgraph(saver: DurableStreamsSaver, parent: Any) -> None:
    checkpoint = {**empty_checkpoint(), "channel_values": {"value": SECRET}}
    metadata = {"parents": {"": parent["configurable"]["checkpoint_id"]}}
    saver.put(in_run(config(namespace="child")), checkpoint, metadata, {})


def put_subgraph_writes(saver: DurableStreamsSaver, parent: Any) -> None:
    child = unsaved_checkpoint("child")
    child["configurable"]["checkpoint_map"] = {"": parent["configurable"]["checkpoint_id"]}
    put_writes(saver, child)


def unsaved_checkpoint(namespace: str = "") -> Any:
    return {"configurable": {"thread_id": "t", "checkpoint_ns": namespace, "checkpoint_id": empty_checkpoint()["id"]}}


def read_streams(client: sync.Client) -> dict[str, bytes]:
    return {listed.path: client.stream(listed.path).read_all().data for listed in client.list()}


@pytest.mark.parametrize("write", [put_checkpoint, put_writes, put_subgraph, put_subgraph_writes])
def test_write_of_old_run_is_rejected(client: sync.Client, write: Callable[..., None]) -> None:
    for meanwhile in ("nothing", "lookup", "new run"):
        saver = DurableStreamsSaver(client)
        saver.get_tuple(config())
        parent = put(saver, config(), value=SECRET)
        client.delete_prefix("langgraph/")
        for writer in (saver, DurableStreamsSaver(client)):
            if meanwhile == "lookup":
                assert writer.get_tuple(config()) is None
            elif meanwhile == "new run":
                put(DurableStreamsSaver(client), config(), value="new")
            before = read_streams(client)
            with pytest.raises(StreamNotFoundError, match="was deleted or has expired"):
                write(writer, parent)
            assert read_streams(client) == before


@pytest.mark.parametrize("write", [put_writes, put_subgraph, put_subgraph_writes])
def test_new_run_can_write_before_its_first_checkpoint(client: sync.Client, write: Callable[..., None]) -> None:
    saver = DurableStreamsSaver(client)
    put(saver, config())
    saver.delete_thread("t")
    saver.get_tuple(config())
    first = unsaved_checkpoint()
    saver.get_tuple(config())  # A viewer polls the thread.
    write(saver, first)
    assert list(read_streams(client)) == ["langgraph/t"]


@pytest.mark.parametrize("write", ["child", "fork", "pending write"])
def test_state_update_does_not_restore_thread_that_it_has_loaded(client: sync.Client, write: str) -> None:
    saver = DurableStreamsSaver(client)
    put(saver, put(saver, config()))
    loaded = saver.get_tuple(config())
    client.delete_prefix("langgraph/")
    writes = {
        "child": lambda: saver.put(loaded.config, empty_checkpoint(), {"source": "update"}, {}),
        "fork": lambda: saver.put(loaded.parent_config, empty_checkpoint(), {"source": "fork"}, {}),
        "pending write": lambda: saver.put_writes(loaded.config, [("value", SECRET)], "task"),
    }
    with pytest.raises(StreamNotFoundError):
        writes[write]()
    assert read_streams(client) == {}


def test_forgotten_thread_is_not_recreated(client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "MAX_OBSERVED_THREADS", 1)
    saver = DurableStreamsSaver(client)
    saver.get_tuple(config())
    parent = put(saver, config())
    saver.delete_thread("t")
    saver.get_tuple(config("other"))
    saver.get_tuple(config(namespace="child"))
    with pytest.raises(StreamNotFoundError):
        put_subgraph(saver, parent)


def test_pruned_parent_is_rejected_only_for_delta_channels(client: sync.Client) -> None:
    saver = DurableStreamsSaver(client)
    parent = put(saver, config())
    put(saver, parent)
    saver.prune(["t"])
    put(saver, parent)
    metadata = {"source": "loop", "counters_since_delta_snapshot": {"log": (1, 1)}}
    with pytest.raises(StreamNotFoundError, match="removed from the history"):
        saver.put(in_run(parent), empty_checkpoint(), metadata, {})


class State(TypedDict):
    log: Annotated[list[str], operator.add]


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_running_graph_fails_and_new_run_starts_empty(client: sync.Client, durability: str) -> None:
    from langgraph.graph import START, StateGraph
    from langgraph.types import Command

    saver = DurableStreamsSaver(client)

    def delete(state: State) -> State:
        if "delete" in state["log"]:
            client.delete_prefix("langgraph/")
        return {"log": []}

    child = StateGraph(State).add_node("work", lambda _: {"log": ["work"]}).add_edge(START, "work")
    nodes = [("delete", delete), ("child", child.compile(checkpointer=True))]
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, "delete").compile(checkpointer=saver)
    graph.invoke({"log": [SECRET]}, config(), durability=durability)
    with pytest.raises(StreamNotFoundError):
        graph.invoke({"log": ["delete"]}, config(), durability=durability)
    assert read_streams(client) == {}
    assert set(graph.invoke({"log": ["new"]}, config(), durability=durability)["log"]) == {"new", "work"}

    saver.delete_thread("t")
    command = Command(update={"log": ["new"]}, goto="child")
    assert set(graph.invoke(command, config(), durability=durability)["log"]) == {"new", "work"}

    saver.prune(["t"])
    graph.update_state(config(), None, as_node="__copy__")


@pytest.mark.slow
def test_subgraph_with_its_own_thread_creates_it(client: sync.Client) -> None:
    from langgraph.config import get_config
    from langgraph.graph import START, StateGraph

    saver = DurableStreamsSaver(client)
    child = StateGraph(State).add_node("work", lambda _: {"log": ["work"]}).add_edge(START, "work").compile()

    def call_child(state: State) -> Any:
        return child.invoke(state, {"configurable": {**get_config()["configurable"], "thread_id": "child"}})

    graph = StateGraph(State).add_node(call_child).add_edge(START, "call_child").compile(checkpointer=saver)
    for _ in range(2):
        graph.invoke({"log": []}, config())
        assert list(read_streams(client)) == ["langgraph/child", "langgraph/t"]
        saver.delete_thread("child")


def test_copy_of_pruned_thread_accepts_sibling_of_its_oldest_checkpoint(client: sync.Client) -> None:
    saver = DurableStreamsSaver(client)
    put(saver, put(saver, config()))
    saver.prune(["t"])
    saver.copy_thread("t", "copy")
    put(saver, saver.get_tuple(config("copy")).parent_config)  # This is what as_node="__copy__" does.
    assert len(list(saver.list(config("copy")))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_first_run", [False, True])
@pytest.mark.parametrize("meanwhile", ["nothing", "lookup", "new run"])
def test_run_that_saves_on_exit_restores_nothing(
    client: sync.Client, meanwhile: str, *, is_first_run: bool, is_async: bool
) -> None:
    from langgraph.graph import START, StateGraph

    saver = DurableStreamsSaver(client)

    def act_as_another_request() -> None:
        client.delete_prefix("langgraph/")
        if meanwhile == "lookup":
            graph.get_state(config())
        elif meanwhile == "new run":
            graph.invoke({"log": ["new"]}, config())

    def delete(state: State) -> None:
        if SECRET in state["log"]:
            contextvars.Context().run(act_as_another_request)

    child = StateGraph(State).add_node("work", lambda _: None).add_edge(START, "work").compile(checkpointer=True)
    nodes = [("before", child), ("delete", delete), ("after", child)]
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, "before").compile(checkpointer=saver)

    def run(text: str) -> None:
        if is_async:
            asyncio.run(graph.ainvoke({"log": [text]}, config(), durability="exit"))
        else:
            graph.invoke({"log": [text]}, config(), durability="exit")

    if not is_first_run:
        run("earlier")
    with pytest.raises(StreamNotFoundError):
        run(SECRET)
    streams = read_streams(client)
    assert list(streams) == (["langgraph/t"] if meanwhile == "new run" else [])
    assert SECRET.encode() not in b"".join(streams.values())
    run("later")


def test_new_run_whose_steps_use_separate_contexts_is_accepted(client: sync.Client) -> None:
    saver = DurableStreamsSaver(client)
    put(saver, config())
    saver.get_tuple(config())
    saver.delete_thread("t")

    def start_run() -> Any:
        saver.get_tuple(config())
        return put(saver, config())

    # A web server may fetch each chunk of graph.stream in its own copy of the request's context.
    first = contextvars.copy_context().run(start_run)
    contextvars.copy_context().run(put, saver, first)
    assert len(list(saver.list(config()))) == 2
