"""Replication, enforcement and bounds of the revocation list."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import jwt
import pytest

from durable_streams_client import tokens
from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation_list import RevocationList
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ClusterError, Overloaded, Unauthenticated, Unavailable
from durable_streams_cluster.features.revocation import store
from durable_streams_cluster.features.revocation.store import RevocationStore
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.streams.commands import Delete, SetWriteMode, WriteMode
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.slots import REVOCATION_STREAM
from tests.cluster.auth.factories import SIGNING_KEY, STATIC_TOKEN
from tests.cluster.auth.test_revocation import make_authenticator
from tests.support.virtual_time_node import World, start_node

pytestmark = pytest.mark.loop("virtual")


class Processes:
    """A process that revokes tokens, and another one that authenticates them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.writer = RevocationStore(world.streams, RevocationList(), world.clock)
        self.auth = make_authenticator(world.clock)
        self.start_s = world.clock.wall_ms() / 1000

    async def log_in(self, subject: str, scope: str = "read:*", **claims: Any) -> Principal:
        claims = {"iss": tokens.ISSUER, "sub": subject, "scope": scope, "exp": 1 << 35, **claims}
        return await self.auth.authenticate(Credentials(jwt.encode(claims, jwt.Key.load(SIGNING_KEY, "HS256"))))

    async def revoke(self, subject: str, cutoff_s: float | None = None) -> None:
        if cutoff_s is None:
            cutoff_s = (self.world.clock.wall_ms() + 1) / 1000
        await self.writer.revoke(subject, cutoff_s)
        await asyncio.sleep(2 * store.POLL_INTERVAL_S)


@asynccontextmanager
async def running(world: World | None = None) -> AsyncIterator[Processes]:
    processes = Processes(world or await start_node())
    processes.auth.revocation_list.mark_outdated()
    reader = RevocationStore(processes.world.streams, processes.auth.revocation_list, processes.world.clock)
    async with asyncio.TaskGroup() as group:
        polling = group.create_task(reader.poll(lambda: True))
        yield processes
        polling.cancel()


@pytest.mark.parametrize("skew_s", [-60, 0, 60])
async def test_revokes_only_earlier_tokens_by_callers_clock(skew_s: int) -> None:
    async with running() as node:
        cutoff_s = node.start_s + skew_s
        old = await node.log_in("ann", iat=cutoff_s - 1e-5)
        await node.auth.resolve(old.credential)
        await node.revoke("ann", cutoff_s)
        await node.revoke("ann", cutoff_s - 1)  # A delayed request must not lower the cutoff.
        for claims in ({"iat": cutoff_s - 1e-5}, {}, {"iat": "invalid"}):
            with pytest.raises(Unauthenticated, match="revoked"):
                await node.log_in("ann", **claims)
        with pytest.raises(Unauthenticated):
            await node.auth.resolve(old.credential)
        await node.log_in("ann", iat=cutoff_s + 1e-5)


async def test_checks_only_operations_of_revoked_subject() -> None:
    async with running() as node:
        ann = await node.log_in("ann", iat=node.start_s)
        bob = await node.log_in("bob")
        checked: list[Principal] = []
        denials: list[ClusterError] = []
        watch = node.auth.revocations.watch
        with watch(ann, checked.append, denials.append), watch(bob, checked.append, denials.append):
            await node.revoke("ann", node.start_s - 1)
            assert not denials
            await node.revoke("ann")
        assert [type(denial) for denial in denials] == [Unauthenticated]
        assert [principal.name for principal in checked] == [ann.name]
        assert await node.log_in("bob") is bob
        node.auth.set_policy(parse(""))
        assert bob.is_stale


async def test_fails_closed_only_after_long_outage() -> None:
    async with running() as node:
        denials: list[ClusterError] = []
        with (
            node.auth.revocations.watch(await node.log_in("ann"), lambda _: None, denials.append),
            patch.object(node.world.streams, "read", lambda *_: asyncio.Future()),
        ):
            await asyncio.sleep(store.MAX_STALENESS_S - 1)
            assert not denials
            await asyncio.sleep(2)
            assert [type(denial) for denial in denials] == [Unavailable]
            with pytest.raises(Unavailable):
                await node.log_in("ann")
            await node.auth.authenticate(Credentials(STATIC_TOKEN))
            for subject, scope in (
                ("", "read:*"),
                ("gateway", "all:__ds/"),
                ("edge", "all:__ds/"),
                ("operator", "admin"),
            ):
                await node.log_in(subject, scope)
            async with running(node.world) as started:
                with pytest.raises(Unavailable):
                    await started.log_in("ann")
        await asyncio.sleep(store.POLL_TIMEOUT_S + 1)
        await node.log_in("ann")


async def test_process_accepts_no_revocable_token_before_it_joins(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n')
    auth = Security(str(auth_file), None, clock=SystemClock(), supervisor=Supervisor(Metrics())).authenticator
    assert auth is not None
    await auth.authenticate(Credentials(tokens.mint(SIGNING_KEY, allow=["admin"], subject="operator")))
    with pytest.raises(Unavailable):
        await auth.authenticate(Credentials(tokens.mint(SIGNING_KEY, allow=["admin"], subject="ann")))


async def test_full_list_keeps_evicted_tokens_revoked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_SUBJECTS", 20)
    monkeypatch.setattr(store, "MIN_EVICTION_AGE_S", 30)
    async with running() as node:
        for number in range(20):
            await node.revoke(f"user{number}")
        with pytest.raises(Overloaded, match="full") as rejection:
            await node.revoke("user20")
        await node.revoke("user19")
        await asyncio.sleep(rejection.value.retry_after_s)
        await node.revoke("user20")
        assert len(node.auth.revocation_list.cutoffs) < 20
        for number in range(21):
            with pytest.raises(Unauthenticated):
                await node.log_in(f"user{number}", iat=node.start_s + number - 0.1)
        await node.log_in("bob", iat=node.start_s + 5)


async def test_compaction_bounds_stream_and_keeps_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "PAGE_BYTES", 100)
    async with running() as node:
        await node.revoke("ann")
        for subject in ["bob", *["eve"] * 30]:  # The reader does not poll meanwhile, so its offset is trimmed.
            await node.writer.revoke(subject, node.start_s)
        await node.writer.compact(node.world.driver.group)
        info = await node.world.streams.head(REVOCATION_STREAM)
        assert isinstance(info, StreamInfo)
        assert info.next_offset.position - info.first_offset.position <= 3 * store.MAX_ENTRY_BYTES
        await asyncio.sleep(1)
        async with running(node.world) as started:
            for process in (started, node):
                for subject in ("ann", "bob", "eve"):
                    with pytest.raises(Unauthenticated):
                        await process.log_in(subject)


async def test_revokes_while_read_only() -> None:
    async with running() as node:
        await node.world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
        for subject in ("ann", "bob"):  # The first revocation also creates the stream.
            await node.revoke(subject)
            with pytest.raises(Unauthenticated, match="revoked"):
                await node.log_in(subject)
        with pytest.raises(Unavailable, match="read-only"):
            await node.world.streams.submit(Delete(REVOCATION_STREAM))


async def test_rejects_revocation_that_a_final_backup_would_lack() -> None:
    async with running() as node:
        await node.revoke("ann")
        sealing = node.world.driver.group.propose(SetWriteMode(WriteMode.SEALED))
        with pytest.raises(Unavailable, match="final backup has sealed it; nothing was stored"):
            await node.revoke("bob")
        await sealing
        with pytest.raises(Unauthenticated, match="revoked"):
            await node.log_in("ann")
        await node.log_in("bob")
