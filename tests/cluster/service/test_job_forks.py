"""The job marker that a fork inherits, on the shard of its source and on another one."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.service.fork_protocol import READ_JOB_MARKER
from durable_streams_cluster.streams import jobs
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork, LeaseHolder, Producer, RenewLease
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.support.sharded import running_shards

pytestmark = pytest.mark.loop("virtual")

JSON = "application/json"
RUNNING = b'{"$attempt":1,"status":"running"}'
COMPLETED = b'{"$attempt":1,"status":"completed"}'
ON_BOTH_SHARDS = pytest.mark.parametrize("shard", [0, 1], ids=["same shard", "other shard"])


class Job:
    """A job on shard 0, with the offset after its first message and after each of its appends."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.streams = deployment.shards[0].router
        self.path = deployment.path_on(0, "job")
        self.offsets = []

    async def write(self, *bodies):
        created = await self.streams.submit(Create(self.path, JSON, None, None, False, b"0", None))
        self.offsets.append(created.next_offset)
        await self.streams.submit(RenewLease(self.path, LeaseHolder("$attempt", 1), 60_000, b"0", JSON))
        for seq, body in enumerate(bodies):
            self.offsets.append((await self.streams.submit(self.build_append(seq, body))).next_offset)

    def build_append(self, seq, body):
        return Append(self.path, JSON, body, body == COMPLETED, None, Producer("$attempt", 1, seq))

    def build_fork(self, shard, offset=None, source=None):
        path = self.deployment.path_on(shard, f"fork-of-{source}-at-{offset}")
        return Create(path, JSON, None, None, True, b"", Fork(source or self.path, offset, 0))

    async def fork(self, command):
        """Create a fork, and return the marker that both HEAD and the listing report."""
        assert isinstance(await self.streams.submit(command), Created)
        marker = await self.read_marker(command.path)
        (row,) = (await self.streams.list_streams(command.path, "", 1)).streams
        assert row.job_marker == marker
        return marker

    async def read_marker(self, path):
        return (await self.streams.head(path)).job_marker


@ON_BOTH_SHARDS
@pytest.mark.parametrize(
    ("bodies", "inherits"),
    [((RUNNING, b"1", COMPLETED), [False, False, False, True]), ((RUNNING, b"1"), [False, True, True])],
    ids=["completed", "running"],
)
async def test_fork_inherits_only_a_marker_before_its_fork_point(shard, bodies, inherits):
    async with running_shards(2, background=False) as deployment:
        job = Job(deployment)
        await job.write(*bodies)
        marker = await job.read_marker(job.path)
        assert marker is not None
        markers = [await job.fork(job.build_fork(shard, offset)) for offset in job.offsets]
        assert markers == [marker if is_inherited else None for is_inherited in inherits]


@ON_BOTH_SHARDS
@pytest.mark.parametrize("user_metadata", [None, '{"a":1}'])
async def test_fork_keeps_its_marker_and_passes_it_on(shard, user_metadata):
    async with running_shards(2, background=False) as deployment:
        job = Job(deployment)
        await job.write(RUNNING, COMPLETED)
        command = replace(job.build_fork(shard), user_metadata=user_metadata)
        marker = await job.fork(command)
        assert '"completed"' in marker
        assert (await job.streams.submit(command)).existed
        await job.streams.submit(Delete(job.path))
        assert (await job.streams.head(command.path)).user_metadata == (user_metadata or "{}")
        assert await job.fork(job.build_fork(0, source=command.path)) == marker


@pytest.mark.parametrize(("body", "is_inherited"), [(b"1", True), (COMPLETED, False)])
async def test_source_is_appended_to_after_its_pin(body, is_inherited):
    async with running_shards(2, background=False) as deployment:
        job = Job(deployment)
        await job.write(RUNNING)
        marker = await job.read_marker(job.path)
        assert marker is not None
        calls = deployment.shards[0].calls
        _, read_marker = calls._handlers[READ_JOB_MARKER.name]

        async def append_and_read(pin):
            assert isinstance(await job.streams.submit(job.build_append(1, body)), Appended)
            return await read_marker(pin)

        calls.serve(READ_JOB_MARKER, append_and_read)
        assert await job.fork(job.build_fork(1)) == (marker if is_inherited else None)


async def test_source_on_older_build_can_be_forked():
    async with running_shards(2, background=False) as deployment:
        job = Job(deployment)
        await job.write(RUNNING, COMPLETED)
        del deployment.shards[0].calls._handlers[READ_JOB_MARKER.name]
        assert await job.fork(job.build_fork(1)) is None


@ON_BOTH_SHARDS
async def test_fork_inherits_no_marker_before_the_level_has_risen(shard, monkeypatch):
    monkeypatch.setattr(jobs, "INHERITANCE_LEVEL", FEATURE_LEVEL + 1)
    async with running_shards(2, background=False) as deployment:
        job = Job(deployment)
        await job.write(RUNNING, COMPLETED)
        assert await job.fork(job.build_fork(shard)) is None
