"""``Rows``: change notifications, indexes and optimistic rows."""

from collections.abc import Callable, Sequence
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.state.rows import MISSING, OptimisticRow, RowChange, Rows

KEYS = st.sampled_from("abcd")
VALUES = st.integers(0, 3) | st.just(MISSING)
CHANGES = st.dictionaries(KEYS, VALUES, max_size=4)
STEPS = st.lists(st.tuples(CHANGES, st.booleans(), st.none() | CHANGES), max_size=8)


def run_directly(function: Callable[[], object]) -> None:
    function()


def make_rows() -> Rows[int]:
    return Rows(run_directly)


@given(STEPS)
def test_rows_index_and_notifications_match_model(
    steps: list[tuple[dict[str, Any], bool, dict[str, Any] | None]],
) -> None:
    rows = make_rows()
    unobserved = make_rows()
    mirror: dict[str, int] = {}
    stored: dict[str, Any] = {}
    overlay: dict[str, Any] = {}

    def mirror_changes(changes: Sequence[RowChange[int]]) -> None:
        for change in changes:
            assert mirror.get(change.key) == change.previous
            if change.kind == "delete":
                del mirror[change.key]
            else:
                assert (change.key in mirror) is (change.kind == "update")
                assert change.value is not None
                mirror[change.key] = change.value

    index = rows.index(lambda value: value % 2)
    with rows.subscribe(mirror_changes):
        for changed, reset, optimistic in steps:
            for subject in (rows, unobserved):
                subject.apply_committed(changed, reset=reset)
                if optimistic is not None:
                    added = {key: OptimisticRow(0, row) for key, row in optimistic.items()}
                    subject.apply_optimistic(dict.fromkeys(overlay) | added)
                subject.notify(subject.collect_changes())
            stored = ({} if reset else stored) | changed
            overlay = overlay if optimistic is None else optimistic
            expected = {key: value for key, value in (stored | overlay).items() if value is not MISSING}
            for subject in (rows, unobserved):
                assert dict(subject) == dict(subject.items()) == expected
                assert len(subject) == len(expected)
                assert all((key in subject) is (key in expected) for key in "abcd")
            assert mirror == expected
            assert {index_key: sorted(bucket) for index_key, bucket in index.items()} == {
                parity: sorted(value for value in expected.values() if value % 2 == parity)
                for parity in {value % 2 for value in expected.values()}
            }


def collect_notifications(rows: Rows[Any], *changes: tuple[dict[str, Any], bool]) -> list[tuple[str, str]]:
    """Apply the changes in order, and return the kind and key of each notification."""
    notifications: list[RowChange[Any]] = []
    with rows.subscribe(notifications.extend):
        for changed, reset in changes:
            rows.apply_committed(changed, reset=reset)
            rows.notify(rows.collect_changes())
    return [(change.kind, change.key) for change in notifications]


def test_reload_notifies_only_differences() -> None:
    rows = make_rows()
    rows.apply_committed({"a": 1, "b": 2, "c": 3})
    assert collect_notifications(rows, ({"a": 1, "b": 3}, True)) == [("update", "b"), ("delete", "c")]


def test_row_mutated_in_place_is_reported_and_reindexed() -> None:
    rows: Rows[list[str]] = Rows(run_directly)
    rows.apply_committed({"ann": ["red"]})
    teams = rows.index(lambda row: row[0])
    rows["ann"][0] = "blue"
    assert (
        collect_notifications(rows, ({"ann": ["blue"]}, False), ({"ann": ["green"]}, False)) == [("update", "ann")] * 2
    )
    assert dict(teams) == {"green": [["green"]]}


def test_listener_gets_initial_rows_and_stops_on_close() -> None:
    rows = make_rows()
    notifications = list[RowChange[int]]()
    rows.apply_committed({"a": 1})
    watch = rows.subscribe(notifications.extend, initial=True)
    assert notifications == [RowChange("insert", "a", 1, None)]
    watch.close()
    watch.close()
    rows.apply_committed({"a": 2})
    rows.notify(rows.collect_changes())
    assert len(notifications) == 1
    assert rows.where(bool) == [2]


def test_unreferenced_index_is_dropped() -> None:
    rows = make_rows()
    index: Any = rows.index(bool)
    assert len(rows._indexes) == 1
    del index
    assert len(rows._indexes) == 0


def test_isolates_callback_exceptions() -> None:
    errors: list[Exception] = []

    def catch_errors(function: Callable[[], object]) -> None:
        try:
            function()
        except Exception as error:
            errors.append(error)

    rows: Rows[dict[str, str]] = Rows(catch_errors)
    teams = rows.index(lambda row: row["team"])
    notifications: list[RowChange[dict[str, str]]] = []
    with rows.subscribe(lambda _: errors[9]), rows.subscribe(notifications.extend):
        rows.apply_committed({"a": {"team": "red"}, "b": {}})
        rows.notify(rows.collect_changes())
    assert [type(error) for error in errors] == [KeyError, IndexError]
    assert (len(notifications), list(teams)) == (2, ["red"])


def test_iteration_uses_snapshot() -> None:
    rows = make_rows()
    rows.apply_committed({"a": 1, "b": 2})
    keys = []
    for key in rows:
        keys.append(key)
        rows.apply_committed({}, reset=True)
    assert keys == ["a", "b"]
