"""Tests for reloading the auth file and the issuers' keys."""

import asyncio
import http.server
import threading
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.auth.authenticator import Shown
from durable_streams_cluster.auth.reloader import AuthFile
from durable_streams_cluster.common.errors import ConfigError, Unauthenticated
from tests.cluster.auth.factories import EC, FIXED, POLICY, RSA, issued, jwks, looped
from tests.cluster.auth.test_authenticator import Clock


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "keys.json").write_text(jwks(rsa=RSA))
    path = tmp_path / "auth.toml"
    path.write_text(POLICY)
    return path


@looped
async def test_changes_count_and_mistakes_do_not(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    auth = AuthFile(str(path), Clock())
    await auth.guard.identify(Shown(FIXED))
    path.write_text(POLICY.replace("billing", "=") + "x")
    for _ in range(2):
        await auth.look()
    assert auth.problem
    assert len([each for each in caplog.records if each.levelname == "ERROR"]) == 1, "the error is logged once"
    await auth.guard.identify(Shown(FIXED))
    path.unlink()
    await auth.look()
    await auth.guard.identify(Shown(FIXED))
    path.write_text("[anonymous]\nallow = []")
    await auth.look()
    assert not auth.problem
    with pytest.raises(Unauthenticated):
        await auth.guard.identify(Shown(FIXED))


@looped
async def test_so_do_keys_in_a_file(path: Path) -> None:
    auth = AuthFile(str(path), Clock())
    await auth.guard.identify(Shown(issued()))
    (path.parent / "keys.json").write_text(jwks(ec=EC))
    await auth.look()
    await auth.guard.identify(Shown(issued(EC, "ES256", "ec")))
    with pytest.raises(Unauthenticated):
        await auth.guard.identify(Shown(issued()))


class _Issuer(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/keys" else 404)
        self.end_headers()
        self.wfile.write(jwks(rsa=RSA).encode())

    def log_message(self, *_: Any) -> None:
        pass


@looped
async def test_an_issuer_that_takes_its_time_keeps_no_withdrawn_token_working(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: an issuer that sent its keys byte by byte blocked policy reloads indefinitely."""
    monkeypatch.setattr("durable_streams_cluster.auth.reloader.JWKS_WAIT_S", 0.01)
    auth = AuthFile(str(path), Clock())
    never = asyncio.Event()

    async def hang(_: object) -> bool:
        return await never.wait()

    monkeypatch.setattr(auth._keys, "look", hang)
    await auth.look()
    path.write_text("[anonymous]\nallow = []")
    await auth.look()
    with pytest.raises(Unauthenticated):
        await auth.guard.identify(Shown(FIXED))
    never.set()
    await auth.look()


@looped
async def test_keys_come_from_a_url(path: Path) -> None:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Issuer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/keys"
        path.write_text(POLICY.replace("keys.json", url))
        await AuthFile(str(path), Clock()).guard.identify(Shown(issued()))
        server.shutdown()


@looped
async def test_an_issuer_has_so_long_for_all_of_its_keys(path: Path) -> None:
    """Regression: the timeout applied per read, so an issuer that trickled bytes held a thread indefinitely."""

    class FastClock(Clock):
        def steady_ms(self) -> int:
            self.ms = getattr(self, "ms", 0) + 3_600_000
            return self.ms

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Issuer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/keys"
        with pytest.raises(TimeoutError, match="within 5 s"):
            await AuthFile(str(path), FastClock())._load(url)
        server.shutdown()


def test_a_start_with_a_file_that_cannot_be_used_is_refused(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"auth-file .*elsewhere: No such file"):
        AuthFile(f"{path}.elsewhere", Clock())
    path.write_text("[signing]\nkeys = 1")
    with pytest.raises(ConfigError, match=r"auth-file .*auth.toml: Expected `array`"):
        AuthFile(str(path), Clock())
    path.write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="auth-file"):
        AuthFile(str(path), Clock())


@looped
async def test_a_file_that_is_empty_while_it_is_written_shuts_nobody_out(tmp_path: Path) -> None:
    path = tmp_path / "auth.toml"
    path.write_text(POLICY)
    auth = AuthFile(str(path), Clock())
    path.write_text("")
    await auth.look()
    assert "file is empty" in auth.problem
    await auth.guard.identify(Shown(FIXED))
    path.write_text("[anonymous]\nallow = []")
    await auth.look()
    with pytest.raises(Unauthenticated):
        await auth.guard.identify(Shown(FIXED))
