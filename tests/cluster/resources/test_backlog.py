"""The order of a backlog, and the writes that it rejects."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.resources.backlog import WaitingWrite, WriteBacklog
from durable_streams_cluster.resources.load_shedding import MAX_WAIT_MS, STANDING_MS
from durable_streams_cluster.streams.commands import Producer
from tests.support.virtual_time_node import append


class NextStage:
    """A backlog whose next stage takes writes only on request."""

    def __init__(self) -> None:
        self.backlog = WriteBacklog(has_space=lambda _: self._space > 0, release=self._release, fail=self._fail)
        self.released: list[WaitingWrite] = []
        self.failed: list[WaitingWrite] = []
        self.errors: set[type[Exception]] = set()
        self._space = 0

    def add(
        self, path: str = "s", *, size: int = 1, principal: str | None = None, now_ms: int = 0, seq: int | None = None
    ) -> WaitingWrite:
        command = replace(append(path), producer=None if seq is None else Producer("p", 0, seq))
        write = WaitingWrite(command, WriteFuture(), size, principal, now_ms)
        self.backlog.add(write)
        return write

    def take(self, count: int, now_ms: int = 0) -> None:
        self._space = count
        self.backlog.advance(now_ms)

    def _release(self, write: WaitingWrite) -> None:
        self._space -= 1
        self.released.append(write)

    def _fail(self, write: WaitingWrite, error: Exception) -> None:
        self.failed.append(write)
        self.errors.add(type(error))


STEPS = st.tuples(
    st.sampled_from("abc"),
    st.sampled_from([1, 1_000, 100_000, 4 * MIB]),
    st.sampled_from([None, "alice", "bob"]),
    st.sampled_from(["keep", "keep", "take", "remove"]),
)


@given(st.lists(STEPS, max_size=40))
def test_keeps_the_order_of_each_stream(steps: list[tuple[str, int, str | None, str]]) -> None:
    stage = NextStage()
    added = []
    for path, size, principal, action in steps:
        added.append(stage.add(path, size=size, principal=principal))
        if action == "take":
            stage.take(1)
        elif action == "remove":
            stage.backlog.fail_if(lambda write: write is added[-1], lambda: Unavailable("removed"))
    stage.take(len(added))
    for path in "abc":
        expected = [write for write in added if write.command.path == path and write not in stage.failed]
        assert [write for write in stage.released if write.command.path == path] == expected


def test_small_write_overtakes_an_upload() -> None:
    stage = NextStage()
    for _ in range(10):
        stage.add("upload", size=MIB)
    token = stage.add("chat")
    stage.take(1)
    assert stage.released == [token]


def test_principals_take_turns() -> None:
    stage = NextStage()
    for principal in ("alice", "bob"):
        for _ in range(10):
            stage.add(principal, principal=principal)
    stage.take(4)
    assert [write.principal for write in stage.released] == ["alice", "bob", "alice", "bob"]


def test_standing_backlog_rejects_late_writes_except_continuing_producers() -> None:
    stage = NextStage()
    stage.add()
    stage.add()
    late = [stage.add(), stage.add(seq=0)]
    kept = [stage.add(seq=1), stage.add(now_ms=STANDING_MS + 1)]
    stage.take(1, MAX_WAIT_MS)
    assert stage.failed == []
    stage.take(1, MAX_WAIT_MS + STANDING_MS)
    assert stage.failed == late
    assert stage.errors == {Overloaded}
    assert list(stage.backlog.writes.values()) == kept


def test_backlog_that_drains_after_a_stall_rejects_nothing() -> None:
    stage = NextStage()
    for _ in range(3):
        stage.add()
    for now_ms in range(0, 10_000, 1_000):
        stage.take(0, now_ms)
    for now_ms in (10_000, 10_500, 11_000):
        stage.take(1, now_ms)
    assert len(stage.released) == 3


def test_removals_do_not_starve_a_large_write() -> None:
    stage = NextStage()
    large = stage.add("upload", size=MIB)
    for _ in range(20):
        for _ in range(11):
            stage.add("chat", size=MIB // 100)
        stage.take(9)
        stage.backlog.fail_if(lambda write: write is not large, lambda: Unavailable("removed"))
    assert large in stage.released
