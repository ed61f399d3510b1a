"""``DeferredWrites``: the effect of a failed check on the writes that wait for it."""

from unittest.mock import Mock

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.service.deferred_writes import DeferredWrites
from durable_streams_cluster.streams.commands import Delete, WriteCommand

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize(("error", "submitted"), [(Unavailable("no leader"), 0), (Overloaded(Limit.WRITES, "busy"), 2)])
async def test_only_an_outage_fails_the_waiting_writes(error: Exception, submitted: int) -> None:
    """Regression: without a quorum, an append after a delete waited for the timeouts of both."""
    group = Mock()
    submit = Mock(return_value=WriteFuture())
    writes = DeferredWrites(group)

    async def fail() -> WriteCommand:
        raise error

    futures = [writes.defer(Delete("s"), 1, prepare, submit) for prepare in (fail, None, None)]
    await writes.last_by_path["s"]
    assert (submit.call_count, group.release.call_count, writes.last_by_path) == (submitted, 3, {})
    for future in futures[: len(futures) - submitted]:
        with pytest.raises(type(error)):
            await future
