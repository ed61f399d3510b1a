"""The task indexes. The harness compares them with the streams' metadata after every step."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams.commands import Delete, Fork
from durable_streams_cluster.streams.packing import MIN_PACK_BYTES
from durable_streams_cluster.streams.task_index import TaskIndex
from tests.cluster.streams.harness import Machine
from tests.support.virtual_time_node import append, create


@pytest.mark.parametrize("step_length", [1, None])
def test_indexes_follow_a_deleted_stream_whose_path_is_reused(step_length: int | None) -> None:
    machine = Machine(step_length)
    machine.apply(create("source"))
    machine.apply(append("source", bytes(MIN_PACK_BYTES)))
    machine.apply(create("fork", fork=Fork("source", None, 0)))
    machine.end_step()
    machine.apply(Delete("source"))
    machine.apply(replace(create("source"), reuses_deleted_path=True))
    machine.end_step()
    view = machine.store.committed
    assert not view.task_streams(TaskIndex.UNPACKED, None, 10)
    [(ref, path)] = view.task_streams(TaskIndex.LOCAL, None, 10).items()
    assert view.find(path) == ref != view.find("source")
