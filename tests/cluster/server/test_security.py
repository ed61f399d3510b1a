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
from tests.cluster.http_server.harness import wait_until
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
    sleeps: set[float] = set()

    async def sleep(seconds: float) -> None:
        sleeps.add(seconds)
        await asyncio.sleep(0.001)

    async def failing_reload() -> None:
        raise RuntimeError("injected failure")

    security.client_certificates.reload = failing_reload  # type: ignore[method-assign]
    (tmp_path / "auth.toml").write_text(POLICY)
    authority.write("peer", authority.issue("new"))
    old_pems = security.peer_certificates.pems
    authenticator = security.authenticator
    peer_certificates = security.peer_certificates
    watching = asyncio.create_task(security.watch(Supervisor(Metrics()), sleep, reloaders=[asyncio.Event().wait]))
    await wait_until(lambda: caplog.text.count("background task failed") > 1)
    await wait_until(lambda: peer_certificates.pems != old_pems)
    await wait_until(lambda: bool(authenticator._policy.tokens))
    watching.cancel()
    assert sleeps == {1.0}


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
