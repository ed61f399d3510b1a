"""The checker accepts the histories of a correct server, and rejects buggy servers and altered records."""

from collections.abc import Callable

import pytest

from tests.support.history.checker import ExpiryTolerance, check
from tests.support.history.generator import (
    PLAIN_PATHS,
    RECREATED_PATH,
    TTL_S,
    HistoryGenerator,
    ModelServer,
    ModelStream,
)
from tests.support.history.records import START, Op, dump, line, load

MAX_HISTORIES = 12
"""Each bug must be detected in at least one of this many histories."""


@pytest.mark.parametrize("number", range(60))
def test_accepts_correct_server(number: int) -> None:
    history = HistoryGenerator(number)
    assert check(history.ops, ExpiryTolerance(late_s=30)) == []
    assert list(load(dump(history.ops))) == history.ops, "records must round-trip through JSON lines"


class LosesAppends(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        text = stream.text
        super().append(op, stream, now)
        if op.outcome == "acked" and self.random.random() < 0.05:
            stream.text = text


class LosesAppendsLater(ModelServer):
    """A server that loses the latest append some time after acknowledging it, like a new leader that lacks it."""

    def read(self, op: Op, stream: ModelStream, now: float) -> None:
        if self.random.random() < 0.05 and len(stream.ends) > 2 and stream.ends[-2] >= stream.inherited_bytes:
            stream.text = stream.text[: stream.ends[-2]]
            stream.ends.pop()
        super().read(op, stream, now)


class DuplicatesAppends(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        super().append(op, stream, now)
        if op.outcome == "acked" and self.random.random() < 0.05:
            stream.text += op.body


class ReordersAppends(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        index = stream.ends[-2] if len(stream.ends) > 2 else None
        super().append(op, stream, now)
        if (
            op.outcome == "acked"
            and op.body
            and index
            and index >= stream.inherited_bytes
            and self.random.random() < 0.2
        ):
            last = stream.text[index : -len(op.body)]
            stream.text = stream.text[:index] + op.body + last


class ServesStaleReads(ModelServer):
    def read(self, op: Op, stream: ModelStream, now: float) -> None:
        original = stream.text
        if self.random.random() < 0.1 and len(stream.ends) > 3 and stream.ends[-3] >= stream.inherited_bytes:
            stream.text = original[: stream.ends[-3]]
        if len(stream.text) >= int(op.start[17:]):
            super().read(op, stream, now)
            stream.text = original
        else:
            stream.text = original
            super().read(op, stream, now)


class StoresRejectedAppends(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        super().append(op, stream, now)
        if op.outcome == "acked" and self.random.random() < 0.05:
            op.outcome = "rejected"
            op.reason = "unavailable"
            op.next = ""


class TearsAppends(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        if op.body.count("\n") > 1 and self.random.random() < 0.2:
            full_body = op.body
            op.body = op.body[: op.body.index("\n") + 1]
            super().append(op, stream, now)
            op.body = full_body
        else:
            super().append(op, stream, now)


class IgnoresDeletes(ModelServer):
    def delete(self, op: Op) -> None:
        if self.random.random() < 0.7:
            super().delete(op)


class DeletesSpontaneously(ModelServer):
    def read(self, op: Op, stream: ModelStream, now: float) -> None:
        super().read(op, stream, now)
        if op.path in PLAIN_PATHS and self.random.random() < 0.02:
            del self.streams[op.path]


class ReusesGenerations(ModelServer):
    def create(self, op: Op, stream: ModelStream | None, now: float) -> None:
        self.generations = 0
        super().create(op, stream, now)


class ResurrectsStreams(ModelServer):
    old: ModelStream | None = None

    def delete(self, op: Op) -> None:
        self.old = self.streams[op.path]
        super().delete(op)

    def create(self, op: Op, stream: ModelStream | None, now: float) -> None:
        super().create(op, stream, now)
        if op.path == RECREATED_PATH and not op.existed and self.old is not None and self.random.random() < 0.5:
            self.streams[RECREATED_PATH] = self.old
            op.next = self.old.tail


class ReopensStreams(ModelServer):
    def read(self, op: Op, stream: ModelStream, now: float) -> None:
        super().read(op, stream, now)
        if stream.closed and self.random.random() < 0.5:
            stream.closed = False


class ForgetsProducers(ModelServer):
    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        if op.producer is not None and self.random.random() < 0.1:
            stream.seqs.clear()
        super().append(op, stream, now)


class ExpiresEarly(ModelServer):
    def apply(self, op: Op, now: float) -> None:
        stream = self.streams.get("ttl")
        if stream is not None and now - stream.renewed_at > TTL_S * 0.5:
            del self.streams["ttl"]
        super().apply(op, now)


class NeverExpires(ModelServer):
    def apply(self, op: Op, now: float) -> None:
        stream = self.streams.get("ttl")
        if stream is not None:
            stream.renewed_at = now
        super().apply(op, now)


BUGGY_SERVERS = (
    *(
        LosesAppends,
        LosesAppendsLater,
        DuplicatesAppends,
        ReordersAppends,
        ServesStaleReads,
        StoresRejectedAppends,
        TearsAppends,
        IgnoresDeletes,
        DeletesSpontaneously,
    ),
    *(ReusesGenerations, ResurrectsStreams, ReopensStreams, ForgetsProducers, ExpiresEarly, NeverExpires),
)


@pytest.mark.parametrize("server", BUGGY_SERVERS, ids=lambda server: server.__name__)
def test_detects_buggy_server(server: type[ModelServer]) -> None:
    tolerance = ExpiryTolerance(late_s=5)
    assert any(check(HistoryGenerator(seed, server, steps=600).ops, tolerance) for seed in range(MAX_HISTORIES))


OpFilter = Callable[[Op], bool]
ALTERATIONS: dict[str, tuple[OpFilter, Callable[[list[Op], int], None]]] = {}


def alters(applies_to: OpFilter) -> Callable[[Callable[[list[Op], int], None]], Callable[[list[Op], int], None]]:
    def register(change: Callable[[list[Op], int], None]) -> Callable[[list[Op], int], None]:
        ALTERATIONS[change.__name__] = applies_to, change
        return change

    return register


def is_full_read(op: Op) -> bool:
    return op.kind == "read" and op.path in PLAIN_PATHS and op.outcome == "acked" and op.body.count("\n") > 4


def is_delivery(op: Op) -> bool:
    return op.kind == "live" and op.outcome == "acked" and op.body.count("\n") > 1


@alters(is_full_read)
def corrupt_read_byte(ops: list[Op], index: int) -> None:
    body = ops[index].body
    ops[index].body = body[:5] + "!" + body[6:]


@alters(is_full_read)
def drop_first_line_of_read(ops: list[Op], index: int) -> None:
    ops[index].body = ops[index].body.partition("\n")[2]


@alters(is_full_read)
def duplicate_line_in_read(ops: list[Op], index: int) -> None:
    ops[index].body += ops[index].body[ops[index].body[:-1].rindex("\n") + 1 :]


@alters(is_full_read)
def swap_lines_in_read(ops: list[Op], index: int) -> None:
    lines = ops[index].body.splitlines(keepends=True)
    ops[index].body = "".join([*lines[:-2], lines[-1], lines[-2]])


@alters(is_full_read)
def reject_read_as_gone(ops: list[Op], index: int) -> None:
    ops[index] = Op(
        kind="read",
        path=ops[index].path,
        sent=ops[index].sent,
        completed_at=ops[index].completed_at,
        outcome="rejected",
    )
    ops[index].reason = "gone"


@alters(is_full_read)
def report_closed_without_close(ops: list[Op], index: int) -> None:
    ops[:] = [op for op in ops if not op.closes]
    for op in ops:
        op.closed = op.kind == "read"


@alters(is_delivery)
def drop_delivery(ops: list[Op], index: int) -> None:
    if ops[index].last:
        before = [op for op in ops if op.kind == "live" and op.path == ops[index].path][-2]
        before.last = True
    del ops[index]


@alters(is_delivery)
def duplicate_delivery(ops: list[Op], index: int) -> None:
    ops.insert(index + 1, ops[index])


@alters(is_delivery)
def corrupt_delivery(ops: list[Op], index: int) -> None:
    ops[index].body = ops[index].body.replace(".", "!", 1).replace("|", "!", 1)


@alters(lambda op: op.writes and op.kind == "append" and op.outcome == "acked")
def shift_acknowledged_offset(ops: list[Op], index: int) -> None:
    ops[index].next = f"{ops[index].next[:17]}{int(ops[index].next[17:]) + 7:016d}"


@alters(lambda op: op.writes and op.kind == "append" and op.outcome == "acked" and op.path in PLAIN_PATHS)
def reject_stored_append(ops: list[Op], index: int) -> None:
    ops[index].outcome = "rejected"
    ops[index].next = ""
    ops[index].reason = "unavailable"


@alters(lambda op: op.writes and op.kind == "append" and op.outcome == "acked" and op.path in PLAIN_PATHS)
def acknowledge_last_append_first(ops: list[Op], index: int) -> None:
    same = [op for op in ops if op.path == ops[index].path and op.writes and op.outcome == "acked"]
    last = max(same, key=lambda op: op.next)
    last.sent = -2.0
    last.completed_at = -1.5
    ops.sort(key=lambda op: op.sent)
    for op in same:
        if op is not last:
            op.sent = max(op.sent, -1.0)


@alters(lambda op: op.producer is not None and op.outcome == "acked")
def report_false_duplicate(ops: list[Op], index: int) -> None:
    ops[index].duplicate = True


@alters(lambda op: op.producer is not None and op.outcome == "acked" and op.producer[2] > 0)
def report_false_gap(ops: list[Op], index: int) -> None:
    ops[index].outcome = "rejected"
    ops[index].reason = "gap"
    ops[index].next = ""


@pytest.mark.parametrize("number", range(4))
@pytest.mark.parametrize("name", ALTERATIONS)
def test_detects_altered_record(name: str, number: int) -> None:
    applies_to, change = ALTERATIONS[name]
    ops = HistoryGenerator(number).ops
    candidates = [index for index, op in enumerate(ops) if applies_to(op)]
    change(ops, candidates[len(candidates) // 2])
    assert check(ops)


def test_detects_live_reader_that_misses_the_tail() -> None:
    history = HistoryGenerator(3)
    last = next(op for op in reversed(history.ops) if op.kind == "live" and op.body)
    last.next = last.start
    last.body = ""
    last.last = True
    history.ops[:] = [op for op in history.ops if op is last or op.kind != "live" or op.path != last.path]
    last.start = last.next = START
    assert check(history.ops)


def recreated_stream_history(next_offset: str, attempts: int) -> list[Op]:
    """Return a history in which a producer's append is acknowledged in one stream and read from its successor."""
    body = line("x1")
    ops = [Op(kind="create", path="s", sent=0, completed_at=1, outcome="acked", next=START)]
    ops.append(Op(kind="append", path="s", sent=2, completed_at=9, outcome="acked", body=body, producer=("p", 0, 0)))
    ops[-1].next = f"{1:016d}_{len(body):016d}"
    ops[-1].attempts = attempts
    ops.append(Op(kind="delete", path="s", sent=10, completed_at=11, outcome="acked"))
    ops.append(Op(kind="create", path="s", sent=12, completed_at=13, outcome="acked", next=START))
    ops.append(
        Op(kind="read", path="s", sent=14, completed_at=15, outcome="acked", start=START, next=next_offset, body=body)
    )
    return ops


def test_only_retried_append_may_appear_in_recreated_stream() -> None:
    next_generation = f"{2:016d}_{len(line('x1')):016d}"
    assert check(recreated_stream_history(next_generation, attempts=2)) == []
    assert check(recreated_stream_history(next_generation, attempts=1))


def test_acknowledged_offset_is_compared_within_its_generation() -> None:
    """The first attempt is stored without a response. The stream is then recreated and the retry is stored again."""

    def history(attempts: int, generation: int) -> list[Op]:
        before = line("x0")
        body = line("x1")
        acked_offset = f"{generation:016d}_{len(body):016d}"
        ops = [Op(kind="create", path="s", sent=0, completed_at=1, outcome="acked", next=START)]
        ops.append(Op(kind="append", path="s", sent=1, completed_at=2, outcome="acked", body=before))
        ops[-1].next = f"{1:016d}_{len(before):016d}"
        ops.append(
            Op(kind="append", path="s", sent=3, completed_at=20, outcome="acked", body=body, producer=("p", 0, 0))
        )
        ops[-1].next = acked_offset
        ops[-1].attempts = attempts
        read_offset = f"{1:016d}_{len(before + body):016d}"
        ops.append(Op(kind="read", path="s", sent=5, completed_at=6, outcome="acked", start=START, next=read_offset))
        ops[-1].body = before + body
        ops.append(Op(kind="delete", path="s", sent=10, completed_at=11, outcome="acked"))
        ops.append(Op(kind="create", path="s", sent=12, completed_at=13, outcome="acked", next=START))
        return ops

    assert check(history(attempts=2, generation=2)) == []
    assert check(history(attempts=1, generation=2))
    assert check(history(attempts=2, generation=1))


@pytest.mark.parametrize("has_own_data", [False, True])
@pytest.mark.parametrize("has_delayed_request", [False, True])
def test_only_delayed_request_may_recreate_deleted_fork(*, has_delayed_request: bool, has_own_data: bool) -> None:
    fork_point = f"{1:016d}_{10:016d}"
    tail = f"{2:016d}_{20:016d}" if has_own_data else fork_point
    ops = [
        Op(kind="create", path="f", sent=2, completed_at=3, outcome="acked", source="s", at=fork_point),
        Op(kind="read", path="f", sent=4, completed_at=5, outcome="acked", next=tail),
        Op(kind="delete", path="f", sent=6, completed_at=7, outcome="acked"),
        Op(kind="read", path="f", sent=8, completed_at=9, outcome="acked", next=tail),
    ]
    if has_delayed_request:
        ops.append(Op(kind="create", path="f", sent=1, source="s", at=fork_point))
    is_resurrected = any("saw the same stream" in violation for violation in check(ops))
    assert is_resurrected == (has_own_data or not has_delayed_request)
