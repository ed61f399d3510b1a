"""Tests of the order check in the readers of the benchmarks' ``sdk`` rows."""

from collections.abc import AsyncIterator

import pytest

from benchmarks.loadgen.sdk_clients import run_blocking
from benchmarks.loadgen.sdk_workloads import LAST_MESSAGE, MESSAGE, generate_until, read_in_order
from benchmarks.loadgen.wrk import LoadError


async def deliver(*chunks: bytes) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk


def test_reader_counts_the_warm_up_and_the_trial_separately() -> None:
    chunks = deliver(*generate_until(0), MESSAGE % 0 + MESSAGE % 1, MESSAGE % 2 + LAST_MESSAGE % 3)
    assert run_blocking(read_in_order(chunks)) == 1
    assert run_blocking(read_in_order(chunks)) == 4


@pytest.mark.parametrize(
    "rest",
    [
        pytest.param(MESSAGE % 2 + LAST_MESSAGE % 3, id="lost"),
        pytest.param(LAST_MESSAGE % 2, id="lost before the last"),
        pytest.param(b"", id="last lost"),
        pytest.param(MESSAGE % 0 + LAST_MESSAGE % 1, id="duplicated"),
        pytest.param(LAST_MESSAGE % 1 * 2, id="last duplicated"),
        pytest.param(MESSAGE % 2 + MESSAGE % 1 + LAST_MESSAGE % 3, id="reordered"),
    ],
)
def test_reader_rejects_a_wrong_sequence(rest: bytes) -> None:
    with pytest.raises(LoadError, match="message 1"):
        run_blocking(read_in_order(deliver(MESSAGE % 0, rest)))
