"""The applier's checks, and the stability of its results."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.formats import ADDED_AT_LEVEL, MIN_FEATURE_LEVEL
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryKind
from durable_streams_cluster.replica.apply import Applier
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import FeatureLevels
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.replica.state_hash import WINDOW_ENTRIES
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.commands import (
    Command,
    Create,
    Delete,
    Fork,
    LeaseHolder,
    Producer,
    RenewLease,
    ReplaceMetadata,
)
from durable_streams_cluster.streams.outcomes import SlotNotOwned
from durable_streams_cluster.streams.writes import PutGroup
from tests.cluster.replica.harness import append, create

RUN_ID = 7


def test_duplicate_of_stored_write_is_not_rejected_after_its_slot_has_left() -> None:
    """The rejection would promise that nothing was stored. Slots move only offline, so the test removes one."""
    store = StreamStore(MemoryKv())
    proposals = ProposalQueue[str](RUN_ID)
    applier = Applier(store, proposals, FeatureLevels(FEATURE_LEVEL, FEATURE_LEVEL))
    effects = Effects[str](WriteBatch())
    command = Create("s", "text/plain", None, None, False, b"", None)

    def apply(index: int, *sequences: int) -> None:
        data = encode_proposals([Proposal(Origin(RUN_ID, sequence), command) for sequence in sequences])
        entry = Entry(Term(1), Index(index), EntryKind.COMMANDS, FEATURE_LEVEL, 0, 0, data)
        applier.apply(effects, (entry,), count_ready=lambda _: None)

    apply(1, 1)  # The write's origin misses this outcome, as it does if it catches up from a snapshot.
    store.stage(effects.batch, [PutGroup(replace(store.group_state(), shard=1, shard_count=2))])
    for token in ("duplicate", "new"):
        proposals.add(command, token, 0, 0)
    apply(2, 1, 2)
    assert effects.completions == [("new", SlotNotOwned(store.slot_of("s"), 1))]


def apply_commands(applier: Applier[str], index: int, level: int, *commands: Command) -> Effects[str]:
    effects = Effects[str](WriteBatch())
    data = encode_proposals([Proposal(Origin(), command) for command in commands])
    entry = Entry(Term(1), Index(index), EntryKind.COMMANDS, level, 1_000 * index, 2_000 * index, data)
    applier.apply(effects, (entry,), count_ready=lambda _: None)
    return effects


def test_stops_before_storing_result_that_needs_higher_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ADDED_AT_LEVEL, "PutPath", FEATURE_LEVEL + 1)
    applier = Applier(StreamStore(MemoryKv()), ProposalQueue[str](RUN_ID), FeatureLevels(FEATURE_LEVEL + 1))
    apply_commands(applier, 1, FEATURE_LEVEL + 1, create("allowed"))
    with pytest.raises(StorageError, match="its result uses PutPath"):
        apply_commands(applier, 2, FEATURE_LEVEL, create("too-early"))


def test_state_hash_of_first_level_is_unchanged() -> None:
    """Nodes of different versions compare this hash.

    To change a result, see docs/contributing/recipes.md#change-a-format.
    """
    kv = MemoryKv()
    store = StreamStore(kv)
    applier = Applier(store, ProposalQueue[str](RUN_ID), FeatureLevels(FEATURE_LEVEL))
    applier.hashes.finish_entry(Index(0))
    producer = Producer("p", 0, 0)
    commands: list[Command] = [
        replace(create("s", ttl_s=60), owner="me", user_metadata="{}"),
        append("s", b"one"),
        replace(append("s", b"two"), producer=producer, stream_seq=b"1"),
        replace(append("s", b"duplicate"), producer=producer),
        replace(append("s", b"rejected"), stream_seq=b"0"),
        RenewLease("s", LeaseHolder("p", 0), 5_000, b"end", "text/plain"),
        ReplaceMetadata("s", '{"a":1}'),
        replace(create("fork"), fork=Fork("s", None, 0)),
        replace(append("fork", b"three"), close=True),
        Delete("s"),
        Delete("fork"),
        append("s", b"missing"),
    ]
    for index, command in enumerate(commands, 1):
        kv.write(apply_commands(applier, index, MIN_FEATURE_LEVEL, command).batch)
        store.commit()
    applier.hashes.finish_entry(Index(WINDOW_ENTRIES))
    (window,) = applier.hashes.compare([], is_leader=True)
    assert window.crc == 1_924_080_499
