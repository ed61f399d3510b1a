"""Tests of pattern matching against a reference implementation with regular expressions."""

import re
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.features.subscriptions import patterns
from durable_streams_cluster.features.subscriptions.patterns import Pattern, count_overlap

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
    assert Pattern(pattern).matches(path) == is_match == reference_match(pattern, path)


@given(PATTERNS, PATHS)
def test_agrees_with_reference(text: str, path: str) -> None:
    pattern = Pattern(text)
    assert pattern.matches(path) == reference_match(text, path)
    assert not pattern.matches(path) or pattern.prefix in patterns.candidate_prefixes(path)


def test_matches_longest_pattern_against_deep_path() -> None:
    path = "/".join("a" * 512)
    assert Pattern("**/a/" * 4 + "*/" * 23 + "a").matches(path)
    assert not Pattern("**/a/" * 4 + "*/" * 23 + "z").matches(path)
    assert Pattern("a/" * 31 + "**").prefix in patterns.candidate_prefixes(path)


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("*/" * 32 + "z", "has more than 32 segments"),
        ("user-*/x", "invalid segment 'user-*': a wildcard must be a whole segment; use %2A for a literal '*'"),
        ("**/a/**/b/**/c/**/d/**", "more than 4 '**' segments"),
    ],
)
def test_rejects_invalid_pattern(pattern: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        patterns.validate(pattern)


def test_accepts_valid_pattern() -> None:
    patterns.validate("a/*/**/%2A")


def test_overlap_is_never_underestimated() -> None:
    def combine(segments: list[str]) -> list[str]:
        return ["/".join(parts) for length in (1, 2, 3) for parts in product(segments, repeat=length)]

    patterns = [Pattern(text) for text in combine(["a", "b", "*", "**"])]
    for path in combine(["a", "b"]):
        matching = [pattern for pattern in patterns if pattern.matches(path)]
        assert all(first.may_overlap(second) for first, second in product(matching, repeat=2))
        assert count_overlap(matching) == len(matching)
