"""A harness that runs the stream state machine on an in-memory store, directly or from scripts.

Commands are committed in steps of configurable length. The script commands are (placeholders in capitals):

- ``create PATH type= ttl= expires= closed from= at= sub= default_ttl= max= owner=`` and ``append PATH type= close seq=
  producer=ID/EPOCH/SEQ match=OFFSET``. The following lines are the body; ``size=N`` generates N bytes instead.
- ``delete PATH``, ``touch PATH``, ``expire PATH seen=MS`` and ``reschedule PATH``. ``id=`` overrides the stream ID.
- ``compact PATH draft= upto= head= base=``, followed by one ``END BODY`` line per surviving record.
- ``trim PATH POSITION`` trims. ``trim_position PATH bytes= before=MS`` prints where retention would trim.
- ``clock cluster= wall=`` sets the timestamps of later commands; ``+5`` is relative.
- ``read PATH from=OFFSET``, ``locate PATH OFFSET...``, ``show PATH``, ``producer PATH ID``, ``group`` and ``usage``
  print state.
- ``batches PATH ID EPOCH FROM TO`` appends a one-byte producer batch for each sequence number.
- ``chain FIRST NAME COUNT`` creates a chain of forks with one append each. ``delete_chain NAME FROM TO`` deletes them.
- ``recover jitter=N`` simulates an unsafe recovery.
- ``disk`` ends the step and prints the number of stored keys of each kind.

Offsets are written without leading zeros: ``1_5``.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import compaction, forks, generations, json_mode, retention, state_machine
from durable_streams_cluster.streams import read as reading
from durable_streams_cluster.streams.append import apply_appends
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import ForkUnresolved, Outcome, RetryableRejection
from durable_streams_cluster.streams.producers import state_size
from durable_streams_cluster.streams.task_index import TaskIndex, indexes_of, indexes_of_metadata
from durable_streams_cluster.streams.usage import LEASE_OVERHEAD_BYTES, OwnerUsage
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import PutGroup, PutMeta, PutPath, PutProducer, Write
from tests.support.datadriven import Command
from tests.support.generators import run_to_completion

FULL_KEY_RANGE = (b"", b"\xff" * 40)
SHORT_TYPES = {"json": "application/json", "text": "text/plain", "bytes": "application/octet-stream"}


def parse(text: str) -> Offset:
    """Parse an offset in script notation, such as ``1_5``."""
    generation, _, position = text.partition("_")
    return Offset(int(generation), int(position))


class Machine:
    """A state machine and store that commit every ``step_length`` commands, or only on request if it is None."""

    def __init__(self, step_length: int | None = 1) -> None:
        self.kv = MemoryKv()
        self.store = StreamStore(self.kv)
        self.cluster_ms = 1_000
        self.wall_ms = generations.SEED_EPOCH_MS  # Generations and stream IDs start at 1.
        self.woken: list[str] = []
        self._step_length = step_length
        self._batch = WriteBatch()
        self._commands_in_step = self.applied = 0
        self.paths: dict[str, None] = {}
        self.refs: dict[StreamRef, None] = {}
        self._changed: dict[StreamRef, None] = {}
        self.producers: dict[tuple[StreamRef, str], None] = {}

    def apply(self, command: c.Command) -> Outcome | RetryableRejection:
        """Apply a command, stage its writes, check the metadata invariants, and end the step if it is full.

        A fork is resolved if the state machine asks for that, as the stream service would do.
        """
        applied = state_machine.apply(self.store, command, self._stamp())
        if isinstance(applied.outcome, ForkUnresolved) and isinstance(command, c.Create) and command.fork is not None:
            resolved = run_to_completion(forks.resolve_fork_point(self.store, command.fork, forks.ScanCache()))
            applied = state_machine.apply(self.store, replace(command, resolved_fork=resolved), self._stamp())
        self._stage(tuple(applied.writes), applied.changed_paths)
        return applied.outcome

    def apply_run(self, commands: list[c.Append]) -> Sequence[Outcome | RetryableRejection]:
        """Apply consecutive appends to one path as a batch."""
        outcomes, writes, _ = apply_appends(self.store, commands, self._stamp())
        self._stage(tuple(writes), [commands[0].path] if writes else [])
        return outcomes

    def _stamp(self) -> c.Stamp:
        return c.Stamp(self.cluster_ms, self.wall_ms)

    def _stage(self, writes: tuple[Write, ...], changed_paths: Iterable[str]) -> None:
        self.store.stage(self._batch, writes)
        self.woken = list(changed_paths)
        for write in writes:
            match write:
                case PutMeta(ref, meta):
                    meta.check()
                    self.refs[ref] = self._changed[ref] = None
                case PutPath(path, _):
                    self.paths[path] = None
                case PutProducer(ref, producer_id, _):
                    self.producers[ref, producer_id] = None
        self.applied += 1
        self._commands_in_step += 1
        if self._step_length is not None and self._commands_in_step >= self._step_length:
            self.end_step()

    def end_step(self, *, check_all_content: bool = False) -> None:
        """Commit the staged writes, and assert that the cached view and a reopened store match the staged state."""
        content_of = self.refs if check_all_content else self._changed
        staged = self.snapshot(self.store, content_of)
        self.store.finish(self._batch, self.applied, 1, self.cluster_ms)
        self.kv.write(self._batch)
        self.store.commit()
        self._batch = WriteBatch()
        self._commands_in_step = 0
        assert self.snapshot(self.store.committed, content_of) == staged, "the cached view differs from the staged one"
        assert self.snapshot(StreamReader(self.kv), content_of) == staged, "the disk differs from the cached view"
        self._changed.clear()
        usage = self.compute_usage()
        assert dict(StreamReader(self.kv).list_usage("", len(usage) + 1)) == usage, "the stored usage is wrong"
        assert {owner: self.store.committed.usage(owner) for owner in usage} == usage
        self._check_task_indexes()

    def _check_task_indexes(self) -> None:
        view = self.store.committed
        expected = {
            (index, ref, meta.path)
            for ref in self.refs
            if (meta := view.meta(ref)) is not None
            for index in (*indexes_of(meta), *indexes_of_metadata(view.user_metadata(ref)))
        }
        stored = {
            (index, ref, path)
            for index in TaskIndex
            for ref, path in view.task_streams(index, None, len(self.refs) + 1).items()
        }
        assert stored == expected, "the task indexes are wrong"

    def compute_usage(self) -> dict[str, OwnerUsage]:
        """Recompute each owner's usage from the stored records."""
        totals: dict[str, OwnerUsage] = {}
        for ref in self.refs:
            meta = self.store.meta(ref)
            if meta is not None and meta.owner is not None and not meta.deleted:
                charged_from = max(meta.own_start, meta.freed, min(meta.head, meta.pinned_upto))
                starts = [max(charged_from, start) for start in (0, *(gap.upto for gap in meta.gaps))]
                ends = [*(gap.after for gap in meta.gaps), meta.tail]
                records = [
                    record
                    for start, end in zip(starts, ends, strict=True)
                    for record in takewhile(lambda r: r.end <= end, self.store.records_after(ref, start))  # noqa: B023
                ]
                if meta.compacted_prefix is not None:
                    records += self.store.records_after(compaction.prefix_ref(ref, meta.compacted_prefix), 0)
                producer_bytes = sum(state_size(name) for stream, name in self.producers if stream == ref)
                metadata = self.store.user_metadata(ref)
                other_bytes = producer_bytes + (len(metadata.json) if metadata is not None else 0)
                other_bytes += meta.parent.retained_bytes if meta.parent is not None else 0
                for lease in meta.leases:
                    other_bytes += LEASE_OVERHEAD_BYTES + len(self.store.final_message(ref, lease.producer_id))
                stream_usage = OwnerUsage(1, sum(len(record.body) for record in records) + other_bytes)
                totals[meta.owner] = totals.get(meta.owner, OwnerUsage()) + stream_usage
        return totals

    def snapshot(self, view: StreamView, content_of: Iterable[StreamRef]) -> dict[str, object]:
        """Return the view's state for every stream ever created, with the records of those in ``content_of``."""
        metas = {ref: view.meta(ref) for ref in self.refs}
        state = view.group_state()
        assert state.streams + state.internal_streams == sum(not meta.deleted for meta in metas.values() if meta)
        return {
            "group": state,
            "paths": {path: view.find(path) for path in self.paths},
            "metas": metas,
            "user metadata": {ref: view.user_metadata(ref) for ref in self.refs},
            # A view may still show the producers of a deleted stream, whose ID is never reused.
            "producers": {key: view.producer(*key) for key in self.producers if (m := metas[key[0]]) and not m.deleted},
            "content": {
                ref: [(r.end, r.load().body) for r in reading.records(view, ref, meta, meta.head)]
                for ref in content_of
                if (meta := metas[ref]) is not None and not meta.deleted
            },
        }

    def dump(self) -> list[tuple[bytes, bytes]]:
        """Return every key and value of the data family."""
        return list(self.kv.scan(ColumnFamily.DATA, *FULL_KEY_RANGE))

    def lookup(self, path: str) -> tuple[StreamRef, StreamMeta]:
        """Return the stream at ``path``, even if it is soft-deleted."""
        ref = self.store.find(path)
        meta = self.store.meta(ref) if ref is not None else None
        assert ref is not None, f"no stream at {path}"
        assert meta is not None
        return ref, meta

    def read(self, path: str, start: Offset) -> list[tuple[Offset, bytes]]:
        """Return the end offset and body of each append after ``start``, which must be an append boundary."""
        ref, meta = self.lookup(path)
        appends = []
        for record in reading.records(self.store, ref, meta, start.position):
            appends += [(meta.offset_at(end), body) for end, body in zip(record.ends, record.appends, strict=True)]
        return appends

    def locate(self, path: str, offset: Offset) -> reading.OffsetStatus:
        """Classify an offset of the stream at ``path``."""
        ref, meta = self.lookup(path)
        return reading.classify_offset(self.store, ref, meta, offset)


class Script(Machine):
    """A ``Machine`` that runs the commands of a script."""

    def handle(self, command: Command) -> str:
        """Run one script command and return its output."""
        return "\n".join(getattr(self, f"do_{command.name}")(command))

    def do_create(self, command: Command) -> Iterator[str]:
        closed = command.flag("closed")
        path = command.word()
        kind = _type(command)
        fork = None
        if command.has("from"):
            at = parse(command.text("at")) if command.has("at") else None
            fork = c.Fork(command.text("from"), at, command.number("sub", 0))
        ttl_s = _optional(command, "ttl")
        expires_at_ms = _optional(command, "expires")
        policy_defaults = _optional(command, "default_ttl"), _optional(command, "max")
        owner = command.text("owner") if command.has("owner") else None
        create = c.Create(path, kind, ttl_s, expires_at_ms, closed, _body(command, kind), fork, *policy_defaults, owner)
        yield format_outcome(self.apply(create))

    def do_append(self, command: Command) -> Iterator[str]:
        close = command.flag("close")
        path = command.word()
        kind = _type(command)
        producer = None
        if command.has("producer"):
            producer_id, epoch, seq = command.text("producer").split("/")
            producer = c.Producer(producer_id, int(epoch), int(seq))
        seq_bytes = command.text("seq").encode("latin-1") if command.has("seq") else None
        body = _body(command, kind)
        if_match = parse(command.text("match")) if command.has("match") else None
        outcome = self.apply(c.Append(path, kind, body, close, seq_bytes, producer, if_match))
        yield format_outcome(outcome) + (" woken" if self.woken else "")

    def do_delete(self, command: Command) -> Iterator[str]:
        yield format_outcome(self.apply(c.Delete(command.word()))) + (" woken" if self.woken else "")

    def do_touch(self, command: Command) -> Iterator[str]:
        path = command.word()
        yield format_outcome(self.apply(c.Touch(path, self._id(command, path))))

    def do_expire(self, command: Command) -> Iterator[str]:
        path = command.word()
        yield format_outcome(self.apply(c.Expire(path, self._id(command, path), command.number("seen"))))

    def do_reschedule(self, command: Command) -> Iterator[str]:
        path = command.word()
        yield format_outcome(self.apply(c.RescheduleExpiry(path, self._id(command, path))))

    def do_trim(self, command: Command) -> Iterator[str]:
        path = command.word()
        yield format_outcome(self.apply(c.Trim(path, self._id(command, path), int(command.word()))))

    def do_trim_position(self, command: Command) -> Iterator[str]:
        self.end_step()
        ref, meta = self.lookup(command.word())
        view = self.store.committed
        if command.has("bytes"):
            yield str(retention.trim_position_by_size(view, ref, meta, command.number("bytes")))
        if command.has("before"):
            yield str(run_to_completion(retention.trim_position_by_age(view, ref, meta, command.number("before"))))

    def do_compact(self, command: Command) -> Iterator[str]:
        path = command.word()
        draft = command.number("draft", 0)
        upto = command.number("upto", 0)
        head = command.number("head", 0)
        records = tuple(
            c.CompactedRecord(int(end), body.encode()) for end, body in map(str.split, command.input.splitlines())
        )
        base = command.number("base", self.lookup(path)[1].compacted_prefix_id)
        compact = c.Compact(path, self._id(command, path), draft, records, upto, self.cluster_ms, head, base)
        yield format_outcome(self.apply(compact))

    def do_clock(self, command: Command) -> Iterator[str]:
        for name in ("cluster", "wall"):
            if command.has(name):
                text = command.text(name)
                base = getattr(self, f"{name}_ms") if text.startswith("+") else 0
                setattr(self, f"{name}_ms", base + int(text))
        yield f"cluster={self.cluster_ms} wall={self.wall_ms}"

    def do_read(self, command: Command) -> Iterator[str]:
        path = command.word()
        start = parse(command.text("from")) if command.has("from") else self.lookup(path)[1].head_offset
        status = self.locate(path, start)
        if status is not reading.OffsetStatus.BOUNDARY:
            yield status.name
            return
        _, meta = self.lookup(path)
        for offset, body in self.read(path, start):
            text = repr(body)[1:] if len(body) < 60 else f"{len(body)} bytes"
            yield f"{format_offset(offset)} {text}"
        yield f"up to {format_offset(meta.tail_offset)}{' closed' if meta.closed else ''}"

    def do_locate(self, command: Command) -> Iterator[str]:
        path = command.word()
        for text in command.words():
            yield f"{text} {self.locate(path, parse(text)).name}"

    def do_show(self, command: Command) -> Iterator[str]:
        path = command.word()
        ref = self.store.find(path)
        if ref is None:
            yield "nothing"
            return
        _, meta = self.lookup(path)
        spans = ",".join(f"{generation.number}@{generation.start}" for generation in meta.generations) or "none"
        parts = [f"id={ref.id} tail={format_offset(meta.tail_offset)} generations={spans} touched={meta.touched_at}"]
        parts += [name for name in ("awaits_first_append", "closed", "deleted") if getattr(meta, name)]
        if meta.parent is not None:
            parts.append(f"parent={meta.parent.path}@{meta.parent.fork_position} depth={len(meta.parent.lineage)}")
        for name in (
            "head",
            "freed",
            "max_bytes",
            "forks",
            "producer_bytes",
            "stream_seq",
            "ttl_s",
            "expires_at_ms",
            "expiry_due",
        ):
            if getattr(meta, name):
                parts.append(f"{name}={getattr(meta, name)}")
        if meta.compacted_prefix is not None:
            parts.append(f"prefix={meta.compacted_prefix}")
        if meta.draft is not None:
            parts.append(f"draft={meta.draft}")
        if meta.gaps:
            parts.append(f"gaps={','.join(f'{gap.after}-{gap.upto}' for gap in meta.gaps)}")
        yield " ".join(parts)

    def do_producer(self, command: Command) -> Iterator[str]:
        ref, _ = self.lookup(command.word())
        state = self.store.producer(ref, command.word())
        yield (
            "unknown"
            if state is None
            else f"epoch={state.epoch} seq={state.seq} ends={len(state.distances.split()) + 1}"
        )

    def do_group(self, _: Command) -> Iterator[str]:
        state = self.store.group_state()
        yield f"next_stream_id={state.next_stream_id} generation_floor={state.generation_floor}"

    def do_usage(self, _: Command) -> Iterator[str]:
        self.end_step()
        for owner, usage in self.store.committed.list_usage("", 100):
            yield f"{owner}: {usage.streams} streams, {usage.stored_bytes} bytes"

    def do_recover(self, command: Command) -> Iterator[str]:
        state = generations.skip_lost_generations(self.store.group_state(), command.number("jitter"))
        self.store.stage(self._batch, [PutGroup(state)])
        yield f"generation_floor={state.generation_floor}"

    def do_batches(self, command: Command) -> Iterator[str]:
        path = command.word()
        producer_id = command.word()
        epoch, first, last = (int(command.word()) for _ in range(3))
        lines: dict[str, None] = {}
        for seq in range(first, last + 1):
            producer = c.Producer(producer_id, epoch, seq)
            outcome = self.apply(c.Append(path, "text/plain", b"%d" % (seq % 10), False, None, producer))
            lines[format_outcome(outcome)] = None
        yield from (next(iter(lines)), f"... {len(lines)} outcomes", list(lines)[-1])

    def do_chain(self, command: Command) -> Iterator[str]:
        source = command.word()
        name = command.word()
        count = int(command.word())
        for number in range(1, count + 1):
            fork = c.Fork(source, None, 0)
            source = f"{name}{number}"
            outcome = self.apply(c.Create(source, None, None, None, False, b"", fork))
            self.apply(c.Append(source, "text/plain", b"%d," % number, False, None, None))
        yield format_outcome(outcome)

    def do_delete_chain(self, command: Command) -> Iterator[str]:
        name = command.word()
        first = int(command.word())
        last = int(command.word())
        yield from dict.fromkeys(
            format_outcome(self.apply(c.Delete(f"{name}{number}"))) for number in range(first, last + 1)
        )

    def do_disk(self, _: Command) -> Iterator[str]:
        self.end_step(check_all_content=True)
        kinds: Counter[str] = Counter()
        for key, _value in self.dump():
            sub = "" if key[:1] != b"S" else " path" if key[7:15] == bytes(8) else " " + key[15:16].decode()
            kinds[key[:1].decode() + sub] += 1
        yield " ".join(f"{kind.replace(' ', '.')}={count}" for kind, count in sorted(kinds.items()))

    def _id(self, command: Command, path: str) -> int:
        ref = self.store.find(path)
        return command.number("id", ref.id if ref is not None else 0)


def format_offset(offset: Offset) -> str:
    """Format an offset without leading zeros. The start is ``0_0``."""
    return "0_0" if offset == START else f"{offset.generation}_{offset.position}"


def format_outcome(outcome: object) -> str:
    """Format an outcome as its class name and the fields that are set."""
    assert isinstance(outcome, msgspec.Struct)
    return " ".join([type(outcome).__name__, *_fields(outcome)])


def _fields(outcome: msgspec.Struct) -> Iterable[str]:
    for name in outcome.__struct_fields__:
        value = getattr(outcome, name)
        if value is None or value is False:
            continue
        if isinstance(value, Offset):
            yield format_offset(value)
        else:
            yield name if value is True else f"{name}={value}"


def _type(command: Command) -> str | None:
    kind = command.text("type", "text")
    return None if kind == "none" else SHORT_TYPES.get(kind, kind)


def _optional(command: Command, key: str) -> int | None:
    return command.number(key) if command.has(key) else None


def _body(command: Command, kind: str | None) -> bytes:
    if command.has("size"):
        return b"x" * command.number("size")
    body = command.input.encode()
    is_json = kind is not None and re.match("application/json", kind) and body
    return json_mode.to_record(body) if is_json else body
