"""The encodings of the text files that users write: a byte order mark is accepted, and UTF-16 is explained."""

import codecs
import socket
from pathlib import Path

import pytest

from durable_streams_client import Tls
from durable_streams_client.cli.main import main
from durable_streams_client.streams.consumer import FileOffsetStore
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.reloader import AuthFileReloader
from durable_streams_cluster.common.errors import ConfigError, Unauthenticated
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import POLICY, RSA, STATIC_TOKEN, external_token, jwks
from tests.cluster.auth.test_authenticator import FakeClock

SIGNING = f'[signing]\nkeys = ["{"k" * 32}"]\n'
CHECK = ["config", "check", "--in-memory"]

# Each command ends before it opens a connection, with a message that depends on the file's content.
COMMANDS = {
    "settings": ('max-append-bytes = "8MiB"\n', [*CHECK, "--config"], 0),
    "auth": (SIGNING, [*CHECK, "--auth-file"], 0),
    "mint": (SIGNING, ["token", "mint", "--read", "a", "--auth-file"], 0),
    "connector": ('stream = "db"\n', ["postgres", "sync", "--dsn", "dbname=a", "--config"], 2),
    "dsn": ("postgresql://app@127.0.0.1:1/app\n", ["postgres", "sync", "--dsn-file"], 2),
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", COMMANDS)
def test_command_ignores_mark_and_crlf(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    text, argv, code = COMMANDS[name]
    Path("input").write_text(text)
    assert main([*argv, "input"], {}) == code
    expected = capsys.readouterr().err
    Path("input").write_text(text, encoding="utf-8-sig", newline="\r\n")
    assert main([*argv, "input"], {}) == code
    assert capsys.readouterr().err == expected


@pytest.mark.parametrize("name", COMMANDS)
def test_command_explains_utf16(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    text, argv, _ = COMMANDS[name]
    Path("input").write_text(text, encoding="utf-16")
    assert main([*argv, "input"], {}) == 2
    assert "input is not UTF-8 text; save it as UTF-8" in capsys.readouterr().err


def test_local_token_explains_utf16(capsys: pytest.CaptureFixture[str]) -> None:
    Path("input").write_text(SIGNING, encoding="utf-16")
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        target = f"127.0.0.1:{reserved.getsockname()[1]}"
        assert main(["read", "a", "--target", target], {"DURABLE_STREAMS_AUTH_FILE": "input"}) == 2
    assert "input is not UTF-8 text; save it as UTF-8" in capsys.readouterr().err


async def test_reload_of_marked_auth_file_revokes_removed_token() -> None:
    Path("keys.json").write_text(jwks(rsa=RSA))
    Path("auth.toml").write_text(POLICY)
    auth = AuthFileReloader("auth.toml", FakeClock(), Supervisor(Metrics()))
    await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    Path("auth.toml").write_text(SIGNING, encoding="utf-8-sig")
    await auth.reload()
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))


def test_auth_file_with_only_a_mark_is_empty() -> None:
    Path("auth.toml").write_bytes(codecs.BOM_UTF8)
    with pytest.raises(ConfigError, match="file is empty"):
        AuthFileReloader("auth.toml", FakeClock(), Supervisor(Metrics()))


async def test_accepts_marked_jwks_file() -> None:
    Path("keys.json").write_text(jwks(rsa=RSA), encoding="utf-8-sig")
    Path("auth.toml").write_text(POLICY)
    auth = AuthFileReloader("auth.toml", FakeClock(), Supervisor(Metrics()))
    assert await auth.authenticator.authenticate(Credentials(external_token()))


async def test_offset_store_accepts_mark_and_explains_utf16() -> None:
    store = FileOffsetStore("offsets.json")
    Path("offsets.json").write_text('{"a": "1"}', encoding="utf-8-sig")
    assert await store.load("a") == "1"
    Path("offsets.json").write_text('{"a": "1"}', encoding="utf-16")
    with pytest.raises(ValueError, match=r"offsets\.json is not UTF-8 text; save it as UTF-8"):
        await store.load("a")


def test_client_removes_marks_from_pem_files() -> None:
    assert main(["secure", "keys"], {}) == 0
    tls = Tls("keys/ca.crt", "keys/node.crt", "keys/node.key")
    expected = tls.read()
    for name in ("ca.crt", "ca.key", "node.crt", "node.key"):
        path = Path("keys", name)
        path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
    assert tls.read() == expected
    assert tls.for_http().get_ca_certs()
    assert main(["secure", "keys", "--renew"], {}) == 0


def test_pem_comment_may_have_any_encoding() -> None:
    assert main(["secure", "keys"], {}) == 0
    Path("ca.crt").write_bytes("# Zürich\n".encode("latin-1") + Path("keys/ca.crt").read_bytes())
    assert Tls("ca.crt").for_http().get_ca_certs()


@pytest.mark.parametrize(
    "argv",
    [
        ["secure", "keys", "--renew"],
        [*CHECK, "--config", "keys/node.toml"],
    ],
    ids=["secure", "node"],
)
def test_explains_utf16_pem_file(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["secure", "keys"], {}) == 0
    path = Path("keys/node.crt")
    path.write_text(path.read_text(), encoding="utf-16")
    assert main(argv, {}) != 0
    assert "node.crt: not PEM text; save it as UTF-8" in capsys.readouterr().err


def test_client_explains_utf16_pem_file() -> None:
    Path("ca.crt").write_text("-----BEGIN CERTIFICATE-----", encoding="utf-16")
    with pytest.raises(OSError, match=r"save it as UTF-8.*ca\.crt"):
        Tls("ca.crt").read()


@pytest.mark.parametrize("name", ["settings", "auth", "connector"])
@pytest.mark.parametrize(
    ("text", "cause"),
    [("a =\u00a01", "NO-BREAK SPACE"), ("a = \u201cb\u201d", "QUOTATION MARK"), ("```toml", "Markdown code fence")],
)
def test_toml_error_names_pasted_character(
    name: str, text: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("input").write_text(f"# Comment\n{text}\n", encoding="utf-8")
    assert main([*COMMANDS[name][1], "input"], {}) == 2
    assert cause in capsys.readouterr().err
