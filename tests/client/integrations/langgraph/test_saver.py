"""The LangGraph checkpointer against an embedded node.

``langgraph.graph`` takes seconds to import, so the tests that need it import it themselves, and are marked slow.
"""

import asyncio
import importlib
import operator
import random
import sys
from collections.abc import AsyncIterator
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.checkpoint.base import empty_checkpoint

from durable_streams_client import Client, sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver, record_log
from tests.client.integrations.langgraph.conftest import Network


@pytest.fixture
def saver(client: sync.Client) -> DurableStreamsSaver:
    return DurableStreamsSaver(client)


def config(thread_id: object = "t", namespace: str = "") -> Any:
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": namespace}}


def put(saver: DurableStreamsSaver, parent: Any, unchanged: dict[str, Any] | None = None, **changed: Any) -> Any:
    values = {**(unchanged or {}), **changed}
    checkpoint = {**empty_checkpoint(), "channel_values": values, "channel_versions": dict.fromkeys(values, 1)}
    return saver.put(parent, checkpoint, {}, dict.fromkeys(changed, 1))


def load_values(saver: DurableStreamsSaver, target: Any) -> dict[str, Any]:
    return saver.get(target)["channel_values"]


@pytest.mark.slow
def test_passes_conformance_suite_with_all_capabilities(client: sync.Client) -> None:
    from langgraph.checkpoint.conformance import checkpointer_test, validate

    prefixes = (f"suite-{number}/" for number in range(100))

    @checkpointer_test(name="DurableStreamsSaver")
    async def create() -> AsyncIterator[DurableStreamsSaver]:
        yield DurableStreamsSaver(client, prefix=next(prefixes))

    results = asyncio.run(validate(create)).results
    assert {name: result.failures for name, result in results.items() if not result.passed} == {}


def test_any_thread_id_and_namespace_is_kept_apart(saver: DurableStreamsSaver) -> None:
    names = ["", ".", "..", "a", "a/b", "a%2Fb", "a\n", "a\0", "~a", "__ds", "ø ?#|:", "x" * 10_000]
    for name in names:
        put(saver, config(name, name), name=name)
    assert [load_values(saver, config(name, name))["name"] for name in names] == names
    assert sorted(item.config["configurable"]["thread_id"] for item in saver.list(None)) == sorted(names)


def test_listing_ignores_threads_under_longer_prefix(client: sync.Client, saver: DurableStreamsSaver) -> None:
    put(saver, config(7))
    put(DurableStreamsSaver(client, prefix="langgraph/other/"), config(7))
    client.stream("langgraph/unrelated").create()
    assert len(list(saver.list(None))) == 1
    with pytest.raises(ValueError, match="choose a prefix"):
        put(saver, config("unrelated"))


def test_prefixes_without_trailing_slash_do_not_share_threads(client: sync.Client) -> None:
    put(DurableStreamsSaver(client, prefix="tenant1"), config("23"))
    assert DurableStreamsSaver(client, prefix="tenant12").get_tuple(config("3")) is None
    assert [stream.path for stream in client.list()] == ["tenant1/23"]


def test_new_channel_gets_the_version_type_of_its_thread(saver: DurableStreamsSaver) -> None:
    put(saver, config("numeric"), value="x")
    saver.get_tuple(config("numeric"))
    assert [saver.get_next_version(current, None) for current in (None, 1)] == [1, 2]
    saver.get_tuple(config("new"))
    first = saver.get_next_version(None, None)
    assert "" < first < saver.get_next_version(first, None)


def test_latest_checkpoint_has_highest_id(saver: DurableStreamsSaver) -> None:
    for checkpoint_id in ("2", "21", "1"):
        saver.put(config(), {**empty_checkpoint(), "id": checkpoint_id}, {}, {})
    assert saver.get(config())["id"] == "21"
    assert [item.checkpoint["id"] for item in saver.list(config())] == ["21", "2", "1"]


def test_long_history_is_neither_read_nor_repeated(
    client: sync.Client, network: Network, saver: DurableStreamsSaver
) -> None:
    document = random.Random(0).randbytes(200_000)
    put(saver, config(namespace="old"), step=-1)
    parent = put(saver, config(), document=document)
    for step in range(100):
        parent = put(saver, parent, {"document": document}, step=step)
    network.reads = 0
    assert load_values(saver, config()) == {"document": document, "step": 99}
    assert load_values(saver, config(namespace="old")) == {"step": -1}
    assert saver.get_tuple(config(namespace="new")) is None
    assert network.reads <= 8
    assert next(client.list()).size_bytes < 2 * len(document)


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [59, 58]), ({"before": {"configurable": {"checkpoint_id": "058"}}}, [57, 56])],
)
def test_listing_of_all_namespaces_stops_reading_at_its_limit(
    client: sync.Client, network: Network, monkeypatch: pytest.MonkeyPatch, options: Any, expected: list[int]
) -> None:
    monkeypatch.setattr(record_log, "MAX_SEGMENT_BYTES", 0)  # Each record needs its own read.
    for step in range(60):
        checkpoint = {**empty_checkpoint(), "id": f"{step:03}"}
        DurableStreamsSaver(client).put(config(namespace=f"ns{step % 3}"), checkpoint, {"step": step}, {})
    network.reads = 0
    listed = DurableStreamsSaver(client).list({"configurable": {"thread_id": "t"}}, limit=2, **options)
    assert [item.metadata["step"] for item in listed] == expected
    assert network.reads <= 10


def test_listing_merges_namespaces_by_checkpoint_id(saver: DurableStreamsSaver) -> None:
    rng = random.Random(0)
    ids = ["1", "10", "2", "2\0", "21", "\u00e9"]
    stored = rng.sample([(checkpoint_id, namespace) for checkpoint_id in ids for namespace in ("", "a", "b", "c")], 16)
    for checkpoint_id, namespace in stored:
        saved = saver.put(config(namespace=namespace), {**empty_checkpoint(), "id": checkpoint_id}, {}, {})
        saver.put_writes(saved, [("origin", [checkpoint_id, namespace])], "task")

    def assert_lists(expected: list[tuple[str, str]], before: Any = None, **scope: str) -> None:
        items = list(saver.list({"configurable": {"thread_id": "t", **scope}}, before=before))
        listed = [(item.checkpoint["id"], item.config["configurable"]["checkpoint_ns"]) for item in items]
        assert sorted(listed) == sorted(expected)
        assert listed == sorted(listed, key=operator.itemgetter(0), reverse=True)
        assert [item.pending_writes for item in items] == [[("task", "origin", list(each))] for each in listed]

    assert_lists(stored)
    for bound in [*ids, "0", "15"]:
        assert_lists([each for each in stored if each[0] == bound], checkpoint_id=bound)
        assert_lists([each for each in stored if each[0] < bound], {"configurable": {"checkpoint_id": bound}})


def test_threads_can_be_deleted_while_they_are_listed(client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_log, "MAX_SEGMENT_BYTES", 0)
    for thread_id in "aaabbb":
        put(DurableStreamsSaver(client), config(thread_id))
    saver = DurableStreamsSaver(client)
    for item in saver.list(None):
        saver.delete_thread(item.config["configurable"]["thread_id"])
    assert list(client.list()) == []


def test_values_larger_than_one_append_are_split(saver: DurableStreamsSaver) -> None:
    value = random.Random(0).randbytes(2_500_000)
    saver.put_writes(put(saver, config(), value=value), [("value", value)], "task")
    saver.copy_thread("t", "copy")
    loaded = saver.get_tuple(config("copy"))
    assert loaded.checkpoint["channel_values"] == {"value": value}
    assert loaded.pending_writes == [("task", "value", value)]


@pytest.mark.parametrize("lose", ["request", "response"])
def test_writes_are_stored_once_after_unknown_outcome(
    client: sync.Client, network: Network, saver: DurableStreamsSaver, lose: str
) -> None:
    network.lose = lose
    saver.put_writes(put(saver, config(), value=b"large" * 100), [("value", b"pending")], "task")
    loaded = saver.get_tuple(config())
    assert loaded.checkpoint["channel_values"] == {"value": b"large" * 100}
    assert loaded.pending_writes == [("task", "value", b"pending")]
    stored = client.stream("langgraph/t").read_all().data
    assert (stored.count(b"large"), stored.count(loaded.checkpoint["ts"].encode()), stored.count(b"task")) == (
        100,
        1,
        1,
    )


def test_writes_may_precede_checkpoint_and_are_sorted_by_task_path(saver: DurableStreamsSaver) -> None:
    assert saver.get_tuple(config()) is None  # Every run starts with this lookup.
    checkpoint = empty_checkpoint()
    target = {"configurable": {"thread_id": "t", "checkpoint_id": checkpoint["id"]}}
    saver.put_writes(target, [("x", 1), ("__error__", "first")], "a", "path-2")
    saver.put_writes(target, [("x", 2), ("__error__", "second")], "a", "path-2")
    saver.put_writes(target, [("x", 3)], "b", "path-1")
    assert saver.get_tuple(config()) is None
    saver.put(config(), checkpoint, {}, {})
    assert saver.get_tuple(config()).pending_writes == [("b", "x", 3), ("a", "__error__", "second"), ("a", "x", 1)]


def test_thread_id_is_reusable_after_copy_and_delete(saver: DurableStreamsSaver) -> None:
    put(saver, config(), value="old")
    saver.copy_thread("t", "copy")
    saver.delete_thread("t")
    put(saver, config(), value="new")
    assert [load_values(saver, config(name))["value"] for name in ("t", "copy")] == ["new", "old"]


def test_ttl_applies_to_one_stream_with_all_namespaces(client: sync.Client, saver: DurableStreamsSaver) -> None:
    expiring = DurableStreamsSaver(client, ttl_s=600)
    expiring.put_writes(put(expiring, config(), value="x" * 1000), [("value", 1)], "task")
    put(saver, config(namespace="child"))
    assert [(stream.path, stream.ttl_s) for stream in client.list()] == [("langgraph/t", 600)]


def test_rejects_invalid_arguments(client: sync.Client, saver: DurableStreamsSaver) -> None:
    with pytest.raises(TypeError, match=r"sync\.Client, which also serves ainvoke"):
        DurableStreamsSaver(Client("http://localhost"))
    with pytest.raises(ValueError, match="ttl_s"):
        DurableStreamsSaver(client, ttl_s=0)
    with pytest.raises(ValueError, match="strategy"):
        saver.prune(["t"], strategy="oldest")


def test_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    package = "durable_streams_client.integrations.langgraph"
    monkeypatch.delitem(sys.modules, package)
    monkeypatch.delitem(sys.modules, f"{package}.saver")
    monkeypatch.setitem(sys.modules, "langgraph.checkpoint.base", None)
    with pytest.raises(ImportError, match=r"pip install 'durable-streams-cluster\[langgraph\]'"):
        importlib.import_module(package)


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_interrupted_subgraph_resumes_with_ainvoke(saver: DurableStreamsSaver, durability: str) -> None:
    from langgraph.graph import START, StateGraph
    from langgraph.types import Command, Send, interrupt

    class State(TypedDict):
        log: Annotated[list[Any], operator.add]

    started = []
    child = StateGraph(State).add_node("ask", lambda _: {"log": [interrupt("?")]}).add_edge(START, "ask").compile()
    builder = StateGraph(State).add_node("child", child)
    builder.add_node("work", lambda number: started.append(number) or {"log": [number]})
    builder.add_conditional_edges(START, lambda _: ["child", *(Send("work", number) for number in range(10))])
    graph = builder.compile(checkpointer=saver)

    assert "__interrupt__" in graph.invoke({"log": []}, config(), durability=durability)
    state = asyncio.run(graph.ainvoke(Command(resume="yes"), config(), durability=durability))
    assert state == graph.get_state(config()).values == {"log": ["yes", *range(10)]}
    assert sorted(started) == list(range(10))


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_history_matches_in_memory_saver_and_survives_prune(saver: DurableStreamsSaver, durability: str) -> None:
    from langgraph.channels.delta import DeltaChannel
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.graph import START, StateGraph

    class State(TypedDict):
        log: Annotated[list[str], DeltaChannel(lambda log, writes: sum(writes, log), list, snapshot_frequency=5)]
        last: str

    builder = StateGraph(State).add_node("echo", lambda state: {"log": ["echo"], "last": state["log"][-1] * 300})
    builder.add_edge(START, "echo")
    ours, reference = (builder.compile(checkpointer=c) for c in (saver, InMemorySaver()))
    for graph in (ours, reference):
        for text in "abcd":
            graph.invoke({"log": [text]}, config(), durability=durability)
        branch = graph.update_state(list(graph.get_state_history(config()))[2].config, {"log": ["edit"]}, "echo")
        graph.invoke({"log": ["e"]}, branch, durability=durability)
    history, expected = ([(s.values, s.next) for s in g.get_state_history(config())] for g in (ours, reference))
    assert history == expected

    saver.prune(["t"])
    saver.copy_thread("t", "copy")
    assert len(list(saver.list(config()))) < len(history)
    assert ours.get_state(config()).values == ours.get_state(config("copy")).values == expected[0][0]
