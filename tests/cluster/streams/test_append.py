"""Appends that are applied as a batch must have the same effect as when they are applied individually."""

from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.append import apply_appends
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.writes import PutMeta, PutRecord
from tests.cluster.streams.harness import Machine

STAMP = c.Stamp(2_000, 2_000_000)
TEXT = "text/plain"

producers = st.builds(c.Producer, id=st.sampled_from("ab"), epoch=st.integers(0, 1), seq=st.integers(0, 3))
appends = st.builds(
    c.Append,
    path=st.just("s"),
    content_type=st.sampled_from([TEXT, TEXT, "Text/Plain; charset=utf-8", "application/json"]),
    body=st.sampled_from([b"", b"x", b"yy"]),
    close=st.integers(0, 9).map(lambda chance: chance == 0),
    stream_seq=st.none() | st.sampled_from([b"1", b"2", b"3"]),
    producer=st.none() | producers,
    if_match=st.none() | st.builds(Offset, st.just(1), st.integers(0, 4)),
)


def make_append(body: bytes, **overrides: object) -> c.Append:
    return c.Append("s", TEXT, body, **{"close": False, "stream_seq": None, "producer": None} | overrides)  # type: ignore[arg-type]


def make_machine(initial_state: str) -> Machine:
    """Return a machine whose stream ``s`` is in the named initial state."""
    machine = Machine(step_length=None)
    if initial_state != "missing":
        path = "o" if initial_state == "fork" else "s"
        machine.apply(
            c.Create(path, TEXT, None, None, False, b"", None, max_bytes=6 if initial_state == "bounded" else None)
        )
        if initial_state != "fresh":
            machine.apply(c.Append(path, TEXT, b"abc", False, b"1", c.Producer("a", 0, 0)))
        if initial_state in ("fork", "soft_deleted"):
            machine.apply(
                c.Create("s" if initial_state == "fork" else "f", None, None, None, False, b"", c.Fork(path, None, 0))
            )
        if initial_state == "soft_deleted":
            machine.apply(c.Delete("s"))
    machine.end_step()
    return machine


INITIAL_STATES = st.sampled_from(["missing", "fresh", "written", "bounded", "fork", "soft_deleted"])


@given(INITIAL_STATES, st.lists(appends, min_size=1, max_size=8))
@example(
    "written", [make_append(b"x", producer=c.Producer("p", 0, 0)), make_append(b"x", producer=c.Producer("p", 0, 0))]
)
@example("written", [make_append(b"", close=True, producer=c.Producer("p", 0, 0)), make_append(b"x")])
@example("fresh", [make_append(b"", close=True), make_append(b"", close=True)])
@example("bounded", [make_append(b"xx"), make_append(b"xx"), make_append(b"x"), make_append(b"x")])
def test_batch_is_equivalent_to_sequential_appends(initial_state: str, commands: list[c.Append]) -> None:
    sequential = make_machine(initial_state)
    batched = make_machine(initial_state)
    expected = []
    woken = False
    batch = WriteBatch()
    for command in commands:
        applied = state_machine.apply(sequential.store, command, STAMP)
        sequential.store.stage(batch, applied.writes)
        expected.append(applied.outcome)
        woken |= bool(applied.changed_paths)
    outcomes, writes, _ = apply_appends(batched.store, commands, STAMP)

    assert outcomes == expected
    assert bool(writes) == woken
    assert sum(isinstance(write, PutMeta) for write in writes) == woken, "the stream is written once, or not at all"
    run_batch = WriteBatch()
    batched.store.stage(run_batch, writes)
    for machine, staged in ((sequential, batch), (batched, run_batch)):
        machine.store.finish(staged, 9, 1, STAMP.cluster_ms)
        machine.kv.write(staged)
    assert split_records(batched.dump()) == split_records(sequential.dump())


def split_records(stored: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Split each stored record into one record per append."""
    pairs = []
    for key, value in stored:
        if key[:1] == b"S" and key[15:16] == b"R":
            record = codecs.decode_record(keys.record_end(key), value)
            times = codecs.record_times(value)
            end = record.start
            for body in record.appends:
                end += len(body)
                pairs.append((key[:16] + end.to_bytes(8), codecs.encode_record(*times, Record(end, body))))
        else:
            pairs.append((key, value))
    return pairs


def test_batch_is_stored_as_one_record() -> None:
    machine = make_machine("fresh")
    _, writes, _ = apply_appends(
        machine.store, [make_append(b"one"), make_append(b""), make_append(b"two"), make_append(b"three")], STAMP
    )
    assert [write.record for write in writes if isinstance(write, PutRecord)] == [Record(11, b"onetwothree", (3, 6))]


TEXTS = st.lists(st.binary(min_size=1, max_size=3), min_size=1, max_size=4)
MESSAGE = st.sampled_from([b"1", b"22", b'{"a":[1,2]}', b'"x,y"'])
MESSAGES = st.lists(st.lists(MESSAGE, min_size=1, max_size=3), min_size=1, max_size=4)


@given(TEXTS | MESSAGES, st.integers(0, 4), st.integers(0, 6))
@example([b"abc", b"def"], 0, 5)
@example([[b"1", b"2"], [b"3", b"4"]], 0, 3)
@example([[b"1"], [b"2"], [b"3"]], 1, 1)
def test_fork_is_unaffected_by_append_batching(
    sent: list[bytes] | list[list[bytes]], anchor_index: int, sub_offset: int
) -> None:
    """The batching of appends into log entries must not be observable."""
    kind = TEXT if isinstance(sent[0], bytes) else "application/json"
    bodies = [item if isinstance(item, bytes) else b",".join(item) for item in sent]
    commands = [c.Append("s", kind, body, False, None, None) for body in bodies]
    sequential = Machine()
    batched = Machine()
    for machine in (sequential, batched):
        machine.apply(c.Create("s", kind, None, None, False, b"", None))
    ends = [sequential.apply(command) for command in commands]
    assert list(batched.apply_run(commands)) == ends
    anchor = ([START] + [end.next_offset for end in ends if isinstance(end, Appended)])[anchor_index % (len(ends) + 1)]
    fork = c.Create("f", None, None, None, False, b"", c.Fork("s", anchor, sub_offset))
    outcome = sequential.apply(fork)
    assert batched.apply(fork) == outcome
    if isinstance(outcome, Created):
        assert batched.read("f", START) == sequential.read("f", START)


def test_first_producer_of_a_stream_is_not_looked_up() -> None:
    machine = Machine()
    machine.apply(c.Create("chat", TEXT, None, None, False, b"", None))
    command = c.Append("chat", TEXT, b"x", False, None, c.Producer("writer", 0, 0))
    with patch.object(machine.store, "producer", side_effect=AssertionError("the lookup could wait for the disk")):
        [outcome], _, _ = apply_appends(machine.store, [command], STAMP)
    assert isinstance(outcome, Appended)
