"""Checks of the stored keys, and the features that they show a split to have covered."""

from collections import Counter
from collections.abc import Iterator

from durable_streams_cluster.features.yjs.paths import LOG_PREFIX
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.usage import ZERO_USAGE, OwnerUsage, stream_usage
from durable_streams_proto.slots import SlotMap
from tests.simulation.shard_state import ALL
from tests.simulation.sharding.pins import check_pins
from tests.simulation.split.deployment import FullDeployment

PERMANENT_STREAMS = ("__ds/directory", "__ds/revocations", "__ds/signing-key")
"""The path prefixes of the internal streams that no request deletes."""
STREAM_PREFIX_BYTES = len(keys.stream_range(0, 0, 0)[0])


def check_stores(deployment: FullDeployment) -> None:
    """Check the pins, the stream IDs, the totals of each shard, and the old prefixes that it reports."""
    states = deployment.states()
    assert list(check_pins(states)) == []
    stream_ids = [ref.id for state in states for ref in state.streams]
    assert len(stream_ids) == len(set(stream_ids)), "two streams have the same ID"
    for state in states:
        usage: dict[str, OwnerUsage] = {}
        for meta in state.streams.values():
            if meta.owner is not None and not meta.deleted:
                usage[meta.owner] = usage.get(meta.owner, ZERO_USAGE) + stream_usage(meta)
        assert dict(state.view.list_usage("", ALL)) == usage
        group = state.view.group_state()
        bucket = state.view.bucket_state()
        assert group.streams + group.internal_streams == sum(not meta.deleted for meta in state.streams.values())
        assert group.intents == len(state.intents)
        inherited = [row for row in state.view.object_rows(0) if row.is_live and row.prefix != bucket.claim.prefix]
        assert bucket.inherited_objects == len(inherited)
        assert {row.prefix for row in inherited} <= set(bucket.old_prefixes)


def find_retained_data(deployment: FullDeployment) -> Iterator[str]:
    """Describe every key and object that must not remain after all streams have been deleted."""
    for shard, (kv, state) in enumerate(zip(deployment.stores, deployment.states(), strict=True)):
        epoch = state.view.epoch
        allowed = {keys.APPLIED_STATE, keys.MEMBERSHIP, keys.INSTALL_EPOCHS, keys.bucket_state(epoch)}
        allowed_ranges = [keys.session_range()]
        for ref, meta in state.streams.items():
            if meta.path.startswith(PERMANENT_STREAMS):
                allowed |= {keys.path(ref.slot, epoch, meta.path), keys.listing(meta.path, epoch)}
                allowed_ranges.append(keys.stream_range(ref.slot, epoch, ref.id))
        for row in state.view.object_rows(0):
            if not row.is_live:  # The row of a heartbeat or of a deleted object.
                allowed.add(keys.object_row(epoch, row.number))
        for key, _ in kv.scan(ColumnFamily.DATA, b"", b"\xff"):
            if key not in allowed and not any(start <= key < end for start, end in allowed_ranges):
                yield f"shard {shard} retains the key {key!r}"
        bucket = state.view.bucket_state()
        if bucket.live_objects or bucket.live_bytes or bucket.inherited_objects:
            yield f"shard {shard} still counts objects: {bucket}"


def measure_coverage(deployment: FullDeployment, new_slots: SlotMap) -> Counter[str]:
    """Count the features in the stores that are about to be split. Absent features have a count of zero."""
    coverage = Counter[str]()
    states = deployment.states()
    streams = {ref: meta for state in states for ref, meta in state.streams.items()}
    for state, pairs in zip(states, deployment.snapshots(), strict=True):
        coverage["pin"] += len(state.pins)
        coverage["pending intent"] += len(state.intents)
        coverage["pending unpin"] += len(state.outbox)
        coverage["object of an earlier split"] += state.view.bucket_state().inherited_objects
        for key, _ in pairs:
            kind = key[:1] + key[STREAM_PREFIX_BYTES : STREAM_PREFIX_BYTES + 1]
            coverage["chunked record"] += kind == b"SR" and keys.is_chunk(key)
            coverage["packed block"] += kind == b"SX"
            coverage["cold extent"] += kind == b"SY"
    for meta in streams.values():
        coverage["closed stream"] += meta.closed
        coverage["user metadata"] += meta.user_metadata_bytes > 0
        coverage["compacted Yjs document"] += meta.path.startswith(LOG_PREFIX) and meta.compacted_prefix is not None
        chain = [meta]
        while (parent := chain[-1].parent) is not None:
            chain.append(streams[parent.ref])
        old, new = ([slots.shard_of(link.path) for link in chain] for slots in (deployment.slots, new_slots))
        if len(chain) == 1 or old[0] != old[1]:
            continue
        coverage["fork that stays with its source but not with all ancestors"] += new[0] == new[1] and len(set(new)) > 1
        if new[0] == new[1]:
            continue
        source = chain[1]
        coverage[f"separated fork of {meta.content_type}"] += 1
        coverage["separated fork with four ancestors"] += len(chain) > 4
        coverage["separated fork with an ancestor on its own shard"] += new[0] in new[2:]
        coverage["separated fork of a fork across shards"] += len(set(old)) > 1
        coverage["separated soft-deleted fork"] += meta.deleted
        coverage["separated soft-deleted source"] += source.deleted
        coverage["separated trimmed source"] += source.head > meta.head
        coverage["separated compacted source"] += source.compacted_prefix is not None
        coverage["separated cold source"] += source.cold_upto > 0
    return coverage
