import asyncio

import pytest
from msgspec.structs import replace

from durable_streams_client.errors import PermissionDeniedError, PostgresSyncError, QuotaExceededError, UnavailableError
from durable_streams_client.postgres.catalog import TableVersion
from durable_streams_client.postgres.control import SlotCheckpoint, SourceState, TableState, find_gap
from durable_streams_client.postgres.tasks import SessionInterruptedError
from tests.client.postgres.cluster import CONTROL_PATH, Cluster, Fault, delay_until, lose_request, lose_response, reject

pytestmark = pytest.mark.loop("virtual", timeout_s=600)

CHECKPOINT = SlotCheckpoint("system", "start", 100, 1)
VERSION = TableVersion("hash", 7, frozenset({"1/2"}), frozenset({"3/4"}), frozenset({"column id"}))


@pytest.mark.parametrize(("wal_lsn", "slot_lsn"), [(200, 90), (200, 100), (100, 100)])
def test_resumes_if_checkpoint_is_between_slot_and_end_of_wal(wal_lsn: int, slot_lsn: int) -> None:
    assert find_gap(CHECKPOINT, SourceState("system", "start", wal_lsn, slot_lsn)) is None


@pytest.mark.parametrize(
    ("checkpoint", "state", "reason"),
    [
        (None, SourceState("system", "start", 200, 100), "no checkpoint"),
        (CHECKPOINT, SourceState("other", "start", 200, 100), "database system"),
        (CHECKPOINT, SourceState("system", "start", 200, None), "missing"),
        (CHECKPOINT, SourceState("system", "start", 200, 101), "slot is ahead"),
        (CHECKPOINT, SourceState("system", "start", 99, 90), "streams are ahead"),
    ],
)
def test_names_gap(checkpoint: SlotCheckpoint | None, state: SourceState, reason: str) -> None:
    assert reason in (find_gap(checkpoint, state) or "")


async def test_next_session_loads_the_saved_state() -> None:
    cluster = await Cluster.start()
    control = await cluster.claim_control()
    state = TableState(VERSION, ("org/{id}",), needs_compaction=True)
    for name in ("a/b", "removed"):
        control.set_table(name, state)
        control.set_repair(name, is_requested=True)
    control.set_stream("org/1", has_gap=True)
    control.set_checkpoint(CHECKPOINT)
    await control.save()
    control.set_table("removed", None)
    control.set_repair("removed", is_requested=False)
    await control.save()
    loaded = await cluster.load_control()
    assert (loaded.tables, loaded.repairs) == ({"a/b": state}, {"a/b"})
    assert (loaded.checkpoint, loaded.streams) == (CHECKPOINT, {"org/1": True})


async def test_epoch_increases_even_if_clock_goes_back() -> None:
    cluster = await Cluster.start()
    epochs = []
    for clock_ms in (500, 400, 900):
        control = await cluster.load_control()
        await control.claim(clock_ms)
        epochs.append(control.epoch)
    assert epochs == [500, 501, 900]


@pytest.mark.parametrize("exists", [True, False])
async def test_only_one_of_two_concurrent_claims_succeeds(exists: bool) -> None:
    cluster = await Cluster.start()
    if exists:
        await cluster.claim_control()
    first = await cluster.load_control()
    second = await cluster.load_control()
    await first.claim(1)
    with pytest.raises(SessionInterruptedError):
        await second.claim(1)
    await first.check()


@pytest.mark.parametrize("change", ["takeover", "append", "deletion", "recreation"])
async def test_foreign_change_interrupts_the_session(change: str) -> None:
    cluster = await Cluster.start()
    control = await cluster.claim_control()
    if change in ("deletion", "recreation"):
        await cluster.stream(CONTROL_PATH).delete()
    if change in ("takeover", "recreation"):
        await cluster.claim_control()
    if change == "append":
        await cluster.stream(CONTROL_PATH).append({"chat": "hi"})
    control.set_checkpoint(CHECKPOINT)
    for operation in (control.check, control.save):
        with pytest.raises(SessionInterruptedError, match="another process has changed the control stream"):
            await operation()
    assert (await cluster.load_control()).checkpoint is None


async def test_checkpoint_is_stored_only_after_the_changes_that_precede_it() -> None:
    cluster = await Cluster.start()
    control = await cluster.claim_control()
    control.set_checkpoint(replace(CHECKPOINT, lsn=50))
    for number in range(300):
        control.set_stream(f"org/{number}", has_gap=True)
    control.set_checkpoint(CHECKPOINT)
    cluster.faults[CONTROL_PATH] += [lambda send: send(), lose_request]
    with pytest.raises(SessionInterruptedError):
        await control.save()
    loaded = await cluster.load_control()
    assert 0 < len(loaded.streams) < 300
    assert loaded.checkpoint is None


async def test_change_during_an_append_is_saved_too() -> None:
    cluster = await Cluster.start()
    control = await cluster.claim_control()
    cluster.faults[CONTROL_PATH].append(delay_until(released := asyncio.Event()))
    control.set_stream("org/1", has_gap=False)
    first = asyncio.create_task(control.save())
    await asyncio.sleep(1)
    control.set_stream("org/1", has_gap=True)
    asyncio.get_running_loop().call_later(1, released.set)
    await asyncio.gather(control.check(), control.save())
    assert (await cluster.load_control()).streams == {"org/1": True}
    await first


async def test_unchanged_values_cause_no_append() -> None:
    cluster = await Cluster.start()
    offsets = set()
    control = await cluster.claim_control()
    for _ in range(2):
        control.set_checkpoint(CHECKPOINT)
        control.set_table("t", TableState(VERSION, ("db",)))
        control.set_stream("db", has_gap=False)
        await control.save()
        offsets.add((await cluster.stream(CONTROL_PATH).head()).offset)
    assert len(offsets) == 1


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (lose_response, SessionInterruptedError),
        (reject(UnavailableError("no leader")), SessionInterruptedError),
        (reject(QuotaExceededError("over quota")), SessionInterruptedError),
        (reject(PermissionDeniedError("no scope")), PostgresSyncError),
    ],
)
async def test_failed_save_names_the_control_stream(fault: Fault, expected: type[Exception]) -> None:
    cluster = await Cluster.start()
    cluster.faults[CONTROL_PATH].append(fault)
    with pytest.raises(expected, match=f"cannot use the control stream '{CONTROL_PATH}'"):
        await cluster.claim_control()


async def test_finds_writable_streams_of_current_and_former_routes() -> None:
    control = await (await Cluster.start()).load_control()
    control.set_table("t", TableState(VERSION, ("db", "org/{id}")))
    for path in ("db", "org/1", "org/suspended", "user/1"):
        control.set_stream(path, has_gap=path == "org/suspended")
    assert control.find_streams("t") == ["db", "org/1"]
