"""Token minting, checked with the server's verifier."""

import time
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import tokens
from durable_streams_client.cli import main
from durable_streams_cluster.auth.jwt_verifier import Believed, Rejected, issuer_of, verify
from durable_streams_cluster.auth.policy import OWN_ISSUER, parse

KEY = "k" * 32
POLICY = f'[signing]\nkeys = ["{KEY}"]\n'


def judged(token: str, in_s: float = 0.0) -> Believed:
    assert issuer_of(token) == OWN_ISSUER
    return verify(token, parse(POLICY).issuers[OWN_ISSUER], (), int(1000 * (time.time() + in_s)))


def test_what_it_allows_and_for_how_long() -> None:
    token = tokens.mint(KEY, read=["a b", "c/"], append="log", create="*", allow=["admin"], subject="ann", ttl_s=60)
    believed = judged(token)
    assert believed.subject == "ann"
    assert believed.grants.texts == ("read:a%20b", "read:c/", "append:log", "create:*", "admin")
    assert believed.grants.allow("read", "a b")
    assert believed.grants.allow("create", "any")
    assert judged(token, 59)
    with pytest.raises(Rejected, match="has expired"):
        judged(token, 75)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"key": "short", "read": "a"}, "at least 32 characters"),
        ({}, "requires at least one scope"),
        ({"read": "a", "ttl_s": 0}, "lifetime must be positive"),
        ({"allow": ["read:a b"]}, "write %20"),
    ],
)
def test_what_is_no_use_is_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tokens.mint(**{"key": KEY, **arguments})


def test_from_the_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: Any) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(POLICY)
    monkeypatch.chdir(tmp_path)
    assert main.main(["token", "mint", "--read", "chats/42", "--allow", "delete:x", "--ttl", "1h"]) == 0
    token = capsys.readouterr().out.strip()
    assert judged(token, 3500).grants.texts == ("read:chats/42", "delete:x")
    monkeypatch.setenv("DURABLE_STREAMS_AUTH_FILE", str(tmp_path / "other.toml"))
    for words, why in (
        (["--read", "a"], "other.toml: No such file or directory: pass the cluster's auth file with --auth-file"),
        (["--auth-file", str(file), "--read", "a", "--ttl", "soon"], "is not a valid duration"),
        (["--auth-file", str(file)], "a token requires at least one scope"),
    ):
        assert main.main(["token", "mint", *words]) == 2
        assert why in capsys.readouterr().err
    file.write_text("")
    assert main.main(["token", "mint", "--auth-file", str(file), "--read", "a"]) == 2
    assert "has no signing key" in capsys.readouterr().err
    assert main.main(["token", "--help"]) == 0
