"""The order of the applier's checks."""

from msgspec.structs import replace

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryKind
from durable_streams_cluster.replica.apply import Applier
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import FeatureLevels
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.outcomes import SlotNotOwned
from durable_streams_cluster.streams.view import PutGroup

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
