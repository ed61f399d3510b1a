"""Several state machines as shards, between which a test carries the commands of the fork protocol by hand."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Any

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.group_state import ForkPin
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import IntentStored, Pinned
from durable_streams_cluster.streams.view import StreamView
from durable_streams_proto.slots import SlotMap
from tests.cluster.streams.harness import Machine

SLOTS = SlotMap.even(3)
ALL = 10_000


def path_on(shard: int, name: str) -> str:
    return next(path for number in count() if SLOTS.shard_of(path := f"{name}{number}") == shard)


def create(path: str, body: bytes = b"", source: str | None = None) -> c.Create:
    return c.Create(path, "text/plain", None, None, False, body, c.Fork(source, None, 0) if source else None)


def append(path: str, body: bytes) -> c.Append:
    return c.Append(path, "text/plain", body, False, None, None)


class Shard(Machine):
    """One shard. Every command takes a millisecond."""

    def apply(self, command: c.Command) -> Any:
        self.cluster_ms += 1
        return super().apply(command)

    def snapshot(self, view: StreamView, content_of: Iterable[StreamRef]) -> dict[str, object]:
        return {}  # ``Shards.check`` compares the state, because content may be on other shards.

    @property
    def view(self) -> StreamReader:
        """The stored state, after the current step has been committed."""
        self.end_step()
        return self.store.committed

    def metas(self) -> dict[StreamRef, StreamMeta]:
        view = self.view
        return {ref: meta for ref in self.refs if (meta := view.meta(ref)) is not None}

    def pins(self) -> list[ForkPin]:
        self.end_step()
        pairs = self.kv.scan(ColumnFamily.DATA, keys.pin(0, 0, 0), keys.pin(0, 1, 0))
        return [codecs.decode_pin(value) for _, value in pairs]

    def unaudited_pins(self) -> list[ForkPin]:
        return self.view.unaudited_pins(self.cluster_ms + 1, None, ALL)

    def has_fork(self, pin: ForkPin) -> bool:
        """Answer an audit."""
        intent = self.view.intent(pin.fork_path)
        return pin.fork_ref in self.metas() or (intent is not None and intent.pin.fork_ref == pin.fork_ref)

    def checkpoint(self) -> Shard:
        self.end_step()
        copy = Shard()
        batch = WriteBatch()
        for key, value in self.dump():
            batch.put(ColumnFamily.DATA, key, value)
        copy.kv.write(batch)
        copy.store = StreamStore(copy.kv)
        copy.refs = dict(self.refs)
        copy.cluster_ms = self.cluster_ms
        return copy


class Shards:
    """Three shards, which are new or are restored from ``checkpoints``."""

    def __init__(self, checkpoints: Sequence[Shard] = (), step_length: int = 1) -> None:
        self.all = list(checkpoints) or [Shard(step_length) for _ in range(SLOTS.shard_count)]
        for number, shard in enumerate(self.all):
            shard.apply(c.AssignSlots(number, SLOTS.shard_count, SLOTS.ranges_of(number)))

    def of(self, path: str) -> Shard:
        return self.all[SLOTS.shard_of(path)]

    def of_ref(self, ref: StreamRef) -> Shard:
        return self.all[SLOTS.shard_of_slot(ref.slot)]

    def apply(self, command: c.Command) -> Any:
        """Apply a command on the shard that it addresses."""
        shard = self.of_ref(command.fork_ref) if isinstance(command, c.ConfirmUnpin) else self.of(command.path)
        return shard.apply(command)

    def meta(self, path: str) -> StreamMeta:
        return self.of(path).lookup(path)[1]

    def exists(self, path: str) -> bool:
        return self.of(path).store.find(path) is not None

    def start_fork(self, command: c.Create) -> c.Pin:
        outcome = self.apply(command)
        assert isinstance(outcome, IntentStored)
        return outcome.pin

    def finish_fork(self, pin: c.Pin) -> Any:
        """Send the Pin, apply its answer, and return the outcome of the Complete or the refusal."""
        answer = self.apply(pin)
        if isinstance(answer, Pinned):
            return self.apply(c.CompleteFork(pin.fork_path, pin.fork_ref.id, answer.origin))
        self.apply(c.AbortFork(pin.fork_path, pin.fork_ref.id))
        return answer

    def fork(self, path: str, source: str, body: bytes = b"") -> c.Pin:
        pin = self.start_fork(create(path, body, source))
        self.finish_fork(pin)
        return pin

    def audit(self, pin: ForkPin) -> c.ConfirmPin | c.Unpin:
        """Ask the fork's shard about a pin, and return the command that the source's leader would propose."""
        source = pin.origin.parent.path
        if self.of_ref(pin.fork_ref).has_fork(pin):
            return c.ConfirmPin(source, pin.fork_ref, pin.pinned_ms)
        return c.Unpin(source, pin.fork_ref)

    def settle(self) -> None:
        """Do the leaders' background work until none is left."""
        for shard in self.all:
            for hold in shard.view.group_state().holds:
                shard.apply(c.Release(hold.backup_id, None))
        for shard in self.all:
            for intent in shard.view.intents(None, ALL):
                self.finish_fork(intent.pin)
        for shard in self.all:
            for pin in shard.unaudited_pins():
                self.apply(self.audit(pin))
        while unpins := [unpin for shard in self.all for unpin in shard.view.queued_unpins(None, ALL)]:
            for unpin in unpins:
                self.apply(unpin)
                self.apply(c.ConfirmUnpin(unpin.fork_ref))

    def content(self, ref: StreamRef) -> bytes:
        """Return a stream's bytes from its head, reading each segment on the shard that stores it."""
        view = self.of_ref(ref).view
        meta = view.meta(ref)
        assert meta is not None
        content = b""
        for segment in read.segments(view, ref, meta):
            position = max(segment.lo, meta.head)
            for record in self.of_ref(segment.ref).view.records_after(segment.ref, position):
                if position < segment.hi:
                    assert record.start == position, "inherited data was freed"
                    content += record.between(position, segment.hi).body
                    position = record.end
        assert len(content) == meta.tail - meta.head, "inherited data is missing"
        return content

    def check(self, *, is_settled: bool = False) -> None:
        """Assert that every fork is pinned and readable, and that the fork counts are right."""
        metas = {ref: meta for shard in self.all for ref, meta in shard.metas().items()}
        pins = {pin.fork_ref: pin.origin.parent for shard in self.all for pin in shard.pins()}
        parents = {ref: meta.parent for ref, meta in metas.items() if meta.parent is not None}
        remote = {ref: parent for ref, parent in parents.items() if self.of_ref(ref) is not self.of_ref(parent.ref)}
        assert remote.items() <= pins.items(), "a fork is not pinned"
        assert not is_settled or remote == pins, "a pin has leaked"
        counts = Counter(parent.ref for parent in (parents | pins).values())
        assert counts == {ref: meta.forks for ref, meta in metas.items() if meta.forks}
        for ref, meta in metas.items():
            if not meta.deleted:
                self.content(ref)

    def check_nothing_is_left(self) -> None:
        """Delete every stream, and assert that no key but the applied state remains."""
        self.settle()
        self.check(is_settled=True)
        for shard in self.all:
            for meta in shard.metas().values():
                shard.apply(c.Delete(meta.path))
        self.settle()
        for shard in self.all:
            assert shard.view.group_state().intents == 0
            assert [key for key, _ in shard.dump()] == [keys.APPLIED_STATE]
