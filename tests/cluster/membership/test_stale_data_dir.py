"""Tests for a stale (rolled-back) data directory: peers reject its node, and the node then fails."""

from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import (
    Begun,
    EntryId,
    Heartbeat,
)
from durable_streams_cluster.transport.handshake import Reason
from durable_streams_cluster.transport.peers import Identity
from tests.cluster.membership.harness import BEGUN, N2, N3, place
from tests.cluster.transport.harness import run


def test_a_life_that_has_forgotten_what_an_earlier_one_showed_is_refused_for_that() -> None:
    async def main() -> None:
        async with place(N2) as made:
            first = Identity("c-1", N2, 2, begun=Begun(1, Term(4), EntryId(Term(4), Index(9))))
            assert made.node._check_peer(first) is None
            made.driver.core.lives.heard(N2, Heartbeat(Term(4), Index(0), 0, 0, Index(12)), own_entry=False)
            assert made.node._check_peer(first) is None, "the run that made the progress is not stale"
            refusal = made.node._check_peer(replace(first, begun=replace(first.begun, life=2)))
            assert refusal is not None
            assert refusal.reason is Reason.IMAGE
            other = replace(first, incarnation=3, begun=replace(first.begun, life=3))
            assert made.node._check_peer(other) is None, "a different data directory has its own history"
            assert made.node._check_peer(replace(first, begun=None)) is None

    run(main())


def test_it_says_with_what_it_began() -> None:
    async def main() -> None:
        async with place(N2) as made:
            assert made.node.transport._dialing.identity.begun == BEGUN

    run(main())


def test_whoever_is_told_that_its_directory_is_an_old_image_ends_as_with_a_damaged_one() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.node.transport._told_old(N3, "log was rolled back")
            (failure,) = made.driver.failures
            assert isinstance(failure, CorruptData)
            assert str(failure).startswith("n3 reports a stale data directory: log was rolled back. It can no longer")

    run(main())
