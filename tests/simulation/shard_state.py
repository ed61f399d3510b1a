"""The decoded contents of a store, for checks that examine all streams."""

from durable_streams_cluster.storage.kv import KvView
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

ALL = 10**6
"""A limit that no scan reaches."""


class ShardState:
    """The streams, pins, intents and outbox in one shard's store."""

    def __init__(self, kv: KvView) -> None:
        view = self.view = StreamReader(kv)
        self.streams: dict[StreamRef, StreamMeta] = {}
        for path in view.paths("", "", ALL):
            ref = view.find(path)
            assert ref is not None
            meta = view.meta(ref)
            assert meta is not None
            self.streams[ref] = meta
        self.pins = view.pins(None, ALL)
        self.intents = view.intents(None, ALL)
        self.outbox = view.queued_unpins(None, ALL)
