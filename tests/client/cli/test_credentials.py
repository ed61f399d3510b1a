"""Tests for credential resolution: flags, then the environment, then the cluster's auth file."""

import argparse
from pathlib import Path

import jwt
import pytest

from durable_streams_client.cli.common import add_connection_options, resolve_credentials
from durable_streams_client.transport.tls import Tls

KEY = "k" * 32


def identity(*words: str, target: str = "127.0.0.1:4438", **environ: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    add_connection_options(parser)
    options = parser.parse_args(words)
    options.target = [target]
    resolve_credentials(options, {f"DURABLE_STREAMS_{name}": value for name, value in environ.items()})
    return options


def test_what_is_said_comes_before_the_environment() -> None:
    options = identity("--token", "a", "--ca", "a.crt", TOKEN="b", CA="b.crt", AUTH_FILE="none")
    assert (options.token, options.tls) == ("a", Tls("a.crt"))
    assert (identity(TOKEN="b").token, identity(CA="system").tls, identity().token) == ("b", Tls(), None)


def test_who_may_read_the_auth_file_needs_no_token(tmp_path: Path) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(f'[signing]\nkeys = ["{KEY}", "another"]')
    token = identity(AUTH_FILE=str(file)).token()
    assert "admin" in jwt.decode(token, KEY, ["HS256"])["scope"].split()


@pytest.mark.parametrize("target", ["a.example:4438", "https://a.example/v1", "127.0.0.1.example:1", "10.0.0.1:4438"])
def test_nobody_else_gets_a_token_that_allows_everything(tmp_path: Path, target: str) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(f'[signing]\nkeys = ["{KEY}"]')
    assert identity(AUTH_FILE=str(file), target=target).token is None
    for here in ("localhost:4438", "[::1]:4438", "http://127.0.0.1:4437"):
        assert identity(AUTH_FILE=str(file), target=here).token is not None


def test_an_auth_file_that_is_not_there_is_told_and_one_without_a_key_makes_no_token(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"DURABLE_STREAMS_AUTH_FILE: .*none: No such file"):
        identity(AUTH_FILE=str(tmp_path / "none"))
    (tmp_path / "auth.toml").write_text("")
    assert identity(AUTH_FILE=str(tmp_path / "auth.toml")).token is None
