"""Tests for credential resolution: flags, then the environment, then the cluster's auth file."""

import argparse
from pathlib import Path

import jwt
import pytest

from durable_streams_client.cli.common import add_connection_options, resolve_credentials
from durable_streams_client.transport.tls import Tls

KEY = "k" * 32


def resolve(*argv: str, target: str = "127.0.0.1:4438", **environ: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    add_connection_options(parser)
    options = parser.parse_args(argv)
    options.target = [target]
    resolve_credentials(options, {f"DURABLE_STREAMS_{name}": value for name, value in environ.items()})
    return options


def test_flags_override_environment() -> None:
    options = resolve("--token", "a", "--ca", "a.crt", TOKEN="b", CA="b.crt", AUTH_FILE="none")
    assert (options.token, options.tls) == ("a", Tls("a.crt"))
    assert (resolve(TOKEN="b").token, resolve(CA="system").tls, resolve().token) == ("b", Tls(), None)


def test_client_certificate_defaults_to_environment() -> None:
    assert resolve(CERT="b.crt", KEY="b.key").tls == Tls(None, "b.crt", "b.key")
    assert resolve("--cert", "a.crt", "--key", "a.key", CERT="b.crt", KEY="b.key").tls == Tls(None, "a.crt", "a.key")


def test_mints_operator_token_from_auth_file(tmp_path: Path) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(f'[signing]\nkeys = ["{KEY}", "another"]')
    token = resolve(AUTH_FILE=str(file)).token()
    assert "admin" in jwt.decode(token, jwt.Key.load(KEY, "HS256"))["scope"].split()


@pytest.mark.parametrize("target", ["a.example:4438", "https://a.example/v1", "127.0.0.1.example:1", "10.0.0.1:4438"])
def test_operator_token_is_sent_only_to_loopback(tmp_path: Path, target: str) -> None:
    file = tmp_path / "auth.toml"
    file.write_text(f'[signing]\nkeys = ["{KEY}"]')
    assert resolve(AUTH_FILE=str(file), target=target).token is None
    for loopback_target in ("localhost:4438", "[::1]:4438", "http://127.0.0.1:4437"):
        assert resolve(AUTH_FILE=str(file), target=loopback_target).token is not None


def test_auth_file_missing_or_without_signing_key(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"DURABLE_STREAMS_AUTH_FILE: .*none: No such file"):
        resolve(AUTH_FILE=str(tmp_path / "none"))
    (tmp_path / "auth.toml").write_text("")
    assert resolve(AUTH_FILE=str(tmp_path / "auth.toml")).token is None
