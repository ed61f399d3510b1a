"""Stored values round-trip, their encoding is stable, and decoding errors always raise a ``StorageError``."""

import struct
from collections.abc import Callable
from typing import Any
from zlib import crc32

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Member, Membership, entry_crc
from durable_streams_cluster.storage import codecs
from durable_streams_cluster.storage.codecs import AppliedState, Origin, Proposal, Session
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.group_state import BackupHold, ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import (
    ClosingBatch,
    CompactedPrefix,
    ForkOrigin,
    ForkParent,
    Gap,
    Generation,
    InheritedSegment,
    Lease,
    PrefixDraft,
    RequestedConfig,
    StreamMeta,
    StreamRef,
)
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, ObjectRow, PrefixClaim
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Deleted
from durable_streams_cluster.streams.producers import LeaseEnd, ProducerState
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.usage import OwnerUsage
from durable_streams_cluster.streams.user_metadata import JobMarker, UserMetadata
from durable_streams_proto.slots import SlotRange

FORK = c.Fork("src/é", Offset(2, 5), 3)
META = StreamMeta(
    path="a/b",
    content_type="text/plain",
    requested=RequestedConfig(None, 60, None, FORK),
    created_at=1_000,
    touched_at=2_000,
    tail=12,
    generations=(Generation(1, 0), Generation(3, 8)),
    awaits_first_append=False,
    closed=True,
    closing_batch=ClosingBatch("p", 4, 5),
    stream_seq=b"\xff1",
    ttl_s=60,
    expires_at_ms=None,
    parent=ForkParent(StreamRef(7, 9), "src/é", 8, (1,), 9, 7),
    forks=2,
    deleted=False,
    producer_bytes=1,
    expiry_due=62_000,
    head=9,
    freed=8,
    max_bytes=1_000,
    owner="token é",
    compacted_prefix=CompactedPrefix(11, 8, 5, 900, 4, 950),
    draft=PrefixDraft(12, 6),
    pinned_upto=9,
    gaps=(Gap(9, 10),),
    owner_quota_at_creation_bytes=2_000,
    created_wall_ms=5,
    user_metadata_bytes=2,
    leases=(Lease(None, 5_000, 2_000, 3), Lease(c.LeaseHolder("p", 4), 1_000, 1_500, 0)),
    lease_expired=True,
    inherited=(InheritedSegment(StreamRef(7, 9), 0, 8),),
)
FORK_REF = StreamRef(5, 257)
PIN = c.Pin(FORK_REF, "a/b", FORK, "text/plain", "me", c.ResolvedFork(9, 8, 12))
ORIGIN = ForkOrigin(
    ForkParent(StreamRef(7, 9), "s", 8, (1,)), "a/b", 60, None, (Generation(1, 0),), META.inherited, 2, 5
)
CLAIM = PrefixClaim("p", "s3://b", "c-1", ("n1:1",))
ROW = ObjectRow(3, "p", "name", 100, True, 900)
EXTENT = ColdExtent(4, 8, BlockId(FORK_REF, 2, 8), 3, 10, 40, b"key", 900, 5, 6, True)
BUCKET = BucketState(CLAIM, 3, 2, 100, 1, 900, 4)
COMMANDS = [
    c.Create("a/b", "text/plain", 60, None, True, b"\x00body", FORK),
    c.Create(
        "a",
        None,
        None,
        1_893_456_000_000,
        False,
        b"",
        None,
        60,
        1_000,
        "token é",
        c.ResolvedFork(9, 8, 12),
        c.Quota(2, 10),
        user_metadata="{}",
        lease=c.LeaseTerms(5_000, b"end"),
    ),
    c.Append("a/b", "text/plain", b"body", True, b"\xff1", c.Producer("p\xe9", 2**53 - 1, 0)),
    c.Delete("a/b"),
    c.Touch("a/b", 9),
    c.Expire("a/b", 9, 2_000),
    c.RescheduleExpiry("a/b", 9),
    c.Trim("a/b", 9, 12),
    c.Append("a", "text/plain", b"body", False, None, None, Offset(3, 12), quota=c.AppendQuota(9, 10)),
    c.Compact("a/b", 9, 12, (c.CompactedRecord(4, b"a"), c.CompactedRecord(8, b"bc")), 8, 900, 3, 11),
    c.Delete("a/b", 9),
    c.ReplaceMetadata("a/b", "{}", "9-0-5", c.AppendQuota(9, 10)),
    c.RenewLease("a/b", c.LeaseHolder("p", 4), 5_000, b"end", "text/plain", c.AppendQuota(9, 10), 9),
    c.ExpireLease("a/b", 9, c.LeaseHolder("p", 4), 2_000),
    c.AssignSlots(1, 4, (SlotRange(5, 9, 1),)),
    PIN,
    PIN.unpin,
    c.ConfirmPin("s", FORK_REF, 900),
    c.ConfirmUnpin(FORK_REF),
    c.CompleteFork("a/b", 257, ORIGIN),
    c.AbortFork("a/b", 257),
    c.Hold("b"),
    c.Release("b", 900),
    c.RestorePin(FORK_REF, "a/b", ORIGIN),
    c.ReauditPin("s", FORK_REF),
    c.FinishRecovery(900),
    c.Pack("a/b", 9, 4, 8, b"b"),
    c.Purge(3),
    c.ClaimPrefix(PrefixClaim(), CLAIM),
    c.AddObject(ROW, (EXTENT.block,)),
    c.Offload(EXTENT),
    c.RetireObject(3),
    c.ForgetObject(3),
    c.FinishSweep(900, 2),
    c.MarkObject(3),
    c.SetWriteMode(c.WriteMode.SEALED),
    c.CloseSession(2**63 - 1, 7),
    c.Delete("a/b", session=c.SessionTag(8, 7, 6, c.SessionTag(3, 2, 1), 5, (4,))),
    c.SetLifetime("a/b", 60, None, "{}", "9-0-5", c.AppendQuota(9, 10), 9, None, "1-9-5"),
    c.CompleteJobFork("a/b", 257, ORIGIN, JobMarker(2, "failed", "x", 4)),
]


def entry(kind: EntryKind, data: bytes, feature_level: int = 1) -> Entry:
    unsigned = Entry(Term(3), Index(7), kind, feature_level, 1_234, 1_750_000_000_000, data)
    crc = entry_crc(unsigned)
    return Entry(Term(3), Index(7), kind, feature_level, 1_234, 1_750_000_000_000, data, crc)


Decode = Callable[[bytes], Any]
MEMBERSHIP = Membership(
    (Member(NodeId("n1"), 7, "host:1"), Member(NodeId("n2"), 8, "", is_voter=False, auto_promote=True)), (9,)
)
USER_METADATA = UserMetadata.initial("{}", 5).replaced_by('{"a":1}', 6)
STORED_PIN = ForkPin(FORK_REF, "a/b", ORIGIN, 900, is_audited=True)
GROUP = GroupState(10, 3, intents=1, holds=(BackupHold("b", 900),), restored_from="r", is_recovering=True)
SESSION = Session(
    Index(7), 5, (4,), {1: Appended(Offset(2, 5), False), 2: codecs.encode_outcome(Deleted(soft=True))}, is_closed=True
)
STORED: dict[str, tuple[object, bytes, Decode]] = {
    "meta": (META, codecs.encode_meta(META), codecs.decode_meta),
    "user metadata": (USER_METADATA, codecs.encode_user_metadata(USER_METADATA), codecs.decode_user_metadata),
    "producer": (
        ProducerState(4, 5, 12, b"4 ", LeaseEnd.EXPIRED),
        codecs.encode_producer(ProducerState(4, 5, 12, b"4 ", LeaseEnd.EXPIRED)),
        codecs.decode_producer,
    ),
    "applied": (
        AppliedState(7, 3, 1_234, GROUP, 6),
        codecs.encode_applied(AppliedState(7, 3, 1_234, GROUP, 6)),
        codecs.decode_applied,
    ),
    "hard state": (
        HardState(Term(3), NodeId("n1")),
        codecs.encode_hard_state(HardState(Term(3), NodeId("n1"))),
        codecs.decode_hard_state,
    ),
    "entry": (
        entry(EntryKind.COMMANDS, b"data"),
        codecs.encode_entry(entry(EntryKind.COMMANDS, b"data")),
        lambda value: codecs.decode_entry(7, value),
    ),
    "record": (
        Record(7, b"body"),
        codecs.encode_record(1_234, 5_678, Record(7, b"body")),
        lambda value: codecs.decode_record(7, value),
    ),
    "records": (
        Record(9, b"onetwo", (3,)),
        codecs.encode_record(1_234, 5_678, Record(9, b"onetwo", (3,))),
        lambda value: codecs.decode_record(9, value),
    ),
    "chunked record": (
        (3, (3,)),
        codecs.encode_chunked_record(1_234, 5_678, Record(9, b"onetwo", (3,))),
        lambda value: codecs.record_boundaries(9, value),
    ),
    "chunk": (b"body", next(codecs.encode_chunks(b"body")), lambda value: codecs.decode_chunk(value, 4)),
    "usage": (OwnerUsage(3, 1_234), codecs.encode_usage(OwnerUsage(3, 1_234)), codecs.decode_usage),
    "intent": (ForkIntent(PIN, 900), codecs.encode_intent(ForkIntent(PIN, 900)), codecs.decode_intent),
    "pin": (STORED_PIN, codecs.encode_pin(STORED_PIN), codecs.decode_pin),
    "cold extent": (EXTENT, codecs.encode_cold_extent(EXTENT), codecs.decode_cold_extent),
    "bucket state": (BUCKET, codecs.encode_bucket_state(BUCKET), codecs.decode_bucket_state),
    "object row": (ROW, codecs.encode_object_row(ROW), codecs.decode_object_row),
    "object blocks": ([EXTENT.block], codecs.encode_object_blocks([EXTENT.block]), codecs.decode_object_blocks),
    "session": (SESSION, codecs.encode_session(SESSION), codecs.decode_session),
    "membership": (MEMBERSHIP, codecs.encode_membership(MEMBERSHIP), codecs.decode_membership),
} | {
    f"command {number} {type(command).__name__}": (
        [Proposal(Origin(2, 3), command)],
        codecs.encode_proposals([Proposal(Origin(2, 3), command)]),
        codecs.decode_proposals,
    )
    for number, command in enumerate(COMMANDS)
}
GOLDEN = {
    "meta": (
        "01dc0026a3612f62aa746578742f706c61696e94c03cc093a67372632fc3a992020503cd03e8cd07d00c92920100920308c2c393a170"
        "0405c402ff313cc096920709a67372632fc3a9089101090702c201cdf2300908cd03e8a8746f6b656e20c3a9960b0805cd038404cd03"
        "b6920c06099192090acd07d00005029294c0cd1388cd07d0039492a17004cd03e8cd05dc00c391949207090008c0009000c0c0"
    ),
    "user metadata": "0195a77b2261223a317d0106c4102afb9b83f9314e5d029766197f539792c0",
    "producer": "019504050cc402342002",
    "applied": "01960703cd04d2dc00130a03000000000190019192a162cd0384a172c3a000a87772697461626c65a000c2a00600",
    "hard state": "0100000000000000050f0de39e9203a26e31",
    "entry": "01020001000000000000000300000000000004d2000001977420dc009573a1bd64617461",
    "record": "0300000000000004d2000000000000162e626f6479",
    "records": "0400000000000004d2000000000000162e00000001000000036f6e6574776f",
    "chunked record": "0500000000000004d2000000000000162e0000000600000003",
    "chunk": "06626f6479",
    "usage": "019203cd04d2",
    "membership": "01929295a26e3107a6686f73743a31c3c295a26e3208a0c2c39109",
    "command 0 Create": (
        "019192920203dc001301a3612f62aa746578742f706c61696e3cc0c3c40500626f647993a67372632fc3a992020503c0c0c0c0c0c2c0"
        "c0c2c0c0"
    ),
    "command 1 Create": (
        "019192920203dc001301a161c0c0cf000001b8dac5b400c2c400c03ccd03e8a8746f6b656e20c3a99309080c94020a0000c2a27b7d92"
        "cd1388c403656e64c2c0c0"
    ),
    "command 2 Append": (
        "019192920203dc001002a3612f62aa746578742f706c61696ec404626f6479c3c402ff3193a370c3a9cf001fffffffffffff00c000"
        "c0c2c0c2c0c2c0"
    ),
    "command 3 Delete": "0191929202039403a3612f62c0c0",
    "command 4 Touch": "0191929202039304a3612f6209",
    "command 5 Expire": "0191929202039405a3612f6209cd07d0",
    "command 6 RescheduleExpiry": "0191929202039306a3612f6209",
    "command 7 Trim": "0191929202039717a3612f62090c00c0c0",
    "command 8 Append": "019192920203dc001002a161aa746578742f706c61696ec404626f6479c2c0c092030c0093090a00c2c0c2c0c2c0",
    "command 9 Compact": "0191929202039918a3612f62090c929304c40161009308c40262630008cd0384030b",
    "command 10 Delete": "0191929202039403a3612f6209c0",
    "command 11 ReplaceMetadata": "019192920203971aa3612f62a27b7da5392d302d3593090a00c0c0",
    "command 12 RenewLease": "0191929202039a1ba3612f6292a17004cd1388c403656e64aa746578742f706c61696e93090a0009c0c0",
    "command 13 ExpireLease": "019192920203951ca3612f620992a17004cd07d0",
    "command 14 AssignSlots": "019192920203951d01049193050901a0",
    "intent": "019297299205cd0101a3612f6293a67372632fc3a992020503aa746578742f706c61696ea26d659309080ccd0384",
    "pin": "01959205cd0101a3612f629896920709a1730891010000a3612f623cc09192010091949207090008c00205cd0384c3",
    "command 15 Pin": (
        "01919292020397299205cd0101a3612f6293a67372632fc3a992020503aa746578742f706c61696ea26d659309080c"
    ),
    "command 16 Unpin": "0191929202039328a67372632fc3a99205cd0101",
    "command 17 ConfirmPin": "019192920203942aa1739205cd0101cd0384",
    "command 18 ConfirmUnpin": "019192920203922b9205cd0101",
    "command 19 CompleteFork": (
        "019192920203942ca3612f62cd01019896920709a1730891010000a3612f623cc09192010091949207090008c00205"
    ),
    "command 20 AbortFork": "019192920203932da3612f62cd0101",
    "command 21 Hold": "019192920203922ea162",
    "command 22 Release": "019192920203932fa162cd0384",
    "command 23 RestorePin": (
        "01919292020394309205cd0101a3612f629896920709a1730891010000a3612f623cc09192010091949207090008c00205"
    ),
    "command 24 ReauditPin": "0191929202039331a1739205cd0101",
    "command 25 FinishRecovery": "0191929202039232cd0384",
    "command 26 Pack": "019192920203963ca3612f62090408c40162",
    "command 27 Purge": "019192920203924603",
    "cold extent": "019b0408939205cd01010208030a28c4036b6579cd03840506c3",
    "bucket state": "019c94a170a673333a2f2f62a3632d3191a46e313a3103026401cd0384049000000000",
    "object row": "019903a170a46e616d6564c3cd0384c400c200",
    "object blocks": "0191939205cd01010208",
    "command 28 ClaimPrefix": "019192920203933d94a0a0a09094a170a673333a2f2f62a3632d3191a46e313a31",
    "command 29 AddObject": "019192920203943e9903a170a46e616d6564c3cd0384c400c20091939205cd0101020800",
    "command 30 Offload": "019192920203933f9b0408939205cd01010208030a28c4036b6579cd03840506c300",
    "command 31 RetireObject": "019192920203924003",
    "command 32 ForgetObject": "019192920203924103",
    "command 33 FinishSweep": "0191929202039442cd03840200",
    "command 34 MarkObject": "019192920203934303c3",
    "command 35 SetWriteMode": "0191929202039447a67365616c6564c2a0",
    "session": "019507059104820195920205c2c0c0c202c41092a744656c6574656481a4736f6674c3c3",
    "command 36 CloseSession": "0191929202039348cf7fffffffffffffff07",
    "command 37 Delete": "0191929202039403a3612f62c09608070696030201c00090059104",
    "command 38 SetLifetime": "0191929202039a1ea3612f623cc0a27b7da5392d302d3593090a0009c0a5312d392d35",
    "command 39 CompleteJobFork": (
        "0191929202039533a3612f62cd01019896920709a1730891010000a3612f623cc09192010091949207090008c00205"
        "9402a66661696c6564a17804"
    ),
}


@pytest.mark.parametrize("name", STORED)
def test_round_trip(name: str) -> None:
    value, stored, decode = STORED[name]
    assert decode(stored) == value


@pytest.mark.parametrize("name", STORED)
def test_encoding_matches_golden_bytes(name: str) -> None:
    """These bytes exist on disks. To change them, follow docs/contributing/recipes.md#change-a-format."""
    _, stored, _ = STORED[name]
    assert stored.hex() == GOLDEN.get(name), name


def test_no_unused_golden_bytes() -> None:
    assert sorted(GOLDEN) == sorted(STORED)


@pytest.mark.parametrize("name", GOLDEN)
def test_decodes_golden_bytes(name: str) -> None:
    value, _, decode = STORED[name]
    assert decode(bytes.fromhex(GOLDEN[name])) == value


def test_every_command_has_golden_bytes() -> None:
    stored = {type(command) for command in COMMANDS}
    assert stored == set(c.Command.__args__)  # type: ignore[attr-defined]


def test_rejects_invalid_utf8() -> None:
    _, stored, decode = STORED["meta"]
    with pytest.raises(CorruptData):
        decode(stored.replace(b"a/b", b"a\xffb"))


@pytest.mark.parametrize("body", [b"", b"\x91", b"\x92\x01\xa1\xff", b"\x91" * 2_000, b"\x92\xa11\xc0"])
def test_rejects_malformed_hard_state_with_valid_checksum(body: bytes) -> None:
    stored = struct.pack(">BQI", codecs.FORMAT, len(body), crc32(body)) + body
    with pytest.raises(CorruptData, match="term and vote"):
        codecs.decode_hard_state(stored)


@given(st.sampled_from(sorted(STORED)), st.data())
def test_mutated_bytes_decode_or_raise_storage_error(name: str, data: st.DataObject) -> None:
    """No other exception is allowed. Entries and the hard state have a checksum, so they never decode differently."""
    value, stored, decode = STORED[name]
    offset = data.draw(st.integers(0, len(stored) - 1))
    corrupt = data.draw(
        st.sampled_from(
            [stored[:offset], stored + b"\0", stored[:offset] + bytes([stored[offset] ^ 0x40]) + stored[offset + 1 :]]
        )
        | st.binary(max_size=8).map(lambda noise: stored[:offset] + noise + stored[offset + len(noise) :])
    )
    try:
        decoded = decode(corrupt)
    except CorruptData, NewerBuildRequired:
        return
    assert name not in {"entry", "hard state"} or decoded == value


@given(st.sampled_from(sorted(STORED)), st.binary(max_size=60), st.booleans())
def test_random_bytes_decode_or_raise_storage_error(name: str, noise: bytes, with_format: bool) -> None:
    _, _, decode = STORED[name]
    try:
        decode(bytes([codecs.FORMAT]) + noise if with_format else noise)
    except CorruptData, NewerBuildRequired:
        return


@pytest.mark.parametrize("name", STORED)
@pytest.mark.parametrize("first", [b"", b"\x00", b"\x02", b"\x07", b"\xff"])
def test_rejects_unknown_format(name: str, first: bytes) -> None:
    _, stored, decode = STORED[name]
    with pytest.raises(CorruptData):
        decode(first + stored[1:] if first else b"")


def test_rejects_unknown_command() -> None:
    stored = codecs.encode_proposals([Proposal(Origin(), c.Delete("a"))])
    assert stored.count(b"\x94\x03") == 1
    with pytest.raises(NewerBuildRequired, match="cannot decode commands"):
        codecs.decode_proposals(stored.replace(b"\x94\x03", b"\x94\x63"))


def test_entry_checksum_covers_index() -> None:
    stored = codecs.encode_entry(entry(EntryKind.NOOP, b""))
    assert codecs.decode_entry(7, stored).kind is EntryKind.NOOP
    with pytest.raises(CorruptData, match="checksum"):
        codecs.decode_entry(8, stored)


def test_rejects_entry_with_any_bit_flipped() -> None:
    stored = codecs.encode_entry(entry(EntryKind.COMMANDS, b"0123456789"))
    for bit in range(len(stored) * 8):
        corrupt = bytearray(stored)
        corrupt[bit // 8] ^= 1 << bit % 8
        with pytest.raises(CorruptData):
            codecs.decode_entry(7, bytes(corrupt))


def test_unknown_field_needs_newer_build_and_is_not_corruption() -> None:
    """A node discards a corrupt store, which it must not do to an intact one."""
    stored = codecs.encode_usage(OwnerUsage(3, 1_234))
    with pytest.raises(NewerBuildRequired, match="run that version on this node"):
        codecs.decode_usage(stored[:1] + msgspec.msgpack.encode([3, 1_234, None]))


def test_intact_entry_of_unknown_kind_needs_newer_build() -> None:
    unknown_kind: Any = 200
    value = codecs.encode_entry(entry(unknown_kind, b"data"))
    with pytest.raises(NewerBuildRequired, match="unknown kind 200"):
        codecs.decode_entry(7, value)
    with pytest.raises(CorruptData):
        codecs.decode_entry(7, value + b"damage")
