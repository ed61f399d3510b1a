"""Tests for reloading the auth file and the issuers' keys."""

import asyncio
import http.server
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.auth import reloader
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.reloader import AuthFileReloader
from durable_streams_cluster.common.errors import ConfigError, Unauthenticated
from durable_streams_cluster.common.threads import MAX_READ_THREADS
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import EC, POLICY, RSA, STATIC_TOKEN, external_token, jwks
from tests.cluster.auth.test_authenticator import FakeClock


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "keys.json").write_text(jwks(rsa=RSA))
    path = tmp_path / "auth.toml"
    path.write_text(POLICY)
    return path


@pytest.fixture
def hung_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A file whose reads hang until the end of the test."""
    monkeypatch.setattr(reloader, "FILE_READ_TIMEOUT_S", 0.5)
    path = tmp_path / "fifo"
    os.mkfifo(path)
    writer = os.open(path, os.O_RDWR)
    yield path
    os.close(writer)


def test_hung_file_fails_the_start(hung_file: Path) -> None:
    with pytest.raises(ConfigError, match="reading the auth file did not finish"):
        AuthFileReloader(str(hung_file), FakeClock(), Supervisor(Metrics()))


async def test_loads_the_replacement_of_a_file_whose_reads_still_hang(path: Path, hung_file: Path) -> None:
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    hung_file.replace(path)
    await asyncio.gather(*(auth.reload() for _ in range(MAX_READ_THREADS)))
    assert "did not finish" in auth.last_error
    path.unlink()
    path.write_text("[anonymous]\nallow = []")
    await auth.reload()
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))


async def test_applies_valid_changes_and_ignores_invalid_files(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    path.write_text(POLICY.replace("billing", "=") + "x")
    for _ in range(2):
        await auth.reload()
    assert auth.last_error
    assert len([record for record in caplog.records if record.levelname == "ERROR"]) == 1, "the error is logged once"
    await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    path.unlink()
    await auth.reload()
    await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    path.write_text("[anonymous]\nallow = []")
    await auth.reload()
    assert not auth.last_error
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))


async def test_reloads_jwks_file(path: Path) -> None:
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    await auth.authenticator.authenticate(Credentials(external_token()))
    (path.parent / "keys.json").write_text(jwks(ec=EC))
    await auth.reload()
    await auth.authenticator.authenticate(Credentials(external_token(EC, "ES256", "ec")))
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(external_token()))


async def test_expands_home_in_jwks_path(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(path.parent))
    path.write_text(path.read_text().replace("keys.json", "~/keys.json"))
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    await auth.authenticator.authenticate(Credentials(external_token()))


class _JwksHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/keys" else 404)
        self.end_headers()
        self.wfile.write(jwks(rsa=RSA).encode())

    def log_message(self, *_: Any) -> None:
        pass


async def test_slow_issuer_does_not_delay_token_revocation(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: an issuer that sent its keys byte by byte blocked policy reloads indefinitely."""
    monkeypatch.setattr("durable_streams_cluster.auth.reloader.JWKS_WAIT_S", 0.01)
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    never = asyncio.Event()

    async def hang(_: object) -> bool:
        return await never.wait()

    monkeypatch.setattr(auth._jwks, "poll", hang)
    await auth.reload()
    path.write_text("[anonymous]\nallow = []")
    await auth.reload()
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    never.set()
    await auth.reload()


async def test_fetches_jwks_from_url(path: Path) -> None:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _JwksHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/keys"
        path.write_text(POLICY.replace("keys.json", url))
        await AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics())).authenticator.authenticate(
            Credentials(external_token())
        )
        server.shutdown()


async def test_jwks_timeout_covers_whole_response(path: Path) -> None:
    """Regression: the timeout applied per read, so an issuer that trickled bytes held a thread indefinitely."""

    class FastClock(FakeClock):
        def monotonic_ms(self) -> int:
            self.ms = getattr(self, "ms", 0) + 3_600_000
            return self.ms

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _JwksHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/keys"
        with pytest.raises(TimeoutError, match="within 5 s"):
            await AuthFileReloader(str(path), FastClock(), Supervisor(Metrics()))._load_jwks(url)
        server.shutdown()


def test_startup_fails_on_unusable_file(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"auth-file .*elsewhere: No such file"):
        AuthFileReloader(f"{path}.elsewhere", FakeClock(), Supervisor(Metrics()))
    path.write_text("[signing]\nkeys = 1")
    with pytest.raises(ConfigError, match=r"auth-file .*auth.toml: Expected `array`"):
        AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    path.write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="auth-file"):
        AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))


async def test_empty_file_keeps_previous_policy(tmp_path: Path) -> None:
    path = tmp_path / "auth.toml"
    path.write_text(POLICY)
    auth = AuthFileReloader(str(path), FakeClock(), Supervisor(Metrics()))
    path.write_text("")
    await auth.reload()
    assert "file is empty" in auth.last_error
    await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
    path.write_text("[anonymous]\nallow = []")
    await auth.reload()
    with pytest.raises(Unauthenticated):
        await auth.authenticator.authenticate(Credentials(STATIC_TOKEN))
