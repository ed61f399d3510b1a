"""Tests of the subprocess that merges and validates updates."""

import asyncio
import os
import signal
from functools import partial

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.features.yjs import merge_process as module
from durable_streams_cluster.features.yjs.merge import merge
from durable_streams_cluster.features.yjs.merge_process import MergePool
from durable_streams_proto import lib0 as frames
from tests.client.yjs.writers import Writer, contents
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.integration

UPDATES = list[bytes]()
WRITER = Writer(1, UPDATES)
for _ in range(3):
    WRITER.text += "abc"
BODY = b"".join(map(frames.frame, UPDATES))


def decode_text(merged: list[bytes]) -> str:
    (update,) = frames.split(b"".join(merged))
    reader = Writer(2, [])
    reader.apply([update])
    return contents(reader.doc)[0]


async def test_merges_and_validates_updates() -> None:
    merger = MergePool(64 * MIB)
    try:
        assert decode_text(await merger.merge(BODY, MIB)) == "abc" * 3
        await merger.validate(BODY)
        for call in (merger.validate, partial(merger.merge, max_bytes=MIB)):
            with pytest.raises(ValueError, match=r"."):
                await call(frames.frame(b"\xff"))
        merged = await asyncio.gather(*(merger.merge(BODY, MIB) for _ in range(5)))
        assert all(result == merged[0] for result in merged)
    finally:
        await merger.aclose()


async def test_cancelled_request_does_not_corrupt_next_response() -> None:
    merger = MergePool(64 * MIB)
    try:
        await merger.validate(BODY)
        request = asyncio.ensure_future(merger.validate(BODY))
        await settle()
        request.cancel()
        await asyncio.wait([request])
        assert decode_text(await merger.merge(BODY, MIB)) == "abc" * 3
    finally:
        await merger.aclose()


async def test_restarts_after_crash() -> None:
    merger = MergePool(64 * MIB)
    try:
        await merger.validate(BODY)
        process = merger._processes[0]._process
        assert process is not None
        os.kill(process.pid, signal.SIGSTOP)
        request = asyncio.ensure_future(merger.validate(BODY))
        await asyncio.sleep(0)
        process.kill()
        with pytest.raises(Unavailable):
            await request
        assert decode_text(await merger.merge(BODY, MIB)) == "abc" * 3
    finally:
        await merger.aclose()


async def test_small_request_does_not_wait_for_large_one() -> None:
    merger = MergePool(64 * MIB)
    large_body = BODY * 5_000
    try:
        await merger.validate(large_body)
        (process,) = (handle._process for handle in merger._processes if handle._process is not None)
        os.kill(process.pid, signal.SIGSTOP)
        large = asyncio.ensure_future(merger.validate(large_body))
        await settle()
        await merger.validate(BODY)
        assert not large.done()
        os.kill(process.pid, signal.SIGCONT)
        await large
    finally:
        await merger.aclose()


async def test_exits_when_idle() -> None:
    original_timeout_s = module.IDLE_TIMEOUT_S
    module.IDLE_TIMEOUT_S = 0.0
    merger = MergePool(64 * MIB)
    try:
        await merger.validate(BODY)
        process = merger._processes[0]._process
        assert process is not None
        assert await process.wait() == 0
        assert merger._processes[0]._process is None
        await merger.validate(BODY)
    finally:
        module.IDLE_TIMEOUT_S = original_timeout_s
        await merger.aclose()


@pytest.mark.parametrize(("merge_bytes", "part_count"), [(MIB, 1), (2000, 2), (0, 3)])
async def test_merges_in_parts_if_the_memory_does_not_suffice(merge_bytes: int, part_count: int) -> None:
    """Regression: a merge took 100 times the size of its input, outside every budget."""
    merger = MergePool(merge_bytes)
    try:
        merged = await merger.merge(BODY, MIB)
    finally:
        await merger.aclose()
    assert len(merged) == part_count
    assert merge(frames.split(b"".join(merged))) == merge(UPDATES)
