"""Tests for parsing and matching of scopes."""

import pytest

from durable_streams_cluster.auth.scopes import Operation, Scopes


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
def test_matches_operation_and_path(text: str, operation: Operation, path: str, allowed: bool) -> None:
    assert Scopes([text]).allows(operation, path) is allowed


def test_scopes_are_additive() -> None:
    scopes = Scopes(["read:a", "append:b/", "admin"])
    assert scopes.allows("read", "a")
    assert scopes.allows("append", "b/1")
    assert not scopes.allows("append", "a")
    assert scopes.is_admin
    assert not Scopes([]).is_admin
    assert str(scopes) == "Scopes(read:a append:b/ admin)"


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
def test_listing_requires_scope_for_whole_prefix(text: str, prefix: str, allowed: bool) -> None:
    assert Scopes([text]).allows_listing(prefix) is allowed


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("read", "expected OPERATION:PATH"),
        ("write:a", "unknown operation 'write'; expected create, append, read, delete, list, subscribe, wake or all"),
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
def test_rejects_invalid_scope(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Scopes([text])
