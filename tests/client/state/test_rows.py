"""``Rows``: change notifications, indexes and optimistic rows."""

from collections.abc import Callable, Sequence
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.state.rows import GONE, RowChange, Rows

KEYS = st.sampled_from("abcd")
VALUES = st.integers(0, 3) | st.just(GONE)
SOME = st.dictionaries(KEYS, VALUES, max_size=4)
STEPS = st.lists(st.tuples(SOME, st.booleans(), st.none() | SOME), max_size=8)


def call(function: Callable[[], object]) -> None:
    function()


def made() -> Rows[int]:
    return Rows(call)


@given(STEPS)
def test_they_are_what_the_changes_say(steps: list[tuple[dict[str, Any], bool, dict[str, Any] | None]]) -> None:
    rows, quiet = made(), made()
    copy: dict[str, int] = {}
    stored: dict[str, Any] = {}
    over: dict[str, Any] = {}

    def told(changes: Sequence[RowChange[int]]) -> None:
        for change in changes:
            assert copy.get(change.key) == change.previous
            if change.kind == "delete":
                del copy[change.key]
            else:
                assert (change.key in copy) is (change.kind == "update")
                assert change.value is not None
                copy[change.key] = change.value

    index = rows.index(lambda value: value % 2)
    with rows.subscribe(told):
        for changed, anew, shown in steps:
            for each in (rows, quiet):
                each.store(changed, anew=anew)
                if shown is not None:
                    each.expect(shown)
                each.tell(each.settle())
            stored = ({} if anew else stored) | changed
            over = over if shown is None else shown
            expected = {key: value for key, value in (stored | over).items() if value is not GONE}
            for each in (rows, quiet):
                assert dict(each) == dict(each.items()) == expected
                assert len(each) == len(expected)
                assert all((key in each) is (key in expected) for key in "abcd")
            assert copy == expected
            assert {name: sorted(found) for name, found in index.items()} == {
                odd: sorted(value for value in expected.values() if value % 2 == odd)
                for odd in {value % 2 for value in expected.values()}
            }


def heard_of(rows: Rows[Any], *changes: tuple[dict[str, Any], bool]) -> list[tuple[str, str]]:
    """Apply the changes in order, and return the kind and key of each notification."""
    heard: list[RowChange[Any]] = []
    with rows.subscribe(heard.extend):
        for changed, anew in changes:
            rows.store(changed, anew=anew)
            rows.tell(rows.settle())
    return [(each.kind, each.key) for each in heard]


def test_what_is_read_again_is_news_only_where_it_differs() -> None:
    rows = made()
    rows.store({"a": 1, "b": 2, "c": 3})
    assert heard_of(rows, ({"a": 1, "b": 3}, True)) == [("update", "b"), ("delete", "c")]


def test_a_row_that_was_changed_in_its_place_is_news_and_is_found() -> None:
    rows: Rows[list[str]] = Rows(call)
    rows.store({"ann": ["red"]})
    teams = rows.index(lambda row: row[0])
    rows["ann"][0] = "blue"
    assert heard_of(rows, ({"ann": ["blue"]}, False), ({"ann": ["green"]}, False)) == [("update", "ann")] * 2
    assert dict(teams) == {"green": [["green"]]}


def test_who_comes_late_is_told_what_is_there_and_then_no_more() -> None:
    rows, heard = made(), list[RowChange[int]]()
    rows.store({"a": 1})
    watch = rows.subscribe(heard.extend, initial=True)
    assert heard == [RowChange("insert", "a", 1, None)]
    watch.close()
    watch.close()
    rows.store({"a": 2})
    rows.tell(rows.settle())
    assert len(heard) == 1
    assert rows.where(bool) == [2]


def test_an_index_lives_as_long_as_somebody_has_it() -> None:
    rows = made()
    index: Any = rows.index(bool)
    assert len(rows._indexes) == 1
    del index
    assert len(rows._indexes) == 0


def test_what_users_wrote_may_fail() -> None:
    failed: list[Exception] = []

    def guard(function: Callable[[], object]) -> None:
        try:
            function()
        except Exception as error:
            failed.append(error)

    rows: Rows[dict[str, str]] = Rows(guard)
    teams = rows.index(lambda row: row["team"])
    heard: list[RowChange[dict[str, str]]] = []
    with rows.subscribe(lambda _: failed[9]), rows.subscribe(heard.extend):
        rows.store({"a": {"team": "red"}, "b": {}})
        rows.tell(rows.settle())
    assert [type(each) for each in failed] == [KeyError, IndexError]
    assert (len(heard), list(teams)) == (2, ["red"])


def test_who_goes_through_them_sees_one_moment() -> None:
    rows = made()
    rows.store({"a": 1, "b": 2})
    seen = []
    for key in rows:
        seen.append(key)
        rows.store({}, anew=True)
    assert seen == ["a", "b"]
