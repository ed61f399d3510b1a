"""Tests for parsing and matching of scopes."""

import pytest

from durable_streams_cluster.auth.scopes import Grants, Operation


@pytest.mark.parametrize(
    ("text", "operation", "path", "allowed"),
    [
        ("read:chats/42", "read", "chats/42", True),
        ("read:chats/42", "read", "chats/421", False),
        ("read:chats/42", "read", "chats/42/draft", False),
        ("read:chats/42", "append", "chats/42", False),
        ("read+append:chats/", "append", "chats/42", True),
        ("read+append:chats/", "append", "chats/42/draft", True),
        ("read+append:chats/", "append", "chats", False),
        ("read+append:chats/", "read", "chatsworth/1", False),
        ("all:*", "delete", "a", True),
        ("all:*", "read", "__ds/proxy/1", False),
        ("all:__ds/", "read", "__ds/proxy/1", True),
        ("all:__ds/", "read", "a", False),
        ("admin", "read", "a", False),
        ("read:a%20b%2A", "read", "a b*", True),
        ("read:%2A", "read", "a", False),
    ],
)
def test_what_may_be_done_where(text: str, operation: Operation, path: str, allowed: bool) -> None:
    assert Grants([text]).allow(operation, path) is allowed


def test_several_add_up() -> None:
    grants = Grants(["read:a", "append:b/", "admin"])
    assert grants.allow("read", "a")
    assert grants.allow("append", "b/1")
    assert not grants.allow("append", "a")
    assert grants.is_admin
    assert not Grants([]).is_admin
    assert str(grants) == "Scopes(read:a append:b/ admin)"


@pytest.mark.parametrize(
    ("text", "prefix", "allowed"),
    [
        ("list:*", "", True),
        ("list:*", "__ds/", False),
        ("list:chats/", "chats/", True),
        ("list:chats/", "chats/4", True),
        ("list:chats/", "chats", False),  # This prefix would also match "chatsworth".
        ("list:chats/", "", False),
        ("list:chats/42", "chats/42", False),
        ("read:*", "", False),
    ],
)
def test_a_list_shows_no_more_than_is_granted(text: str, prefix: str, allowed: bool) -> None:
    assert Grants([text]).allow_list(prefix) is allowed


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("read", "expected OPERATION:PATH"),
        ("write:a", "unknown operation 'write'; expected create, append, read, delete, list or all"),
        ("read+:a", "unknown operation ''"),
        ("read:", "use \\* for all streams"),
        ("read:chats/*", "such as chats/"),
        ("read:/chats", "not a valid stream path"),
        ("read:a//b", "not a valid stream path"),
        ("read:a/../b", "not a valid stream path"),
        ("read:a b", "as %20"),
        ("read:a%2F%2Fb", "not a valid stream path"),
        ("read:a%00", "not a valid stream path"),
        ("read:%ff", "not UTF-8"),
        ("read:/", "not a valid stream path"),
    ],
)
def test_what_is_no_grant_says_why(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Grants([text])
