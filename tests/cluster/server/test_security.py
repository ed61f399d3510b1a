"""Tests for loading and reloading the auth and TLS files."""

import asyncio
from pathlib import Path

import pytest

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.server.security import Security
from tests.cluster.auth.factories import POLICY, looped
from tests.support.certificates import Office


@looped
async def test_each_file_is_looked_at_every_second(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    office = Office(tmp_path)
    (tmp_path / "auth.toml").write_text("[anonymous]\nallow = []")
    client, peer = office.files("client"), office.files("peer", asks=True)
    security = Security(str(tmp_path / "auth.toml"), client, peer, clock=SystemClock())
    assert security.guard is not None
    assert security.clients is not None
    assert security.peers is not None
    paused: list[float] = []

    async def pause(seconds: float) -> None:
        paused.append(seconds)
        if len(paused) == 3:
            raise asyncio.CancelledError

    async def broken() -> None:
        raise RuntimeError("injected failure")

    security.clients.look = broken  # type: ignore[method-assign]
    (tmp_path / "auth.toml").write_text(POLICY)
    office.write("peer", office.papers("new"))
    shown = security.peers.pems
    with pytest.raises(asyncio.CancelledError):
        await security.watch(pause)
    assert paused == [1.0] * 3
    assert "failed to reload an auth or TLS file" in caplog.text
    assert security.peers.pems != shown
    assert security.guard._policy.tokens


def test_nothing_is_asked_where_nothing_is_set(tmp_path: Path) -> None:
    security = Security(None, None, clock=SystemClock())
    assert (security.guard, security.clients, security.operators, security.peers) == (None, None, None, None)
    with pytest.raises(ConfigError, match="auth-file"):
        Security(str(tmp_path / "none"), None, clock=SystemClock())
