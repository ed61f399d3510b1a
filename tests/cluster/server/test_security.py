"""Tests for loading and reloading the auth and TLS files."""

import asyncio
from pathlib import Path

import pytest

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import POLICY
from tests.support.certificates import CertificateAuthority


async def test_reloads_files_every_second_despite_errors(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = CertificateAuthority(tmp_path)
    (tmp_path / "auth.toml").write_text("[anonymous]\nallow = []")
    client = authority.files("client")
    peer = authority.files("peer", verify_peers=True)
    security = Security(
        str(tmp_path / "auth.toml"), client, peer, clock=SystemClock(), supervisor=Supervisor(Metrics())
    )
    assert security.authenticator is not None
    assert security.client_certificates is not None
    assert security.peer_certificates is not None
    sleeps: list[float] = []

    async def sleep(seconds: float) -> None:
        sleeps.append(seconds)
        if len(sleeps) == 3:
            raise asyncio.CancelledError

    async def failing_reload() -> None:
        raise RuntimeError("injected failure")

    security.client_certificates.reload = failing_reload  # type: ignore[method-assign]
    (tmp_path / "auth.toml").write_text(POLICY)
    authority.write("peer", authority.issue("new"))
    old_pems = security.peer_certificates.pems
    with pytest.raises(asyncio.CancelledError):
        await security.watch(Supervisor(Metrics()), sleep)
    assert sleeps == [1.0] * 3
    assert "background task failed" in caplog.text
    assert security.peer_certificates.pems != old_pems
    assert security.authenticator._policy.tokens


def test_security_is_disabled_without_files_and_rejects_missing_file(tmp_path: Path) -> None:
    security = Security(None, None, clock=SystemClock(), supervisor=Supervisor(Metrics()))
    assert (
        security.authenticator,
        security.client_certificates,
        security.ops_certificates,
        security.peer_certificates,
    ) == (None, None, None, None)
    with pytest.raises(ConfigError, match="auth-file"):
        Security(str(tmp_path / "none"), None, clock=SystemClock(), supervisor=Supervisor(Metrics()))
