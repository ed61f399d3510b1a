"""Tests for building and validating the peer handshake."""

import msgspec
import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import EntryId, StartupState
from durable_streams_cluster.transport.handshake import (
    HandshakeError,
    Hello,
    PeerIdentity,
    RejectionReason,
    encode_hello,
    parse_rejection,
    validate_inbound_handshake,
    validate_outbound_handshake,
)
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import FirstInstanceOnly

N1, N2, N3 = map(NodeId, ("n1", "n2", "n3"))
LOCAL = PeerIdentity("c1", N1, 7)
PEER = PeerIdentity("c1", N2, 2**64 - 1)


def accept_all(_: PeerIdentity) -> None:
    return None


def build_hello(identity: PeerIdentity, target: NodeId | None = None) -> bytes:
    return encode_hello(Hello(identity, target, Lane.BULK))


def test_identity_round_trips() -> None:
    assert validate_inbound_handshake(LOCAL, accept_all, build_hello(PEER, N1)) == (PEER, Lane.BULK)
    assert validate_outbound_handshake(LOCAL, N2, accept_all, build_hello(PEER)) == PEER


def test_client_address_round_trips() -> None:
    peer = PeerIdentity("c1", N2, 5, client_address="host:9")
    assert validate_inbound_handshake(LOCAL, accept_all, build_hello(peer, N1)) == (peer, Lane.BULK)
    assert validate_outbound_handshake(LOCAL, N2, accept_all, build_hello(peer)) == peer
    with pytest.raises(HandshakeError, match=r"^malformed: handshake has an invalid address$"):
        validate_inbound_handshake(LOCAL, accept_all, build_hello(replace(PEER, client_address="host"), N1))


def test_startup_state_round_trips() -> None:
    peer = PeerIdentity("c1", N2, 5, "host:9", StartupState(2**63 - 1, Term(7), EntryId(Term(6), Index(2**64 - 1))))
    assert validate_inbound_handshake(LOCAL, accept_all, build_hello(peer, N1)) == (peer, Lane.BULK)
    assert validate_outbound_handshake(LOCAL, N2, accept_all, build_hello(peer)) == peer


@pytest.mark.parametrize("numbers", [(-1, 2, 3, 4), (1, -2, 3, 4), (1, 2, -3, 4), (1, 2, 3, -4)])
def test_rejects_negative_startup_state(numbers: tuple[int, int, int, int]) -> None:
    run_id, term, last_term, last_index = numbers
    state = StartupState(run_id, Term(term), EntryId(Term(last_term), Index(last_index)))
    with pytest.raises(HandshakeError, match=r"^malformed: handshake has an invalid startup state$"):
        validate_inbound_handshake(LOCAL, accept_all, build_hello(replace(PEER, startup_state=state), N1))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xff\xfe\n\nnot msgpack",
        b"\x81\xa1x" + b"\x91" * 8000 + b"\x00",
        build_hello(PEER, N1)[:-1],
        build_hello(PEER, N1).replace(b"n2", b"\xff\xfe"),
        build_hello(PEER, N1).replace(b"bulk", b"slow"),
        build_hello(replace(PEER, startup_state={"run_id": 1, "term": 2}), N1),
        build_hello(replace(PEER, startup_state={"run_id": 1, "term": 2, "last": [3, "x"]}), N1),
    ],
    ids=["empty", "text", "nested", "truncated", "utf-8", "lane", "missing field", "wrong type"],
)
def test_rejects_undecodable_handshake(body: bytes) -> None:
    with pytest.raises(HandshakeError, match=r"^malformed: handshake cannot be decoded$"):
        validate_inbound_handshake(LOCAL, accept_all, body)


def test_rejects_dialer_without_lane() -> None:
    with pytest.raises(HandshakeError, match=r"^malformed: handshake has no valid lane$"):
        validate_inbound_handshake(LOCAL, accept_all, encode_hello(Hello(PEER, N1)))


@pytest.mark.parametrize("reason", list(RejectionReason))
def test_parses_rejection_reason_from_prefix(reason: RejectionReason) -> None:
    assert parse_rejection(str(HandshakeError(reason, "text: with a colon"))) == (reason, "text: with a colon")


@pytest.mark.parametrize("details", ["", "removed without colon", "future_reason: x", " removed: x", "REMOVED: x"])
def test_unknown_rejection_prefix_has_no_reason(details: str) -> None:
    assert parse_rejection(details)[0] is None


def test_accepts_unknown_node_of_same_cluster() -> None:
    unknown = PeerIdentity("c1", NodeId("n9"), 9, "host:9")
    assert validate_inbound_handshake(LOCAL, accept_all, build_hello(unknown, N1)) == (unknown, Lane.BULK)


def test_rejects_all_peers_before_joining() -> None:
    with pytest.raises(HandshakeError, match="this node has not joined a cluster yet"):
        validate_inbound_handshake(PeerIdentity("", N1, 7), accept_all, build_hello(PEER, N1))


def test_ignores_unknown_fields() -> None:
    hello = msgspec.msgpack.encode({"mood": "fine", **msgspec.msgpack.decode(build_hello(PEER, N1))})
    assert validate_inbound_handshake(LOCAL, accept_all, hello) == (PEER, Lane.BULK)


@pytest.mark.parametrize(
    ("identity", "target", "reason"),
    [
        (PeerIdentity("c2", N2, 1), N1, RejectionReason.CLUSTER),
        (PeerIdentity("c1", N2, 1), N3, RejectionReason.TARGET),
        (PeerIdentity("c1", N2, 1), None, RejectionReason.TARGET),
        (PeerIdentity("c1", N1, 7), N1, RejectionReason.SELF_CONNECTION),
        (PeerIdentity("c1", N2, 1, "no address"), N1, RejectionReason.MALFORMED),
        (PeerIdentity("c1", N2, -1), N1, RejectionReason.MALFORMED),
        (PeerIdentity("c1", NodeId("n\n2"), 1), N1, RejectionReason.MALFORMED),
        (PeerIdentity("c1" * 33, N2, 1), N1, RejectionReason.MALFORMED),
        (PeerIdentity("", N2, 1), N1, RejectionReason.MALFORMED),
    ],
)
def test_listener_rejects_invalid_dialer(
    identity: PeerIdentity, target: NodeId | None, reason: RejectionReason
) -> None:
    with pytest.raises(HandshakeError, match=f"^{reason.value}: ") as rejection:
        validate_inbound_handshake(LOCAL, accept_all, build_hello(identity, target))
    assert rejection.value.reason is reason


@pytest.mark.parametrize(
    ("identity", "reason"),
    [
        (PeerIdentity("c2", N2, 1), RejectionReason.CLUSTER),
        (PeerIdentity("c1", N3, 1), RejectionReason.TARGET),
        (PeerIdentity("c1", N1, 7), RejectionReason.TARGET),
    ],
)
def test_dialer_rejects_wrong_listener(identity: PeerIdentity, reason: RejectionReason) -> None:
    with pytest.raises(HandshakeError) as rejection:
        validate_outbound_handshake(LOCAL, N2, accept_all, build_hello(identity))
    assert rejection.value.reason is reason


def test_skips_validator_for_wrong_cluster_or_target() -> None:
    validated: list[PeerIdentity] = []
    for identity, target in ((PeerIdentity("c2", N2, 1), N1), (PEER, N3)):
        with pytest.raises(HandshakeError):
            validate_inbound_handshake(LOCAL, validated.append, build_hello(identity, target))
    assert validated == []


def test_dialer_applies_validator_to_listener() -> None:
    accept = FirstInstanceOnly()
    assert accept(PeerIdentity("c1", N2, 5)) is None
    with pytest.raises(HandshakeError, match=r"^instance_id: n2 had instance ID 5, but now has 6$"):
        validate_outbound_handshake(LOCAL, N2, accept, build_hello(PeerIdentity("c1", N2, 6)))
