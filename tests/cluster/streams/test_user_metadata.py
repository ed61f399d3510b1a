"""User metadata in the state machine and the store, with the commands in separate batches and in one."""

import pytest

from durable_streams_cluster.streams.commands import Append, AppendQuota, Create, Delete, Fork, Quota, ReplaceMetadata
from durable_streams_cluster.streams.outcomes import Created, MetadataReplaced, MetadataVersionMismatch, QuotaExceeded
from durable_streams_cluster.streams.view import current_user_metadata
from tests.cluster.streams.harness import Machine

OBJECT = '{"title":"secret"}'


@pytest.fixture(params=[1, None], ids=["separate batches", "one batch"])
def machine(request: pytest.FixtureRequest) -> Machine:
    return Machine(request.param)


def create(metadata: str | None, quota: Quota | None = None) -> Create:
    return Create("s", "text/plain", None, None, False, b"", None, owner="o", quota=quota, user_metadata=metadata)


def get_version(machine: Machine) -> str:
    ref, meta = machine.lookup("s")
    return current_user_metadata(machine.store, ref, meta).version(ref)


def count_copies(machine: Machine) -> int:
    machine.end_step()
    return sum(OBJECT.encode() in value for _, value in machine.dump())


def test_version_is_accepted_once_even_if_the_object_is_unchanged(machine: Machine) -> None:
    machine.apply(create(OBJECT))
    command = ReplaceMetadata("s", OBJECT, get_version(machine))
    machine.apply(Append("s", "text/plain", b"x", True, None, None))
    assert machine.apply(command) == MetadataReplaced(get_version(machine))
    assert machine.apply(command) == MetadataVersionMismatch()
    assert count_copies(machine) == 1


@pytest.mark.parametrize("metadata", [None, OBJECT])
def test_recreated_stream_rejects_version_of_predecessor(machine: Machine, metadata: str | None) -> None:
    machine.apply(create(metadata))
    version = get_version(machine)
    machine.apply(Delete("s"))
    machine.apply(create(metadata))
    assert machine.apply(ReplaceMetadata("s", "{}", version)) == MetadataVersionMismatch()


@pytest.mark.parametrize("has_fork", [False, True])
def test_delete_removes_metadata_and_frees_quota(machine: Machine, has_fork: bool) -> None:
    machine.apply(create(OBJECT))
    if has_fork:
        machine.apply(Create("fork", None, None, None, False, b"", Fork("s", None, 0)))
    machine.apply(Delete("s"))
    assert count_copies(machine) == 0
    assert machine.store.usage("o").stored_bytes == 0


def test_quota_limits_growth_but_not_shrinking(machine: Machine) -> None:
    size = len(OBJECT)
    assert machine.apply(create(OBJECT, Quota(None, size - 1))) == QuotaExceeded("bytes", 0, size - 1)
    assert isinstance(machine.apply(create(OBJECT, Quota(None, size))), Created)
    stream_id = machine.lookup("s")[0].id
    larger = ReplaceMetadata("s", OBJECT.replace("secret", "secrets"), None, AppendQuota(stream_id, size))
    assert machine.apply(larger) == QuotaExceeded("bytes", size, size)
    assert isinstance(machine.apply(ReplaceMetadata("s", "{}", None, AppendQuota(stream_id, 1))), MetadataReplaced)
    machine.end_step()
    assert machine.store.usage("o").stored_bytes == len("{}")
