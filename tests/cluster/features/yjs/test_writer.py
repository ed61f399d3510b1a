"""Tests that the writer retries transient failures, because browsers send each update only once."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.common.errors import (
    ClusterError,
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    Unavailable,
)
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.features.yjs.writer import RETRY_TIMEOUT_S, UpdateWriter
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.support.metrics import scrape
from tests.support.virtual_time_node import SimulatedClock

pytestmark = pytest.mark.loop("virtual")

DOC = Document("test", "plan")
UPDATE = b"\2\0\0"


class FlakyStreamService:
    """A stream service whose first ``times`` appends raise ``error``."""

    def __init__(self, error: ClusterError, times: int) -> None:
        self._error = error
        self._failures_left = times
        self.stored = list[bytes]()

    def last_stream_id(self, _path: str) -> int:
        return 1

    async def submit(self, command: Append) -> Any:
        self._failures_left -= 1
        if self._failures_left >= 0:
            raise self._error
        self.stored.append(command.body)
        return Appended(Offset(1, 3), False, False, None)


def make_writer(streams: FlakyStreamService, **limits: int) -> UpdateWriter:
    return UpdateWriter(streams, InlineMerger(), replace(Limits(), **limits), LimitRegistry(), SimulatedClock())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "error", [Unavailable("no leader"), Overloaded(Limit.WRITES, "queue full"), OutcomeUnknown("leader crashed")]
)
async def test_retries_transient_errors(error: ClusterError) -> None:
    streams = FlakyStreamService(error, 20)
    writer = make_writer(streams)
    assert (await writer.append(DOC, {}, UPDATE)).status == 204
    assert streams.stored == [UPDATE]
    assert not any(capacity.used for capacity in writer._inflight_bytes)
    metrics = Metrics()
    metrics.register(writer.collect_metrics)
    samples = scrape(metrics)
    assert (samples["yjs_writes_total{}"], samples["yjs_write_bytes_total{}"]) == (1, len(UPDATE))


@pytest.mark.parametrize(
    ("error", "min_s", "max_s"),
    [
        (Unavailable("no leader"), RETRY_TIMEOUT_S, RETRY_TIMEOUT_S + 1),
        (Forbidden("permission denied", "append"), 0, 0),
        (OverQuota("quota exceeded"), 0, 0),
    ],
)
async def test_gives_up_on_timeout_or_permanent_error(error: ClusterError, min_s: float, max_s: float) -> None:
    with pytest.raises(type(error)):
        await make_writer(FlakyStreamService(error, 1000)).append(DOC, {}, UPDATE)
    assert min_s <= asyncio.get_running_loop().time() <= max_s


async def test_limits_bytes_in_flight() -> None:
    writer = make_writer(FlakyStreamService(Unavailable("no leader"), 20), max_append_bytes=10, max_inflight_bytes=10)
    first = asyncio.ensure_future(writer.append(DOC, {}, UPDATE * 3))
    await asyncio.sleep(1)
    with pytest.raises(Overloaded):
        await writer.append(DOC, {}, UPDATE)
    await asyncio.wait([first])
    assert first.result().status == 204


async def test_large_update_in_validation_does_not_reject_small_one() -> None:
    large = UPDATE * 25_000
    writer = make_writer(
        FlakyStreamService(Unavailable(""), 0), max_append_bytes=len(large), max_inflight_bytes=len(large)
    )
    writer._merger = InlineMerger(lambda: 5.0)
    first = asyncio.ensure_future(writer.append(DOC, {}, large))
    await asyncio.sleep(1)
    assert (await writer.append(DOC, {}, UPDATE)).status == 204
    first.cancel()


async def test_bytes_in_validation_count_as_in_flight() -> None:
    """A large body is validated by the merger, and counts against the limit while it waits there."""
    writer = make_writer(FlakyStreamService(Unavailable(""), 0), max_append_bytes=4000, max_inflight_bytes=4000)
    writer._merger = InlineMerger(lambda: 5.0)
    large = UPDATE * 1000
    first = asyncio.ensure_future(writer.append(DOC, {}, large))
    await asyncio.sleep(1)
    for write in (writer.validate_initial_body(large), writer.append(DOC, {}, large)):
        with pytest.raises(Overloaded):
            await write
    assert (await first).status == 204
