"""Tests of the pattern trie against a reference implementation that matches one pattern at a time."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.features.subscriptions import patterns
from durable_streams_cluster.features.subscriptions.patterns import Patterns

SEGMENTS = st.sampled_from(["a", "b", "*", "**", "%2A"])
PATTERNS = st.lists(SEGMENTS, min_size=1, max_size=5).map("/".join)
PATHS = st.lists(st.sampled_from(["a", "b", "c", "*"]), min_size=1, max_size=5).map("/".join)


def fits(pattern: str, path: str) -> bool:
    """Match with a regular expression in which every segment includes its trailing slash."""
    parts = {"*": "[^/]+/", "**": "(?:[^/]+/)*", "%2A": r"\*/"}
    text = "".join(parts.get(each, re.escape(each) + "/") for each in pattern.split("/"))
    return re.fullmatch(text, path + "/") is not None


@pytest.mark.parametrize(
    ("pattern", "path", "is_match"),
    [
        ("events/*", "events/a", True),
        ("events/*", "events/a/b", False),
        ("events/*", "events", False),
        ("events/**", "events", True),
        ("events/**", "events/a/b", True),
        ("**", "a", True),
        ("**/done", "done", True),
        ("**/done", "a/b/done", True),
        ("a/**/z", "a/z", True),
        ("a/**/z", "a/b/c/z", True),
        ("a/**/z", "a/b/c", False),
        ("a/%2A", "a/*", True),
        ("a/%2A", "a/b", False),
    ],
)
def test_one_pattern(pattern: str, path: str, is_match: bool) -> None:
    found = Patterns()
    found.add(pattern, "me")
    assert (list(found.concerned(path)) == ["me"]) == is_match == fits(pattern, path)


@given(st.lists(PATTERNS, max_size=8), st.lists(st.integers(0, 7), max_size=8), st.lists(PATHS, max_size=5))
def test_many_and_some_that_were_removed(added: list[str], removed: list[int], paths: list[str]) -> None:
    found, left = Patterns(), dict(enumerate(added))
    for number, pattern in left.items():
        found.add(pattern, str(number))
    for number in removed:
        if number in left:
            found.remove(left.pop(number), str(number))
    for path in paths:
        expected = tuple(str(number) for number, pattern in left.items() if fits(pattern, path))
        assert tuple(found.concerned(path)) == expected
        assert all(path.startswith(patterns.beginning(left[int(number)])) for number in expected)
    if not left:
        assert found._root.is_empty, "removal prunes all nodes"


def test_what_is_removed_and_was_never_there() -> None:
    found = Patterns()
    found.add("a/*", "me")
    found.remove("a/b", "me")
    found.remove("a/*", "you")
    assert list(found.concerned("a/b")) == ["me"]


def test_a_new_pattern_counts_for_paths_that_were_asked_for_before() -> None:
    found = Patterns()
    assert not found.concerned("a/b")
    found.add("a/*", "me")
    assert list(found.concerned("a/b")) == ["me"]


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("a//b", "empty segment ('//')"),
        ("user-*/x", "invalid segment 'user-*': a wildcard must be a whole segment; use %2A for a literal '*'"),
        ("**/a/**/b/**/c/**/d/**", "more than 4 '**' segments"),
    ],
)
def test_what_is_no_pattern(pattern: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        patterns.check(pattern)


def test_what_is_one() -> None:
    assert patterns.check("a/*/**/%2A") == "a/*/**/%2A"
