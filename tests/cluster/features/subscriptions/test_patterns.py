"""Tests of the pattern trie against a reference implementation that matches one pattern at a time."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.features.subscriptions import patterns
from durable_streams_cluster.features.subscriptions.patterns import PatternTrie

SEGMENTS = st.sampled_from(["a", "b", "*", "**", "%2A"])
PATTERNS = st.lists(SEGMENTS, min_size=1, max_size=5).map("/".join)
PATHS = st.lists(st.sampled_from(["a", "b", "c", "*"]), min_size=1, max_size=5).map("/".join)


def reference_match(pattern: str, path: str) -> bool:
    """Match with a regular expression in which every segment includes its trailing slash."""
    parts = {"*": "[^/]+/", "**": "(?:[^/]+/)*", "%2A": r"\*/"}
    regex = "".join(parts.get(segment, re.escape(segment) + "/") for segment in pattern.split("/"))
    return re.fullmatch(regex, path + "/") is not None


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
def test_matches_single_pattern(pattern: str, path: str, is_match: bool) -> None:
    trie = PatternTrie()
    trie.add(pattern, "me")
    assert (list(trie.match(path)) == ["me"]) == is_match == reference_match(pattern, path)


@given(st.lists(PATTERNS, max_size=8), st.lists(st.integers(0, 7), max_size=8), st.lists(PATHS, max_size=5))
def test_agrees_with_reference_after_adds_and_removes(added: list[str], removed: list[int], paths: list[str]) -> None:
    trie, remaining = PatternTrie(), dict(enumerate(added))
    for number, pattern in remaining.items():
        trie.add(pattern, str(number))
    for number in removed:
        if number in remaining:
            trie.remove(remaining.pop(number), str(number))
    for path in paths:
        expected = tuple(str(number) for number, pattern in remaining.items() if reference_match(pattern, path))
        assert tuple(trie.match(path)) == expected
        assert all(path.startswith(patterns.literal_prefix(remaining[int(number)])) for number in expected)
    if not remaining:
        assert trie._root.is_empty, "removal prunes all nodes"


def test_removing_unknown_pattern_has_no_effect() -> None:
    trie = PatternTrie()
    trie.add("a/*", "me")
    trie.remove("a/b", "me")
    trie.remove("a/*", "you")
    assert list(trie.match("a/b")) == ["me"]


def test_add_invalidates_cached_matches() -> None:
    trie = PatternTrie()
    assert not trie.match("a/b")
    trie.add("a/*", "me")
    assert list(trie.match("a/b")) == ["me"]


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("a//b", "empty segment ('//')"),
        ("user-*/x", "invalid segment 'user-*': a wildcard must be a whole segment; use %2A for a literal '*'"),
        ("**/a/**/b/**/c/**/d/**", "more than 4 '**' segments"),
    ],
)
def test_rejects_invalid_pattern(pattern: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        patterns.validate(pattern)


def test_accepts_valid_pattern() -> None:
    assert patterns.validate("a/*/**/%2A") == "a/*/**/%2A"
