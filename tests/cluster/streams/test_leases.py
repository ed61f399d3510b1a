"""Writer leases in the state machine: renewal, release, expiry and fencing."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.limits import MAX_PRODUCER_LEASES
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import outcomes as o
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.leases import find_lease
from durable_streams_cluster.streams.usage import lease_bytes
from tests.cluster.streams.harness import Machine

TEXT = "text/plain"
HOLDER = c.LeaseHolder("p", 0)
TERMS = c.LeaseTerms(5_000, b"!")
both_scopes = pytest.mark.parametrize("holder", [None, HOLDER], ids=["stream", "producer"])


@pytest.fixture(params=[1, None], ids=["committed", "staged"])
def machine(request: pytest.FixtureRequest) -> Machine:
    return Machine(request.param)


def create(path: str = "s", fork: c.Fork | None = None, **fields: object) -> c.Create:
    return c.Create(path, TEXT, None, None, False, b"", fork, owner="ann", **fields)  # type: ignore[arg-type]


def acquire(holder: c.LeaseHolder = HOLDER) -> c.RenewLease:
    return c.RenewLease("s", holder, TERMS.duration_ms, TERMS.final_message, TEXT)


def start(machine: Machine, holder: c.LeaseHolder | None, **fields: object) -> None:
    machine.apply(create(lease=TERMS if holder is None else None, **fields))
    if holder is not None:
        assert machine.apply(acquire(holder)) == o.LeaseRenewed(TERMS.duration_ms)


def batch(seq: int, body: bytes = b"x", *, epoch: int = 0, close: bool = False, release: bool = False) -> c.Append:
    return c.Append("s", TEXT, body, close, None, c.Producer("p", epoch, seq), release_lease=release)


def expiry_of(machine: Machine, holder: c.LeaseHolder | None) -> c.ExpireLease:
    ref, meta = machine.lookup("s")
    lease = find_lease(meta, holder)
    assert lease is not None
    return c.ExpireLease("s", ref.id, holder, lease.renewed_at)


def content(machine: Machine) -> bytes:
    return b"".join(record.body for record in read.records(machine.store, *machine.lookup("s"), 0))


def assert_no_lease_is_stored(machine: Machine) -> None:
    machine.end_step()
    assert not [key for key, value in machine.dump() if key[:1] == b"T" or value == TERMS.final_message]


@both_scopes
def test_expiry_appends_final_message_once_and_fences_writer(machine: Machine, holder: c.LeaseHolder | None) -> None:
    start(machine, holder)
    stored = machine.apply(batch(0))
    command = expiry_of(machine, holder)
    expired = machine.apply(command)
    assert expired == o.LeaseExpired(machine.lookup("s")[1].tail_offset, closed=holder is None)
    assert machine.woken == ["s"]
    assert machine.apply(command) == o.Updated()
    for rejected in (batch(1), batch(5), batch(1, close=True), c.RenewLease("s", holder), acquire()):
        assert machine.apply(rejected) == expired
    assert isinstance(stored, o.Appended)
    assert machine.apply(batch(0)) == o.Appended(stored.next_offset, holder is None, 0, 0, duplicate=True)
    assert content(machine) == b"x!"
    assert_no_lease_is_stored(machine)


@both_scopes
@pytest.mark.parametrize("by_append", [True, False])
def test_earlier_renewal_wins_over_expiry(machine: Machine, holder: c.LeaseHolder | None, by_append: bool) -> None:
    start(machine, holder)
    command = expiry_of(machine, holder)
    machine.cluster_ms += 60_000
    machine.apply(batch(0) if by_append else c.RenewLease("s", holder))
    assert machine.apply(command) == o.Updated()


def test_other_writers_neither_renew_nor_suffer_from_producer_lease(machine: Machine) -> None:
    start(machine, HOLDER)
    command = expiry_of(machine, HOLDER)
    machine.cluster_ms += 1
    for other in (None, c.Producer("q", 0, 0)):
        machine.apply(c.Append("s", TEXT, b"o", False, None, other))
    machine.apply(command)
    machine.apply_run([c.Append("s", TEXT, b"o", False, None, None), batch(0), batch(0, b"n", epoch=1)])
    assert content(machine) == b"oo!on"


@pytest.mark.parametrize("body", [b"", b"x"])
def test_released_lease_cannot_expire_or_be_acquired_again(machine: Machine, body: bytes) -> None:
    start(machine, HOLDER)
    command = expiry_of(machine, HOLDER)
    machine.apply_run([batch(0, body, release=True), batch(1)])
    assert machine.apply(command) == o.Updated()
    assert machine.apply(acquire()) == o.LeaseNotHeld()
    assert content(machine) == body + b"x"
    assert_no_lease_is_stored(machine)


def test_release_by_unknown_producer_stores_nothing(machine: Machine) -> None:
    machine.apply(create())
    assert machine.apply(batch(0, b"", release=True)) == o.LeaseNotHeld()


@pytest.mark.parametrize("takeover", [batch(0, epoch=1), acquire(c.LeaseHolder("p", 1))], ids=["append", "acquire"])
def test_higher_epoch_ends_lease_without_final_message(machine: Machine, takeover: c.Command) -> None:
    start(machine, HOLDER)
    command = expiry_of(machine, HOLDER)
    machine.apply(takeover)
    assert machine.apply(command) == o.Updated()
    assert machine.apply(c.RenewLease("s", HOLDER)) == machine.apply(batch(0)) == o.ProducerFenced(1)


@both_scopes
@pytest.mark.parametrize(("message", "expected"), [(b"new", b"new"), (b"", b""), (None, b"!")])
def test_holder_replaces_terms(
    machine: Machine, holder: c.LeaseHolder | None, message: bytes | None, expected: bytes
) -> None:
    start(machine, holder)
    assert machine.apply(c.RenewLease("s", holder, None, b"1", "application/json")) == o.TypeMismatch(TEXT)
    assert machine.apply(c.RenewLease("s", holder, 2_000, message, TEXT)) == o.LeaseRenewed(2_000)
    machine.apply(expiry_of(machine, holder))
    assert content(machine) == expected


@both_scopes
@pytest.mark.parametrize("ending", ["close", "delete", "soft delete"])
def test_lease_ends_with_its_stream(machine: Machine, holder: c.LeaseHolder | None, ending: str) -> None:
    start(machine, holder)
    command = expiry_of(machine, holder)
    if ending == "soft delete":
        machine.apply(create("fork", c.Fork("s", None, 0)))
        assert machine.lookup("fork")[1].leases == ()
    machine.apply(batch(0, close=True) if ending == "close" else c.Delete("s"))
    assert machine.apply(command) in (o.Updated(), o.NotFound())
    assert_no_lease_is_stored(machine)


@both_scopes
def test_limits_block_neither_heartbeat_nor_final_message(machine: Machine, holder: c.LeaseHolder | None) -> None:
    start(machine, holder, max_bytes=1)
    machine.apply(batch(0))
    quota = c.AppendQuota(machine.lookup("s")[0].id, 1)
    assert isinstance(machine.apply(c.RenewLease("s", holder, None, b"longer", TEXT, quota)), o.QuotaExceeded)
    assert isinstance(machine.apply(c.RenewLease("s", holder, quota=quota)), o.LeaseRenewed)
    machine.apply(expiry_of(machine, holder))
    assert content(machine) == b"x!"


@pytest.mark.parametrize(("holder", "close"), [(None, True), (HOLDER, True), (HOLDER, False)])
@pytest.mark.parametrize("excess_bytes", [0, 10], ids=["at quota", "above quota"])
def test_append_that_ends_lease_may_use_its_reserved_quota(
    machine: Machine, holder: c.LeaseHolder | None, close: bool, excess_bytes: int
) -> None:
    start(machine, holder)
    machine.apply(batch(0))
    ref, meta = machine.lookup("s")
    used_bytes = machine.store.usage("ann").stored_bytes
    reserved = bytes(lease_bytes(meta.leases))
    quota = c.AppendQuota(ref.id, used_bytes - excess_bytes)
    last = replace(batch(1, reserved, close=close, release=not close), quota=quota)
    other_writer = replace(last, body=b"x", close=False, release_lease=True, producer=c.Producer("q", 0, 0))
    for rejected in (replace(batch(1), quota=quota), replace(last, body=reserved + b"x"), other_writer):
        assert isinstance(machine.apply(rejected), o.QuotaExceeded)
    assert isinstance(machine.apply(last), o.Appended)
    assert machine.store.usage("ann").stored_bytes <= used_bytes
    assert_no_lease_is_stored(machine)


def test_abandoned_leases_cannot_extend_full_stream(machine: Machine) -> None:
    start(machine, HOLDER, max_bytes=1)
    machine.apply(batch(0))
    assert isinstance(machine.apply(acquire()), o.LeaseRenewed)  # A retry still succeeds.
    assert machine.apply(c.RenewLease("s", HOLDER, None, b"longer", TEXT)) == o.StreamFull(max_bytes=1)
    machine.apply(expiry_of(machine, HOLDER))
    assert machine.apply(acquire(c.LeaseHolder("p", 1))) == o.StreamFull(max_bytes=1)
    assert content(machine) == b"x!"


def test_producer_leases_are_bounded() -> None:
    machine = Machine(None)
    start(machine, None)
    results = [machine.apply(acquire(c.LeaseHolder(str(number), 0))) for number in range(MAX_PRODUCER_LEASES + 1)]
    assert results[-2:] == [o.LeaseRenewed(TERMS.duration_ms), o.TooManyLeases(MAX_PRODUCER_LEASES)]
    assert isinstance(machine.apply(acquire(c.LeaseHolder("0", 1))), o.LeaseRenewed)
    machine.apply(expiry_of(machine, None))
    assert_no_lease_is_stored(machine)


def test_repeated_create_compares_requested_lease(machine: Machine) -> None:
    start(machine, None)
    assert isinstance(machine.apply(create(lease=TERMS)), o.Created)
    assert isinstance(machine.apply(create()), o.Created)
    assert machine.apply(create(lease=c.LeaseTerms(1_000))) == o.ConfigMismatch("Stream-Lease")
