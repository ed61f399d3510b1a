"""The stored chats of ``network_volume``, which are written directly to the store of a stopped node.

The state machine creates every chat and packs most of them. For speed, the chats share a limited number of contents,
whose blocks are compressed only once, and the records of a packed chat are never written.
"""

import contextlib
import time
from pathlib import Path
from random import Random
from typing import NamedTuple

from benchmarks.scenarios.packing import FIRST_WALL_MS, HISTORY_AGE_MS, JSON, MEAN_INTERVAL_MS, read_tokens, report
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.blocks import Block, encode_block
from durable_streams_cluster.streams.commands import Create, Pack, Stamp
from durable_streams_cluster.streams.records import Record, TimedRecord
from durable_streams_cluster.streams.writes import PutBlock, PutRecord

CHAT_APPENDS = 400
"""Tokens per chat, which make about 24 kB."""
UNPACKED_INTERVAL = 100
"""The chats whose number is a multiple of this are too recent to be packed."""
CONTENTS = 499
BATCH_CHATS = 100
FLUSH_CHATS = 10_000
"""Chats between flushes of the memtables, which is about as often as a node flushes."""


class Content(NamedTuple):
    """The data of a chat in three forms."""

    body: bytes
    records: list[TimedRecord]
    block: bytes


def chat_path(number: int) -> str:
    """Return the path of a chat. ``lua/old_chats.lua`` computes the same one."""
    return f"tenants/{number % 9973}/chats/{number}"


def _make_content(number: int, tokens: list[bytes]) -> Content:
    rng = Random(number)
    template = b'{"type":"text-delta","id":"%b","delta":%%b}' % rng.randbytes(8).hex().encode()
    first = rng.randrange(len(tokens) - CHAT_APPENDS)
    records = []
    position = now_ms = 0
    for token in tokens[first : first + CHAT_APPENDS]:
        body = template % token
        position += len(body)
        now_ms += round(rng.expovariate(1 / MEAN_INTERVAL_MS))
        records.append(TimedRecord(Record(position, body), now_ms, FIRST_WALL_MS + now_ms))
    body = b"".join(timed.record.load().body for timed in records)
    return Content(body, records, encode_block(Block.from_records(records)))


def _stage_chat(store: StreamStore, batch: WriteBatch, number: int, content: Content) -> None:
    path = chat_path(number)
    is_packed = number % UNPACKED_INTERVAL != 0
    start_ms = 0 if is_packed else HISTORY_AGE_MS - 60_000
    stamp = Stamp(start_ms, FIRST_WALL_MS + start_ms)
    writes = state_machine.apply(store, Create(path, JSON, None, None, False, content.body, None), stamp).writes
    store.stage(batch, [write for write in writes if not isinstance(write, PutRecord)])
    ref = store.find(path)
    assert ref is not None
    if not is_packed:
        puts = [
            PutRecord(ref, record.load(), start_ms + at, start_ms + wall_ms) for record, at, wall_ms in content.records
        ]
        store.stage(batch, puts)
        return
    for write in state_machine.apply(store, Pack(path, ref.id, 0, len(content.body), content.block), stamp).writes:
        if isinstance(write, PutBlock):  # Staging it would also delete the records, which do not exist.
            batch.put(ColumnFamily.DATA, keys.extent(ref.slot, store.committed.epoch, ref.id, write.end), write.block)
        else:
            store.stage(batch, [write])


def load_history(data_dir: Path, max_chats: int, max_seconds: float) -> int:
    """Add chats to the store in ``data_dir``, and return their number."""
    tokens = read_tokens()
    contents = [_make_content(number, tokens) for number in range(CONTENTS)]
    deadline = time.monotonic() + max_seconds
    chats = 0
    with contextlib.closing(RocksKv.open(data_dir, memory_budget=1024 * MIB)) as kv:
        store = StreamStore(kv)
        applied = store.applied
        while chats < max_chats and time.monotonic() < deadline:
            batch = WriteBatch()
            for number in range(chats, chats + BATCH_CHATS):
                _stage_chat(store, batch, number, contents[number % CONTENTS])
            store.finish(batch, applied.index, applied.term, HISTORY_AGE_MS, feature_level=applied.feature_level)
            kv.write(batch)
            store.commit()
            chats += BATCH_CHATS
            if chats % FLUSH_CHATS == 0:
                kv.flush()
                kv.check_health()
                report(f"loaded {chats:,} chats")
        kv.flush()
    return chats


def finish_compactions(data_dir: Path, memory_budget: int) -> None:
    """Run the compactions that a node with this budget would start, so that no copy of the store repeats them."""
    with contextlib.closing(RocksKv.open(data_dir, memory_budget=memory_budget)) as kv:
        while True:
            kv.check_health()
            before_s = time.process_time()
            time.sleep(2)
            if time.process_time() - before_s < 0.05:
                return
