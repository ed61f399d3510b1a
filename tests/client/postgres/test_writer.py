"""The writer against an in-process node: each change reaches its stream once and in order, or a gap is reported."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from durable_streams_client.errors import (
    AuthenticationError,
    DurableStreamError,
    OutcomeUnknownError,
    OverloadedError,
    PermissionDeniedError,
    QuotaExceededError,
    RetentionGoneError,
    StreamClosedError,
    TooLargeError,
    UnavailableError,
)
from durable_streams_client.postgres import SyncConfig, SyncStatus, TableConfig
from durable_streams_client.postgres.batching import RowChange
from durable_streams_client.postgres.control import COMPACTION_KEY, ControlStream, SlotCheckpoint
from durable_streams_client.postgres.encoding import encode_delete, encode_write
from durable_streams_client.postgres.position import SyncPosition, encode_bookkeeping, position_key, read_position
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.tasks import SessionInterruptedError
from durable_streams_client.postgres.writer import StreamWriter
from durable_streams_client.types import AppendResult
from durable_streams_cluster.common.limits import MAX_METADATA_BYTES, Limits
from tests.client.postgres.cluster import (
    CONTROL_PATH,
    Cluster,
    Fault,
    Send,
    delay_until,
    lose_request,
    lose_response,
    reject,
)
from tests.support.virtual_time_node import simulate

pytestmark = pytest.mark.loop("virtual", timeout_s=600)

MAIN = "db"
TENANT = "org/1"
OTHER = "org/2"
WAL_LSN = 100
"""The end of the WAL at the start of a session."""
AFTER_PROBE_S = 11
SMALL_APPEND_BYTES = 4096


def insert(lsn: int, number: int = 1, size: int = 0) -> RowChange:
    """Return a replicated insert with the key ``LSN.NUMBER``, or a row of a snapshot if ``lsn`` is 0."""
    value = b'{"text":"%b"}' % (b"x" * size)
    return RowChange(encode_write("insert", "t", f"{lsn}.{number}", value, str(lsn)), lsn, number if lsn else 0)


async def read_events(cluster: Cluster, path: str = TENANT) -> list[Any]:
    messages = json.loads((await cluster.stream(path).read_all()).data)
    return [each for each in messages if isinstance(each, dict) and "headers" in each]


async def read_keys(cluster: Cluster, path: str = TENANT) -> list[str]:
    return [event["key"] for event in await read_events(cluster, path) if event["type"] == "t"]


async def read_appends(cluster: Cluster) -> list[list[str]]:
    """Return the keys in each append, which ends with a position."""
    appends: list[list[str]] = [[]]
    for event in await read_events(cluster):
        if event["type"] == "t":
            appends[-1].append(event["key"])
        else:
            appends.append([])
    assert appends.pop() == []
    return appends


async def forge(cluster: Cluster, position: object) -> None:
    await cluster.stream(TENANT).append(encode_bookkeeping(position_key(MAIN), position))


class Session:
    """A running writer, and the paths that it has reported as gaps."""

    def __init__(self, cluster: Cluster, control: ControlStream, config: SyncConfig, wal_lsn: int) -> None:
        self.control = control
        self.status = SyncStatus()
        self.gaps: list[str] = []
        self.writer = StreamWriter(cluster.client, config, control, self.status, wal_lsn, self.gaps.append)
        self.task = asyncio.create_task(self.writer.run())

    def queue(self, *changes: RowChange, path: str = TENANT) -> None:
        for change in changes:
            self.writer.write(path, change)

    async def write(self, *changes: RowChange, path: str = TENANT) -> None:
        """Queue changes and wait until the writer is idle. Raise its error if it fails."""
        self.queue(*changes, path=path)
        drained = asyncio.create_task(self.writer.drain())
        await asyncio.wait([drained, self.task], return_when=asyncio.FIRST_COMPLETED)
        drained.cancel()
        if self.task.done():
            self.task.result()


@contextlib.asynccontextmanager
async def open_session(
    cluster: Cluster, *, wal_lsn: int = WAL_LSN, min_epoch: int = 1, **overrides: Any
) -> AsyncIterator[Session]:
    control = await cluster.claim_control()
    control.set_checkpoint(SlotCheckpoint("source", "start", 0, min_epoch))
    await control.save()
    config = SyncConfig(**{"dsn": "dbname=app", "stream": MAIN, "tables": [TableConfig("t")], **overrides})
    session = Session(cluster, control, config, wal_lsn)
    try:
        yield session
    finally:
        session.task.cancel()
        await asyncio.gather(session.task, return_exceptions=True)


@contextlib.asynccontextmanager
async def open_written_session(limits: Limits | None = None) -> AsyncIterator[tuple[Cluster, Session]]:
    """Yield a new cluster, and a session that has written the row ``1.1`` to the tenant's stream."""
    cluster = await Cluster.start(limits)
    async with open_session(cluster) as session:
        await session.write(insert(1))
        yield cluster, session


# Ordinary appends


async def test_writes_each_stream_in_order_with_one_position_per_append() -> None:
    async with open_written_session() as (cluster, session):
        session.queue(insert(2, 2), path=OTHER)
        await session.write(insert(2, 1), insert(2, 3), insert(0), insert(3))
        assert await read_appends(cluster) == [["1.1"], ["2.1", "2.3", "0.1", "3.1"]]
        assert await read_keys(cluster, OTHER) == ["2.2"]
        assert (session.status.changes, session.gaps) == (5, [])


@pytest.mark.parametrize("tenant", ["a b", "é😀", "%2F", "%2e%2e", "a?b#c", "...", "__ds"])
async def test_writes_to_the_unescaped_path(tenant: str) -> None:
    async with open_written_session() as (cluster, session):
        await session.write(insert(2), path=(path := Route("odd/{id}/db").format([tenant])))
        assert [listed.path async for listed in cluster.client.list("odd/")] == [path]


async def test_registers_stream_before_its_first_append() -> None:
    async def check_registry(send: Send) -> AppendResult:
        assert OTHER in (await cluster.load_control()).streams
        return await send()

    async with open_written_session() as (cluster, session):
        cluster.faults[OTHER].append(check_registry)
        await session.write(insert(2), path=OTHER)
        assert not cluster.faults[OTHER]


async def test_drain_waits_only_for_changes_that_were_queued_before() -> None:
    async with open_written_session() as (cluster, session):
        first = asyncio.Event()
        never = asyncio.Event()
        cluster.faults[TENANT] += [delay_until(first), delay_until(never)]
        session.queue(insert(2))
        drained = asyncio.create_task(session.writer.drain())
        await asyncio.sleep(1)
        session.queue(insert(3))
        assert not drained.done()
        first.set()
        await drained
        assert await read_keys(cluster) == ["1.1", "2.1"]


async def test_logs_retries_at_a_limited_rate(caplog: pytest.LogCaptureFixture) -> None:
    async with open_written_session() as (cluster, session):
        for lsn in (2, 3):
            caplog.clear()
            cluster.faults[TENANT] += [lose_request] * 5
            await session.write(insert(lsn))
            assert caplog.messages.count("cannot append; retrying") == 1
            await asyncio.sleep(60)


async def test_slow_stream_applies_backpressure_but_does_not_delay_others() -> None:
    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT].append(delay_until(released := asyncio.Event()))
        session.queue(insert(2, size=1000))
        session.queue(insert(3), path=OTHER)
        has_space = asyncio.create_task(session.writer.wait_for_space(1000))
        await asyncio.sleep(1)
        assert (await read_keys(cluster, OTHER), has_space.done()) == (["3.1"], False)
        released.set()
        await has_space
        await session.writer.wait_for_space(0)


@pytest.mark.parametrize(("compact", "metadata"), [(True, {COMPACTION_KEY: True}), (False, {})])
async def test_enables_compaction_of_new_and_existing_streams(compact: bool, metadata: dict[str, bool]) -> None:
    cluster = await Cluster.start()
    await cluster.stream(OTHER).create(metadata={"owner": "app"})
    async with open_session(cluster, compact=compact) as session:
        session.queue(insert(1), path=OTHER)
        await session.write(insert(1))
        assert session.gaps == []
    assert (await cluster.stream(TENANT).head()).metadata == metadata
    assert (await cluster.stream(OTHER).head()).metadata == {"owner": "app", **metadata}


async def test_requests_compaction_up_to_the_tail() -> None:
    async with open_written_session() as (cluster, session):
        for path in (TENANT, "missing"):
            await session.writer.request_compaction(path)
        head = await cluster.stream(TENANT).head()
        assert head.metadata == {COMPACTION_KEY: head.offset}


# Failed appends and unknown outcomes

TRANSIENT_FAULTS = {
    "applied": lose_response,
    "not applied": lose_request,
    "unavailable": reject(UnavailableError("no leader")),
    "overloaded": reject(OverloadedError("busy")),
}


@pytest.mark.parametrize("is_first_append", [True, False])
@pytest.mark.parametrize("fault", TRANSIENT_FAULTS.values(), ids=TRANSIENT_FAULTS)
async def test_retries_without_duplicates(fault: Fault, is_first_append: bool) -> None:
    path = OTHER if is_first_append else TENANT
    async with open_written_session() as (cluster, session):
        cluster.faults[path] += [fault, lose_request]
        session.queue(insert(0), insert(2), path=path)
        await asyncio.sleep(0.25)
        await session.write(insert(0, 2), insert(3), path=path)  # These arrive while the outcome is unknown.
        assert (await read_keys(cluster, path))[0 if is_first_append else 1 :] == ["0.1", "2.1", "0.2", "3.1"]
        assert (session.status.changes, session.gaps, session.status.problems) == (3, [], {})


@pytest.mark.parametrize("arrives_first", [True, False])
async def test_delayed_request_and_its_retry_take_effect_once(arrives_first: bool) -> None:
    delayed: list[Send] = []

    async def delay(send: Send) -> AppendResult:
        delayed.append(send)
        raise OutcomeUnknownError("timed out")

    async def send_both(retry: Send) -> AppendResult:
        result = None if arrives_first else await retry()
        with contextlib.suppress(DurableStreamError):
            await delayed[0]()
        return result or await retry()

    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT] += [delay, send_both]
        await session.write(insert(0), insert(2))
        assert (await read_keys(cluster), session.gaps) == (["1.1", "0.1", "2.1"], [])


# Restarts


async def test_skips_replayed_changes_separately_for_each_stream() -> None:
    async with open_written_session() as (cluster, session):
        session.queue(insert(1, 2), path=OTHER)
        await session.write(insert(2, 1))
    async with open_session(cluster) as session:
        session.queue(insert(1, 2), insert(2, 2), path=OTHER)
        await session.write(insert(1), insert(2, 1), insert(2, 3), insert(3))
        assert (session.status.changes, session.gaps) == (3, [])
    assert await read_keys(cluster) == ["1.1", "2.1", "2.3", "3.1"]
    assert await read_keys(cluster, OTHER) == ["1.2", "2.2"]


async def test_replay_does_not_extend_a_complete_transaction() -> None:
    """The second session also syncs a table whose changes the first one ignored."""
    last = insert(2, 1)
    last.is_last = True
    async with open_written_session() as (cluster, session):
        await session.write(last)
    async with open_session(cluster) as session:
        await session.write(insert(2, 1), insert(2, 2), insert(3))
    assert await read_keys(cluster) == ["1.1", "2.1", "3.1"]


async def test_snapshot_rows_are_not_skipped_and_keep_the_position() -> None:
    async with open_written_session() as (cluster, _):
        pass
    async with open_session(cluster) as session:
        await session.write(insert(0))
    async with open_session(cluster) as session:
        await session.write(insert(1), insert(2))
    assert await read_keys(cluster) == ["1.1", "0.1", "2.1"]


async def test_truncate_counts_as_written_only_after_its_last_deletion() -> None:
    first, last = (RowChange(encode_delete("t", key), 1, 2, is_partial=key == "a") for key in "ab")
    async with open_written_session() as (cluster, session):
        await session.write(first)
    for _ in range(2):  # A replayed TRUNCATE finds only the remaining rows.
        async with open_session(cluster) as session:
            await session.write(insert(1), last)
    assert await read_keys(cluster) == ["1.1", "a", "b"]


@settings(max_examples=6, deadline=None)
@given(
    sizes=st.lists(st.integers(1, 7), min_size=1, max_size=4),
    sessions=st.lists(st.lists(st.sampled_from(["ok", *TRANSIENT_FAULTS]), max_size=4), max_size=3),
)
def test_crashes_and_faults_leave_each_change_once(sizes: list[int], sessions: list[list[str]]) -> None:
    changes = [(lsn, number + 1) for lsn, size in enumerate(sizes, 1) for number in range(size)]
    faults: dict[str, Fault] = {"ok": lambda send: send(), **TRANSIENT_FAULTS}

    async def replicate() -> list[list[str]]:
        cluster = await Cluster.start()
        for names in [*sessions, None]:
            cluster.faults[TENANT].clear()
            async with open_session(cluster, max_append_bytes=SMALL_APPEND_BYTES) as session:
                session.queue(*(insert(lsn, number, size=1000) for lsn, number in changes))
                if names is not None:
                    cluster.faults[TENANT] += [*(faults[name] for name in names), delay_until(asyncio.Event())]
                await asyncio.sleep(5)
        return await read_appends(cluster)

    appends = simulate(replicate)
    assert [key for keys in appends for key in keys] == [f"{lsn}.{number}" for lsn, number in changes]
    for lsn, size in enumerate(sizes, 1):  # At most three changes fit into one append.
        assert (sum(any(key.startswith(f"{lsn}.") for key in keys) for keys in appends) > 1) == (size > 3)


@pytest.mark.parametrize("options", [{"min_epoch": 2}, {"wal_lsn": 50}], ids=["obsolete epoch", "beyond the WAL"])
async def test_ignores_position_from_another_wal(options: dict[str, int]) -> None:
    async with open_written_session() as (cluster, session):
        await session.write(insert(50))
    async with open_session(cluster, **options) as session:
        await session.write(insert(20))
    assert await read_keys(cluster) == ["1.1", "50.1", "20.1"]


async def test_append_of_previous_session_that_arrives_late_is_not_repeated() -> None:
    async def let_previous_session_append(send: Send) -> AppendResult:
        released.set()
        await previous.write()
        return await send()

    async with open_written_session() as (cluster, previous):
        cluster.faults[TENANT] += [delay_until(released := asyncio.Event()), let_previous_session_append]
        previous.queue(insert(2))
        await asyncio.sleep(1)
        async with open_session(cluster) as session:
            await session.write(insert(2), insert(3))
    assert await read_keys(cluster) == ["1.1", "2.1", "3.1"]


async def test_replaced_session_stops_without_appending() -> None:
    async with open_written_session() as (cluster, previous), open_session(cluster) as session:
        await session.write(insert(2), insert(3))
        with pytest.raises(SessionInterruptedError):
            await previous.write(insert(2))
    assert await read_keys(cluster) == ["1.1", "2.1", "3.1"]


# Other writers

FOREIGN_MESSAGES = {
    "number": b"7",
    "lone surrogate": b'{"text":"\\ud800"}',
    "huge number": b'{"value":%b}' % (b"9" * 5000),
    "huge exponent": b'{"value":1e999}',
    "nested": b'{"value":%b}' % (b"[" * 199 + b"]" * 199),
    "other connector": encode_bookkeeping(position_key("other/db"), SyncPosition(1, 0, 99, 1)),
}


@pytest.mark.parametrize("message", FOREIGN_MESSAGES.values(), ids=FOREIGN_MESSAGES)
async def test_continues_after_foreign_append(message: bytes) -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(TENANT).append(message)
        await session.write(insert(2))
        assert (session.status.changes, session.gaps, session.status.problems) == (2, [], {})


@pytest.mark.parametrize("is_applied", [True, False])
async def test_resolves_unknown_outcome_behind_many_foreign_appends(is_applied: bool) -> None:
    async def fail(send: Send) -> AppendResult:
        if is_applied:
            await send()
        await cluster.stream(TENANT).append(list(range(35)))
        raise OutcomeUnknownError("timed out")

    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT].append(fail)
        await session.write(insert(0), insert(2))
        assert (await read_keys(cluster), session.gaps) == (["1.1", "0.1", "2.1"], [])


FORGED_POSITIONS = {
    "future epoch": SyncPosition(9, 0, 10**9, 1),
    "current epoch": SyncPosition(1, 99, 10**9, 1),
    "old epoch": SyncPosition(0, 0, 50, 1),
    "malformed": {"lsn": "x"},
    "deleted": None,
}


@pytest.mark.parametrize("position", FORGED_POSITIONS.values(), ids=FORGED_POSITIONS)
async def test_forged_position_is_a_gap_and_suppresses_no_later_change(position: object) -> None:
    async with open_written_session() as (cluster, session):
        await forge(cluster, position)
        await session.write(insert(2))
        await session.write(insert(WAL_LSN + 1))
        assert (await read_keys(cluster), session.gaps) == (["1.1", "2.1", "101.1"], [TENANT])


async def test_trusts_own_position_after_applied_append_whose_retry_is_rejected() -> None:
    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT] += [lose_response, reject(TooLargeError("this node has a lower limit"))]
        await session.write(insert(WAL_LSN + 1), insert(WAL_LSN + 2))
        assert await read_keys(cluster) == ["1.1", "101.1", "102.1"]


# Lost streams


@pytest.mark.parametrize("is_recreated", [True, False])
async def test_deleted_stream_is_a_gap(is_recreated: bool) -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(TENANT).delete()
        if is_recreated:
            await cluster.stream(TENANT).create()
        await session.write(insert(2))
        assert (await read_keys(cluster), session.gaps) == (["2.1"], [TENANT])


async def test_stream_that_was_deleted_between_sessions_is_a_gap() -> None:
    async with open_written_session() as (cluster, _):
        await cluster.stream(TENANT).delete()
    async with open_session(cluster) as session:
        await session.write(insert(2))
        assert (await read_keys(cluster), session.gaps) == (["2.1"], [TENANT])


async def test_written_stream_that_the_control_stream_lacks_is_a_gap() -> None:
    async with open_written_session() as (cluster, _):
        await cluster.stream(CONTROL_PATH).delete()
    async with open_session(cluster) as session:
        await session.write(insert(2))
        assert session.gaps == [TENANT]


async def test_discovers_only_matching_streams_with_a_position() -> None:
    async with open_written_session() as (cluster, session):
        await session.write(insert(2), path="org/1/other")
        await cluster.stream(CONTROL_PATH).delete()
    await cluster.stream(OTHER).create(body=[{"chat": "hi"}])
    await cluster.stream("org/text").create(content_type="text/plain", body="hi")
    async with open_session(cluster) as session:
        await session.writer.discover("org/", Route("org/{id}").matches)
        assert session.control.streams == {TENANT: False}


@pytest.mark.parametrize("is_recreated", [True, False])
async def test_check_detects_deletion_of_idle_stream(is_recreated: bool) -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(TENANT).append({"chat": "hi"})
        await session.writer.check_stream(TENANT)
        await cluster.stream(TENANT).delete()
        if is_recreated:
            await cluster.stream(TENANT).create()
        with pytest.raises(SessionInterruptedError, match="was deleted"):
            await session.writer.check_stream(TENANT)


async def test_discovery_survives_a_concurrent_trim(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [RetentionGoneError("trimmed")]

    async def read_during_trim(*arguments: Any) -> SyncPosition | None:
        if failures:
            raise failures.pop()
        return await read_position(*arguments)

    async with open_written_session() as (_, session):
        session.control.streams.clear()
        monkeypatch.setattr("durable_streams_client.postgres.writer.read_position", read_during_trim)
        await session.writer.discover("org/", Route("org/{id}").matches)
        assert session.control.streams == {TENANT: False}


async def test_full_metadata_of_one_stream_does_not_fail_compaction_requests(caplog: pytest.LogCaptureFixture) -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(TENANT).replace_metadata({"x": "x" * (MAX_METADATA_BYTES - 10)})
        await session.writer.request_compaction(TENANT)
        assert "cannot request compaction" in caplog.text


# Streams that reject appends


async def test_closed_stream_is_suspended_until_it_is_replaced() -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(TENANT).close()
        session.queue(insert(2, 2), path=OTHER)
        await session.write(insert(2))
        await asyncio.sleep(AFTER_PROBE_S)
        assert "closed" in session.status.problems[f"stream {TENANT}"]
        assert (await read_keys(cluster, OTHER), session.gaps) == (["2.2"], [])
        await cluster.stream(TENANT).delete()
        await session.write(insert(3))
        await asyncio.sleep(AFTER_PROBE_S)
        assert (session.gaps, session.status.problems) == ([TENANT], {})
        await session.write(insert(4))
        assert (await read_keys(cluster), session.gaps) == (["4.1"], [TENANT])
        assert (await cluster.load_control()).streams == {TENANT: False, OTHER: False}
        await session.writer.wait_for_space(0)


async def test_stream_with_another_content_type_is_suspended() -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(OTHER).create(content_type="text/plain")
        await session.write(insert(2), path=OTHER)
        assert "has the content type text/plain" in session.status.problems[f"stream {OTHER}"]


@pytest.mark.parametrize("error", [PermissionDeniedError("no scope"), QuotaExceededError("quota")])
async def test_next_session_reports_gap_of_suspended_stream(error: DurableStreamError) -> None:
    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT].append(reject(error))
        await session.write(insert(2))
        assert list(session.status.problems) == [f"stream {TENANT}"]
        await session.control.save()
    async with open_session(cluster) as session:
        await asyncio.sleep(1)
        await session.write(insert(3))
        assert (await read_keys(cluster), session.gaps) == (["1.1", "3.1"], [TENANT])


async def test_recovers_if_outcome_of_probe_is_unknown() -> None:
    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT] += [reject(PermissionDeniedError("no scope")), lose_response]
        await session.write(insert(2))
        await asyncio.sleep(2 * AFTER_PROBE_S)
        assert (session.gaps, session.status.problems) == ([TENANT], {})


async def test_closed_main_stream_is_fatal() -> None:
    async with open_written_session() as (cluster, session):
        await cluster.stream(MAIN).create(closed=True)
        with pytest.raises(StreamClosedError, match="'db' is closed"):
            await session.write(insert(2), path=MAIN)


async def test_rejected_token_is_fatal_and_suspends_no_stream() -> None:
    async with open_written_session() as (cluster, session):
        cluster.faults[TENANT].append(reject(AuthenticationError("expired")))
        with pytest.raises(AuthenticationError):
            await session.write(insert(2))
        assert session.control.streams == {TENANT: False}


# The server's size limit


async def test_splits_rejected_batch_between_transactions() -> None:
    async with open_written_session(Limits(max_append_bytes=SMALL_APPEND_BYTES)) as (cluster, session):
        await session.write(*(insert(lsn, number, size=1000) for lsn in (2, 3, 4) for number in (1, 2)))
        assert await read_appends(cluster) == [["1.1"], ["2.1", "2.2"], ["3.1", "3.2"], ["4.1", "4.2"]]
        assert session.status.skipped_rows == 0


async def test_replaces_oversized_row_by_its_deletion(caplog: pytest.LogCaptureFixture) -> None:
    large = insert(2, 2, size=2 * SMALL_APPEND_BYTES)
    large.data = encode_delete("t", "1.1", "2") + b"," + large.data  # The row has changed its key.
    async with open_written_session(Limits(max_append_bytes=SMALL_APPEND_BYTES)) as (cluster, session):
        await session.write(insert(2, 1), large, insert(2, 3))
        await session.writer.wait_for_space(0)
        assert (session.status.skipped_rows, session.status.problems, session.gaps) == (1, {}, [])
    events = [
        (each["key"], each["headers"]["operation"], each["headers"]["txid"])
        for each in await read_events(cluster)
        if each["type"] == "t"
    ]
    assert events[1:] == [
        ("2.1", "insert", "2"),
        ("1.1", "delete", "2"),
        ("2.2", "delete", "2"),
        ("2.3", "insert", "2"),
    ]
    assert [vars(each)["fields"]["key"] for each in caplog.records if each.msg == "skipping a row"] == ["2.2"]


async def test_writes_row_that_exceeds_only_the_configured_size() -> None:
    cluster = await Cluster.start()
    async with open_session(cluster, max_append_bytes=SMALL_APPEND_BYTES) as session:
        await session.write(insert(1, size=2 * SMALL_APPEND_BYTES))
        assert (await read_appends(cluster), session.status.skipped_rows) == ([["1.1"]], 0)


async def test_suspends_stream_if_even_the_deletion_is_too_large() -> None:
    async with open_written_session(Limits(max_append_bytes=SMALL_APPEND_BYTES)) as (_, session):
        await session.write(RowChange(encode_write("insert", "t", "k" * SMALL_APPEND_BYTES, b"{}"), 2, 1))
        assert "too small for the key of a row" in session.status.problems[f"stream {TENANT}"]
