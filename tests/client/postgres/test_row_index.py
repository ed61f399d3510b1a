import contextlib
import json
from collections.abc import Iterator

import pytest

from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_cluster.common.limits import Limits
from tests.client.postgres.cluster import Cluster


def value(**fields: object) -> bytes:
    return json.dumps(fields).encode()


def event(key: str, operation: str = "insert", type_: str = "todos", **fields: object) -> bytes:
    return json.dumps({"type": type_, "key": key, "value": fields, "headers": {"operation": operation}}).encode()


def join(*events: bytes) -> bytes:
    return b",".join(events)


@pytest.fixture
def index() -> Iterator[RowIndex]:
    with contextlib.closing(RowIndex("todos")) as opened:
        yield opened


def test_compares_with_last_value_and_keeps_unvisited_rows(index: RowIndex) -> None:
    index.apply("s", join(event("1", a=0), event("1", "update", a=1), *(event(key, a=1) for key in "234")))
    index.apply("s", event("3", "delete"))
    assert [index.pop("s", key, value(a=1)) for key in "13"] == ["equal", "missing"]
    assert index.pop("s", "2", value(a=1, b=2)) == "changed"
    assert list(index.iter_rows()) == [("s", "4")]


def test_field_remains_until_row_is_deleted(index: RowIndex) -> None:
    index.apply("s", join(event("1", a=1, b=1), event("1", "update", a=2)))
    index.apply("s", join(event("2", a=1, b=1), event("2", "delete"), event("2", a=2)))
    assert [index.pop("s", key, value(a=2)) for key in "12"] == ["has_extra_fields", "equal"]


def test_skips_other_messages_and_types(index: RowIndex) -> None:
    without_value = b'{"type":"todos","key":"4","headers":{"operation":"insert"}}'
    index.apply("s", join(b"7", b"{}", event("1", "merge"), event("2", type_="users"), event("3"), without_value))
    index.apply("s", event("3", "delete", type_="users"))
    assert list(index.iter_rows()) == [("s", "3")]


def test_streams_have_separate_rows(index: RowIndex) -> None:
    for path in "cba":
        index.apply(path, join(event("1"), event("2")))
    index.apply("a", join(b'{"headers":{"control":"reset"}}', event("3")))
    index.apply("b", event("1", "delete"))
    assert [index.pop(path, "1", value()) for path in "abc"] == ["missing", "missing", "equal"]
    assert list(index.iter_rows()) == [("a", "3"), ("b", "2"), ("c", "2")]


def test_row_is_stale_unless_recent_change_in_its_stream_repairs_it(index: RowIndex) -> None:
    index.apply("s", join(*(event(key, a=1) for key in ("gone", "updated", "deleted", "moved")), event("wide", b=1)))
    index.add_recent("s", join(event("updated", "update", a=2), event("deleted", "delete"), event("wide", a=2)))
    index.add_recent("s", event("gone", type_="users"))
    index.add_recent("other", event("moved", a=2))
    assert [index.is_recent(key) for key in ("gone", "deleted", "moved")] == [False, True, True]
    assert set(index.iter_stale_rows()) == {("s", "gone", None), ("s", "moved", None), ("s", "wide", value(a=2))}


def test_row_that_is_written_during_iteration_is_not_stale(index: RowIndex) -> None:
    index.apply("s", join(event("1"), event("2")))
    rows = index.iter_stale_rows()
    next(rows)
    index.add_recent("s", join(event("1"), event("2")))
    assert list(rows) == []


@pytest.mark.loop("virtual")
async def test_loads_all_pages_and_then_only_new_events(index: RowIndex) -> None:
    cluster = await Cluster.start(Limits(max_read_bytes=1024))
    await cluster.stream("s").create()
    for key in "123":
        await cluster.stream("s").append(event(key, text="x" * 600))
    await cluster.stream("text").create(content_type="text/plain", body=b"[%b]" % event("9"))
    paths = ["s", "text", "missing"]
    await index.load(cluster.client, paths)
    await cluster.stream("s").append(event("2", "delete"))
    await index.load(cluster.client, paths, as_recent=True)
    assert sorted(index.iter_rows()) == [("s", key) for key in "123"]
    assert [index.is_recent(key) for key in "123"] == [False, True, False]


@pytest.mark.loop("virtual")
@pytest.mark.parametrize("is_recreated", [False, True])
async def test_continues_with_remaining_rows_if_its_offset_is_gone(index: RowIndex, is_recreated: bool) -> None:
    cluster = await Cluster.start()
    stream = cluster.stream("s")
    await stream.create()
    await stream.append(event("1"))
    await index.load(cluster.client, ["s"])
    if is_recreated:
        await stream.delete()
        await stream.create()
    else:
        await stream.trim(before=(await stream.append(event("2"))).next_offset)
    await stream.append(event("3"))
    await index.load(cluster.client, ["s"])
    assert list(index.iter_rows()) == [("s", "3")]
