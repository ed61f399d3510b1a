"""Revocation through the SDK, on an embedded node."""

from pathlib import Path

import pytest

from durable_streams_client import Client, errors, tokens
from durable_streams_cluster.server.embedded import EmbeddedNode

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

KEY = "5a" * 32


@pytest.mark.parametrize("transport", ["http", "grpc"])
async def test_revocation_suspends_subscription_and_survives_restart(tmp_path: Path, transport: str) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    node = EmbeddedNode(tmp_path / "data", grpc="127.0.0.1:0", auth_file=str(auth_file), disk_reserve="16MiB")

    def connect(token: str) -> Client:
        return node.client(token=token) if transport == "http" else Client(str(node.target), token=token)

    old = tokens.mint(KEY, all="*", subject="ann")
    async with node, connect(old) as ann, connect(tokens.mint(KEY, allow=["revoke"])) as backend:
        await ann.stream("wake", content_type="application/json").create()
        await ann.subscription("jobs").create(pattern="jobs/*", wake_stream="wake")
        with pytest.raises(errors.PermissionDeniedError, match="revoke"):
            await ann.revoke_tokens("bob")
        with pytest.raises(errors.BadRequestError, match="subject"):
            await backend.revoke_tokens("")
        await backend.revoke_tokens("ann")
        new = tokens.mint(KEY, all="*", subject="ann")
        with pytest.raises(errors.AuthenticationError, match="revoked"):
            await ann.subscriptions()
    async with node, connect(old) as ann, connect(new) as returning:
        with pytest.raises(errors.AuthenticationError, match="revoked"):
            await ann.subscriptions()
        assert [info.status for info in await returning.subscriptions()] == ["suspended"]
