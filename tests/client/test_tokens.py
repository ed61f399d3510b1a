"""Token minting, checked with the server's verifier."""

import time
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import unquote

import pytest

from durable_streams_client import tenant_prefix, tokens
from durable_streams_client.cli import main
from durable_streams_cluster.auth.jwt_verifier import InvalidTokenError, VerifiedClaims, unverified_issuer, verify
from durable_streams_cluster.auth.policy import BUILTIN_ISSUER, parse
from durable_streams_proto.scopes import OPERATIONS

KEY = "k" * 32
POLICY = f'[signing]\nkeys = ["{KEY}"]\n'


def verify_after(token: str, delay_s: float = 0.0) -> VerifiedClaims:
    assert unverified_issuer(token) == BUILTIN_ISSUER
    return verify(token, parse(POLICY).issuers[BUILTIN_ISSUER], (), int(1000 * (time.time() + delay_s)))


def test_token_carries_scopes_and_expires() -> None:
    token = tokens.mint(KEY, read=["a b", "c/"], append="log", create="*", allow=["admin"], subject="ann", ttl_s=60)
    claims = verify_after(token)
    assert claims.subject == "ann"
    assert claims.scopes.texts == ("read:a%20b", "read:c/", "append:log", "create:*", "admin")
    assert claims.scopes.allows("read", "a b")
    assert claims.scopes.allows("create", "any")
    assert verify_after(token, 59)
    with pytest.raises(InvalidTokenError, match="has expired"):
        verify_after(token, 75)


def test_tokens_of_the_same_second_are_equal(monkeypatch: pytest.MonkeyPatch) -> None:
    def mint_at(now_s: float) -> str:
        now = datetime.fromtimestamp(now_s, UTC)
        monkeypatch.setattr(tokens, "datetime", SimpleNamespace(now=lambda _: now))
        return tokens.mint(KEY, read="a", subject="ann")

    assert mint_at(1_767_225_600.1) == mint_at(1_767_225_600.9)
    assert mint_at(1_767_225_600.9) != mint_at(1_767_225_601.0)


NAMES = ["alice", "alice2", "%61lice", "%2561lice", "a*", "a b", "a admin", "a\u00a0admin", "a+b", "a:b", "{sub}", "ä"]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_path_grants_only_its_operation_on_that_stream(operation: str) -> None:
    for name in NAMES:
        arguments: dict[str, Any] = {operation: name}
        scopes = verify_after(tokens.mint(KEY, **arguments)).scopes
        paths = [*NAMES, f"{name}/a"]
        assert [(each, path) for each in OPERATIONS for path in paths if scopes.allows(each, path)] == [
            (operation, name)
        ]
        assert not scopes.is_admin


def test_tenant_token_grants_no_other_tenant() -> None:
    prefixes = [tenant_prefix(name) for name in (*NAMES, "*", "%2A", "alice/", "alice/chats", "..", "hex~2a", "\n")]
    for prefix in prefixes:
        scopes = verify_after(tokens.mint(KEY, all=prefix)).scopes
        assert [each for each in prefixes if scopes.allows("read", f"{each}chats/1")] == [prefix]
        assert [each for each in prefixes if scopes.allows_listing(each)] == [prefix]
        assert "*" not in unquote(prefix)  # It would have a special meaning in a subscription's pattern.


def test_token_has_one_scope_for_each_path() -> None:
    token = tokens.mint(KEY, read=["a/", "b/"], list="a/", all="b/")
    assert verify_after(token).scopes.texts == ("read+list:a/", "all:b/")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"key": "short", "read": "a"}, "at least 32 characters"),
        ({}, "requires at least one scope"),
        ({"read": "a", "ttl_s": 0}, "lifetime must be positive"),
        ({"allow": ["read:a b"]}, "has a special character"),
        ({"allow": ["read:tenants/%61lice/"]}, "in the argument for its operation"),
        ({"allow": ["read:a\u00a0admin"]}, "has a special character"),
        ({"allow": ["banana"]}, "invalid scope 'banana': expected OPERATION:PATH"),
        ({"allow": ["write:chats/"]}, "unknown operation 'write'; expected create, append, read"),
        ({"allow": ["read:chats/*"]}, "end the path with a slash, such as chats/"),
        ({"read": "chats/*"}, "end the path with a slash, such as chats/"),
        ({"append": ""}, "missing path"),
        ({"create": "/chats/42"}, "is not a valid stream path"),
        ({"read": "http://localhost/v1/stream/a"}, "is not a valid stream path"),
    ],
)
def test_rejects_invalid_arguments(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tokens.mint(**{"key": KEY, **arguments})


def test_mint_command(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: Any) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(POLICY)
    monkeypatch.chdir(tmp_path)
    assert main.main(["token", "mint", "--read", "chats/42", "--delete", "x", "--ttl", "1h"]) == 0
    token = capsys.readouterr().out.strip()
    assert verify_after(token, 3500).scopes.texts == ("read:chats/42", "delete:x")
    for operation in (*OPERATIONS, "all"):
        assert main.main(["token", "mint", f"--{operation}", "100%/", "--allow", "revoke"]) == 0
        assert verify_after(capsys.readouterr().out.strip()).scopes.texts == (f"{operation}:100%25/", "revoke")
    monkeypatch.setenv("DURABLE_STREAMS_AUTH_FILE", str(tmp_path / "other.toml"))
    for arguments, message in (
        (["--read", "a"], "other.toml: No such file or directory: pass the cluster's auth file with --auth-file"),
        (["--auth-file", str(file), "--read", "a", "--ttl", "soon"], "is not a valid duration"),
        (["--auth-file", str(file), "--read", "chats/*"], "invalid path 'chats/*'"),
        (["--auth-file", str(file)], "a token requires at least one scope"),
    ):
        assert main.main(["token", "mint", *arguments]) == 2
        assert message in capsys.readouterr().err
    file.write_text("")
    assert main.main(["token", "mint", "--auth-file", str(file), "--read", "a"]) == 2
    assert "has no signing key" in capsys.readouterr().err
    assert main.main(["token", "--help"]) == 0
