"""Random commands checked against a simple model, in which a fork is a copy and a page is a list slice."""

from dataclasses import dataclass, field
from itertools import cycle, pairwise

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import (
    Appended,
    Created,
    Deleted,
    ForkRejected,
    ForkSourceDeleted,
    ForkSourceMissing,
    NotFound,
    SoftDeleted,
    StreamClosed,
    Trimmed,
)
from durable_streams_cluster.streams.read import OffsetStatus
from tests.cluster.streams.harness import Machine

PATHS = st.sampled_from(["a", "b", "c", "d", "e"])
OWNERS = st.sampled_from([None, "x", "y"])
BODIES = st.binary(min_size=1, max_size=5)
BODY_AND_OWNER = st.tuples(BODIES, OWNERS)
"""The initial body and the owner of a fork."""
PICK = st.integers(0, 1_000)


@dataclass
class Model:
    """The model of one stream: its bytes, and the offset of each append boundary."""

    data: bytes = b""
    offsets: dict[int, Offset] = field(default_factory=lambda: {0: START})
    head: int = 0
    closed: bool = False
    deleted: bool = False
    source: Model | None = None
    forks: int = 0
    compacted: list[tuple[int, bytes]] = field(default_factory=list)
    """The end position and body of each record that survived compaction."""
    compacted_upto: int = 0
    """The end position of the compacted prefix."""

    @property
    def tail(self) -> Offset:
        return self.offsets[len(self.data)]

    def appends(self) -> list[tuple[int, bytes]]:
        """Return the end position and body of each readable append."""
        own = [
            (end, self.data[start:end]) for start, end in pairwise(sorted(self.offsets)) if end > self.compacted_upto
        ]
        return [*self.compacted, *own]

    def offset_at(self, position: int) -> Offset:
        """Return the offset of a position. Compacted records take the generation of the data that they replaced."""
        return Offset(self.offsets[min(end for end in self.offsets if end >= position)].generation, position)


class StreamsMachine(RuleBasedStateMachine):
    """Each rule checks its outcome, and the invariants read every stream from every offset it has issued."""

    @initialize(step_length=st.sampled_from([1, 2, 7, None]))
    def set_up(self, step_length: int | None) -> None:
        self.machine = Machine(step_length)
        self.streams: dict[str, Model] = {}
        self.deleted_offsets: dict[str, dict[Offset, bytes]] = {}
        """By path, the offsets of deleted streams and the data that preceded each offset."""

    def record_append(self, model: Model, body: bytes, offset: Offset) -> None:
        if body:
            assert str(offset) > str(model.tail), "offsets must increase lexicographically (PROTOCOL 8)"
            model.data += body
            model.offsets[len(model.data)] = offset
        assert offset == model.tail

    @rule(path=PATHS, body=BODIES | st.just(b""), closed=st.booleans(), owner=OWNERS)
    def create(self, path: str, body: bytes, closed: bool, owner: str | None) -> None:
        outcome = self.machine.apply(c.Create(path, "text/plain", None, None, closed, body, None, owner=owner))
        existing = self.streams.get(path)
        if existing is None:
            assert isinstance(outcome, Created)
            assert not outcome.existed
            model = self.streams[path] = Model(closed=closed)
            self.record_append(model, body, outcome.next_offset)
            assert all(str(outcome.next_offset) > str(old) for old in self.deleted_offsets.get(path, ()) if body)
        elif existing.deleted:
            assert outcome == SoftDeleted()
        elif isinstance(outcome, Created):
            assert outcome.existed
            assert (existing.closed, existing.source) == (closed, None)
            assert outcome.next_offset == existing.tail

    @rule(path=PATHS, body=BODIES | st.just(b""), close=st.booleans())
    def append(self, path: str, body: bytes, close: bool) -> None:
        outcome = self.machine.apply(c.Append(path, "text/plain", body, close or not body, None, None))
        existing = self.streams.get(path)
        if existing is None:
            assert outcome == NotFound()
        elif existing.deleted:
            assert outcome == SoftDeleted()
        elif existing.closed and body:
            assert outcome == StreamClosed(existing.tail)
        else:
            assert isinstance(outcome, Appended)
            self.record_append(existing, body, outcome.next_offset)
            existing.closed = existing.closed or close or not body
            assert outcome.closed == existing.closed

    @rule(path=PATHS, bodies=st.lists(BODIES, min_size=1, max_size=4))
    def append_batch(self, path: str, bodies: list[bytes]) -> None:
        outcomes = self.machine.apply_run([c.Append(path, "text/plain", body, False, None, None) for body in bodies])
        existing = self.streams.get(path)
        for body, outcome in zip(bodies, outcomes, strict=True):
            if existing is None:
                assert outcome == NotFound()
            elif existing.deleted:
                assert outcome == SoftDeleted()
            elif existing.closed:
                assert outcome == StreamClosed(existing.tail)
            else:
                assert isinstance(outcome, Appended)
                self.record_append(existing, body, outcome.next_offset)
        if existing is not None:
            assert self.machine.lookup(path)[1].tail_offset == existing.tail

    @rule(path=PATHS, source=PATHS, pick=PICK, sub_offset=st.integers(0, 6), at_tail=st.booleans(), own=BODY_AND_OWNER)
    def fork(
        self, path: str, source: str, pick: int, sub_offset: int, at_tail: bool, own: tuple[bytes, str | None]
    ) -> None:
        body, owner = own
        original = self.streams.get(source)
        offset = None
        position = 0
        if original is not None:
            position = len(original.data)
            if not at_tail:
                position = sorted(original.offsets)[pick % len(original.offsets)]
                offset = original.offsets[position]
        fork = c.Fork(source, offset, sub_offset)
        first = body if pick % 3 == 0 else b""
        outcome = self.machine.apply(c.Create(path, "text/plain", None, None, False, first, fork, owner=owner))
        if path in self.streams:
            assert isinstance(outcome, SoftDeleted) == self.streams[path].deleted
            return
        if original is None:
            assert outcome == ForkSourceMissing()
        elif original.deleted:
            assert outcome == ForkSourceDeleted()
        elif (
            sub_offset > self.bytes_to_boundary(original, position)
            or position < original.head
            or (position < original.compacted_upto and (position or sub_offset))
        ):
            assert isinstance(outcome, ForkRejected)
        else:
            self.record_fork(path, original, position + sub_offset, first, outcome)

    def bytes_to_boundary(self, model: Model, position: int) -> int:
        """Return the number of bytes from ``position`` to the next append boundary."""
        return next((end - position for end in sorted(model.offsets) if end > position), 0)

    def record_fork(self, path: str, original: Model, cut: int, own: bytes, outcome: object) -> None:
        assert isinstance(outcome, Created)
        inherited = {end: offset for end, offset in original.offsets.items() if end <= cut}
        model = Model(original.data[:cut], inherited, original.head, source=original)
        if cut:
            model.compacted = original.compacted
            model.compacted_upto = original.compacted_upto
        original.forks += 1
        self.streams[path] = model
        if cut not in inherited:  # A fork point inside an append gets a new offset in that append's generation.
            after = next(offset for end, offset in sorted(original.offsets.items()) if end > cut)
            model.offsets[cut] = Offset(after.generation, cut)
        self.record_append(model, own, outcome.next_offset)

    @rule(path=PATHS, pick=PICK, off=st.integers(0, 2))
    def trim(self, path: str, pick: int, off: int) -> None:
        existing = self.streams.get(path)
        if existing is None:
            return
        position = sorted(existing.offsets)[pick % len(existing.offsets)] + off
        ref, _ = self.machine.lookup(path)
        outcome = self.machine.apply(c.Trim(path, ref.id, position))
        if not existing.deleted and (position in existing.offsets or position < existing.compacted_upto):
            existing.head = max(existing.head, position)
        assert outcome == (SoftDeleted() if existing.deleted else Trimmed(self.machine.lookup(path)[1].head_offset))

    @rule(path=PATHS, pick=PICK, keeps=st.lists(st.integers(0, 5), min_size=1, max_size=4), moves=st.booleans())
    def compact(self, path: str, pick: int, keeps: list[int], moves: bool) -> None:
        """Keep a suffix of each append. The state machine does not interpret the surviving bytes."""
        existing = self.streams.get(path)
        if existing is None:
            return
        self.append_batch(path, [b"some", b"more"])
        ref, meta = self.machine.lookup(path)
        candidates = [end for end in existing.offsets if existing.head < end and existing.compacted_upto <= end]
        choice = sorted(candidates if candidates and pick % 4 else [-1, *existing.offsets])
        upto = choice[pick % len(choice)]
        head = last_end = existing.compacted_upto if moves else 0
        records = list[c.CompactedRecord]()
        for (end, body), keep in zip(existing.appends(), cycle(keeps)):
            if keep and existing.head < end <= upto:
                last_end = max(end, last_end + 1)
                records.append(c.CompactedRecord(last_end, body[-keep:]))
        if last_end > upto:
            return
        draft = 0
        for part in range(pick % 4):
            self.machine.apply(
                c.Compact(path, ref.id, draft, tuple(records[part : part + 1]), base_prefix_id=meta.compacted_prefix_id)
            )
            current_draft = self.machine.lookup(path)[1].draft
            draft = current_draft.id if current_draft is not None else 0
        self.machine.apply(
            c.Compact(path, ref.id, draft, tuple(records[pick % 4 :]), upto, 1, head, meta.compacted_prefix_id)
        )
        is_compactable = not (existing.deleted or existing.forks or existing.source)
        reaches_tail = upto < len(existing.data) or upto in [record.end for record in records[pick % 4 :]]
        if is_compactable and upto in candidates and head < upto and reaches_tail:
            existing.compacted = [(record.end, record.body) for record in records]
            existing.compacted_upto = upto
            existing.head = max(existing.head, head)
            assert self.machine.lookup(path)[1].draft is None
            assert meta.compacted_prefix != self.machine.lookup(path)[1].compacted_prefix

    @rule(path=PATHS)
    def delete(self, path: str) -> None:
        outcome = self.machine.apply(c.Delete(path))
        existing = self.streams.get(path)
        if existing is None:
            assert outcome == NotFound()
        elif existing.deleted:
            assert outcome == SoftDeleted()
        else:
            assert outcome == Deleted(soft=existing.forks > 0)
            existing.deleted = True
            self.collect(path)

    def collect(self, path: str) -> None:
        """Drop a deleted stream that has no forks, and then its source if no other fork references it."""
        model = self.streams[path]
        if not model.deleted or model.forks:
            return
        offsets = self.deleted_offsets.setdefault(path, {})
        offsets.update({offset: model.data[:end] for end, offset in model.offsets.items() if end})
        del self.streams[path]
        if model.source is not None:
            model.source.forks -= 1
            self.collect(next(name for name, other in self.streams.items() if other is model.source))

    @rule()
    def end_step(self) -> None:
        self.machine.end_step(check_all_content=True)

    @invariant()
    def every_offset_reads_what_follows_it(self) -> None:
        for path, model in self.streams.items():
            ref, meta = self.machine.lookup(path)
            assert (meta.deleted, meta.closed, meta.forks) == (model.deleted, model.closed, model.forks)
            assert meta.head == model.head
            forks = [fork.parent for fork in map(self.machine.store.meta, self.machine.refs) if fork and fork.parent]
            needed = [parent.pinned_upto for parent in forks if parent.ref == ref]
            assert meta.pinned_upto == max(needed, default=0)
            assert not meta.deleted or meta.own_data_bytes <= max(p.retained_bytes for p in forks if p.ref == ref)
            freed_upto = max(meta.freed, meta.own_start)
            if meta.forks:
                freed_upto = max(freed_upto, meta.pinned_upto, *(gap.upto for gap in meta.gaps))
            assert freed_upto >= (meta.tail if meta.deleted else meta.head), "unneeded records must be freed"
            assert meta.tail_offset == model.tail
            if meta.deleted:
                continue  # Only its forks can read it.
            texts = [str(model.offsets[end]) for end in sorted(model.offsets)]
            assert texts == sorted(set(texts)), "offsets must be unique and sort in stream order"
            for end, offset in model.offsets.items():
                if end < model.head:
                    assert self.machine.locate(path, offset) is OffsetStatus.GONE, f"{path} {offset}"
                    continue
                assert self.machine.locate(path, offset) is OffsetStatus.BOUNDARY, f"{path} {offset}"
                read = self.machine.read(path, offset)
                assert read == [(model.offset_at(after), body) for after, body in model.appends() if after > end]

    @invariant()
    def deleted_streams_and_offsets_are_gone(self) -> None:
        for path in self.machine.paths:
            assert (self.machine.store.find(path) is not None) == (path in self.streams)
        for path, offsets in self.deleted_offsets.items():
            if path in self.streams:
                model = self.streams[path]
                for offset, before in offsets.items():
                    own = offset in model.offsets.values()
                    assert own or self.machine.locate(path, offset) is not OffsetStatus.BOUNDARY, f"{path} {offset}"
                    same = model.data[: offset.position] == before
                    assert same or not own, f"{path} {offset} now refers to different data"

    def teardown(self) -> None:
        if hasattr(self, "machine"):
            self.machine.end_step(check_all_content=True)
            for path in list(self.streams):
                self.machine.apply(c.Delete(path))
            self.machine.end_step()
            assert len(self.machine.dump()) <= 1, "only the counters may remain after deleting all streams"


TestStreams = StreamsMachine.TestCase
TestStreams.settings = settings(max_examples=settings().max_examples * 3 // 5, stateful_step_count=25, deadline=None)
