"""Tests of the subprocess that merges and validates updates."""

import asyncio
import os
import signal

import pytest

from durable_streams_client._internal import lib0 as frames
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.yjs import merge_process as module
from durable_streams_cluster.features.yjs.merge_process import Merger
from tests.client.yjs.writers import Writer, seen
from tests.cluster.auth.factories import looped
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.integration

UPDATES = list[bytes]()
WRITER = Writer(1, UPDATES)
for _ in range(3):
    WRITER.text += "abc"
BODY = b"".join(map(frames.frame, UPDATES))


def read(merged: list[bytes]) -> str:
    (update,) = frames.split(b"".join(merged))
    reader = Writer(2, [])
    reader.hear([update])
    return seen(reader.doc)[0]


@looped
async def test_it_merges_and_checks() -> None:
    merger = Merger()
    try:
        assert read(await merger.merge(BODY)) == "abc" * 3
        await merger.check(BODY)
        for refused in (merger.check, merger.merge):
            with pytest.raises(ValueError, match=r"."):
                await refused(frames.frame(b"\xff"))
        merged = await asyncio.gather(*(merger.merge(BODY) for _ in range(5)))
        assert all(each == merged[0] for each in merged)
    finally:
        await merger.aclose()


@looped
async def test_whoever_gives_up_does_not_leave_the_answer_to_the_next() -> None:
    merger = Merger()
    try:
        await merger.check(BODY)
        asked = asyncio.ensure_future(merger.check(BODY))
        await settle()
        asked.cancel()
        await asyncio.wait([asked])
        assert read(await merger.merge(BODY)) == "abc" * 3
    finally:
        await merger.aclose()


@looped
async def test_one_that_dies_is_replaced() -> None:
    merger = Merger()
    try:
        await merger.check(BODY)
        process = merger._process
        assert process is not None
        os.kill(process.pid, signal.SIGSTOP)
        asked = asyncio.ensure_future(merger.check(BODY))
        await asyncio.sleep(0)
        process.kill()
        with pytest.raises(Unavailable):
            await asked
        assert read(await merger.merge(BODY)) == "abc" * 3
    finally:
        await merger.aclose()


@looped
async def test_without_work_it_ends() -> None:
    kept, module.IDLE_S = module.IDLE_S, 0.0
    merger = Merger()
    try:
        await merger.check(BODY)
        process = merger._process
        assert process is not None
        assert await process.wait() == 0
        assert merger._process is None
        await merger.check(BODY)
    finally:
        module.IDLE_S = kept
        await merger.aclose()
