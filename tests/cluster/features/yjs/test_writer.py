"""Tests that the writer retries transient failures, because browsers send each update only once."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ClusterError, Forbidden, OutcomeUnknown, Overloaded, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.features.yjs.writer import PATIENCE_S, Writing
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended
from tests.cluster.features.yjs.inline_merger import Here
from tests.support.virtual_time_node import SimulatedClock, simulate

DOC = Document("test", "plan")
UPDATE = b"\2\0\0"


class Failing:
    """A stream service whose first ``times`` appends raise ``error``."""

    def __init__(self, error: ClusterError, times: int) -> None:
        self._error, self._times = error, times
        self.stored = list[bytes]()

    async def append(self, command: Append) -> Any:
        self._times -= 1
        if self._times >= 0:
            raise self._error
        self.stored.append(command.body)
        return Appended(Offset(1, 3), False, False, None)


def play(streams: Failing, main: Callable[[Writing], Awaitable[None]], **limits: int) -> None:
    async def run() -> None:
        await main(Writing(streams, Here(), replace(Limits(), **limits), SimulatedClock()))  # type: ignore[arg-type]

    simulate(run)


@pytest.mark.parametrize(
    "error", [Unavailable("no leader"), Overloaded("queue full"), OutcomeUnknown("leader crashed")]
)
def test_it_waits_until_it_can_be_stored(error: ClusterError) -> None:
    streams = Failing(error, 20)

    async def main(writing: Writing) -> None:
        assert (await writing.append(DOC, {}, UPDATE)).status == 204
        assert streams.stored == [UPDATE]
        assert writing._waiting == 0

    play(streams, main)


def test_it_does_not_wait_for_ever_and_not_for_what_will_not_change() -> None:
    for error, least_s, most_s in (
        (Unavailable("no leader"), PATIENCE_S, PATIENCE_S + 1),
        (Forbidden("permission denied", "append"), 0, 0),
    ):

        async def main(
            writing: Writing, error: ClusterError = error, least: float = least_s, most: float = most_s
        ) -> None:
            loop = asyncio.get_running_loop()
            with pytest.raises(type(error)):
                await writing.append(DOC, {}, UPDATE)
            assert least <= loop.time() <= most

        play(Failing(error, 1000), main)


def test_what_waits_is_bounded() -> None:
    async def main(writing: Writing) -> None:
        first = asyncio.ensure_future(writing.append(DOC, {}, UPDATE * 3))
        await asyncio.sleep(1)
        with pytest.raises(Overloaded):
            await writing.append(DOC, {}, UPDATE)
        await asyncio.wait([first])
        assert first.result().status == 204

    play(Failing(Unavailable("no leader"), 20), main, max_append_bytes=10, max_inflight_bytes=10)


def test_what_is_checked_is_bounded_too() -> None:
    """A large body is validated by the merger, and counts against the limit while it waits there."""

    async def main(writing: Writing) -> None:
        writing._merger = Here(lambda: 5.0)
        large = UPDATE * 1000
        first = asyncio.ensure_future(writing.append(DOC, {}, large))
        await asyncio.sleep(1)
        for write in (writing.check(large), writing.append(DOC, {}, large)):
            with pytest.raises(Overloaded):
                await write
        assert (await first).status == 204

    play(Failing(Unavailable(""), 0), main, max_append_bytes=4000, max_inflight_bytes=4000)
