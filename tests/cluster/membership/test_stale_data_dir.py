"""Tests for a stale (rolled-back) data directory: peers reject its node, and the node then fails."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import (
    EntryId,
    Heartbeat,
    StartupState,
)
from durable_streams_cluster.transport.handshake import PeerIdentity, RejectionReason
from tests.cluster.membership.harness import N2, N3, STARTUP_STATE, running_member

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


async def test_rejects_run_that_starts_behind_an_earlier_run() -> None:
    async with running_member(N2) as member:
        first = PeerIdentity("c-1", N2, 2, startup_state=StartupState(1, Term(4), EntryId(Term(4), Index(9))))
        assert member.endpoint._check_peer(first) is None
        member.driver.core.rollback_detector.observe(
            N2, Heartbeat(Term(4), Index(0), 0, 0, Index(12)), acks_current_term=False
        )
        assert member.endpoint._check_peer(first) is None, "the run that made the progress is not stale"
        rejection = member.endpoint._check_peer(replace(first, startup_state=replace(first.startup_state, run_id=2)))
        assert rejection is not None
        assert rejection.reason is RejectionReason.STALE_DATA_DIR
        other = replace(first, instance_id=3, startup_state=replace(first.startup_state, run_id=3))
        assert member.endpoint._check_peer(other) is None, "a different data directory has its own history"
        assert member.endpoint._check_peer(replace(first, startup_state=None)) is None


async def test_handshake_includes_startup_state() -> None:
    async with running_member(N2) as member:
        assert member.endpoint.transport._dialer_context.identity.startup_state == STARTUP_STATE


async def test_stale_data_dir_rejection_fails_node_as_corrupt() -> None:
    async with running_member(N2) as member:
        member.endpoint.transport._on_stale_data_dir(N3, "log was rolled back")
        (failure,) = member.driver.failures
        assert isinstance(failure, CorruptData)
        assert str(failure).startswith("n3 reports a stale data directory: log was rolled back. It can no longer")
