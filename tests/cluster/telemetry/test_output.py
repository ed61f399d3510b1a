"""Queued output: a reader that stalls costs the oldest lines, and never blocks the writer."""

import os
from contextlib import redirect_stderr
from typing import TextIO, cast

import pytest

from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_common.output import QueuedOutput


@pytest.mark.parametrize("is_blocking", [True, False])
def test_stalled_reader_gets_the_newest_lines_and_the_rest_is_counted(is_blocking: bool) -> None:
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, is_blocking)
    lines = [f"{number:01000}\n" for number in range(2000)]
    with open(read_end) as reader, open(write_end, "w") as pipe, QueuedOutput(pipe, max_bytes=10_000) as output:
        for line in lines:
            output.write(line)
        received = [reader.readline()]
        while received[-1] != lines[-1]:
            received.append(reader.readline())
        assert output.drain(20)
    assert received == sorted(set(received) & set(lines))
    assert 0 < output.dropped_lines == len(lines) - len(received)


def test_lines_for_a_closed_pipe_are_counted_in_the_metric() -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    with open(write_end, "w") as pipe, QueuedOutput(pipe) as output, redirect_stderr(cast("TextIO", output)):
        output.write("one\ntwo\n")
        assert output.drain(20)
        assert b"log_lines_dropped_total 2.0" in Metrics().render()
