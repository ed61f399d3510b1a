"""The cost and the size limit of input that spans many blocks."""

import struct
import sys
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from itertools import repeat
from types import SimpleNamespace
from uuid import uuid4

import pytest

from durable_streams_client._internal.lines import LineSplitter
from durable_streams_client.cli import main, records, stream_writes
from durable_streams_client.cli.import_export import RecordDecoder
from durable_streams_cluster.common.limits import MAX_APPEND_BYTES, MIB
from tests.support.server_process import LOOPBACK, Server

BLOCK = b"x" * 4096
BLOCK_COUNT = 500
MAX_ALLOCATED_BYTES = 20 * BLOCK_COUNT * len(BLOCK)


@contextmanager
def record_peak_allocation(allocations: list[int]) -> Iterator[None]:
    """Append the peak size of the block's allocations to ``allocations``, in bytes."""
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
        allocations.append(peak_bytes)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("block_bytes", [1, 2, 3, 100])
def test_lines_do_not_depend_on_block_size(block_bytes: int) -> None:
    data = b"\none\r\n\ntwo\rthree\nrest"
    splitter = LineSplitter()
    blocks = [data[start : start + block_bytes] for start in range(0, len(data), block_bytes)]
    lines = [line for block in blocks for line in splitter.feed(block)]
    assert [*lines, splitter.finish()] == data.split(b"\n")


@pytest.mark.parametrize(("format_", "start"), [("jsonl", b'"'), ("delimited", struct.pack(">I", 10 * MIB))])
def test_unfinished_record_is_not_copied_for_each_block(format_: str, start: bytes) -> None:
    decoder = RecordDecoder(format_, json_stream=False)
    assert not list(decoder.feed(start))
    allocations: list[int] = []
    for _ in range(BLOCK_COUNT):
        with record_peak_allocation(allocations):
            assert not list(decoder.feed(BLOCK))
    assert sum(allocations) < MAX_ALLOCATED_BYTES


async def test_append_does_not_copy_unfinished_line_for_each_block(monkeypatch: pytest.MonkeyPatch) -> None:
    allocations: list[int] = []

    async def read_blocks(_descriptor: int) -> AsyncIterator[bytes]:
        for _ in range(BLOCK_COUNT):
            with record_peak_allocation(allocations):
                yield BLOCK

    monkeypatch.setattr(stream_writes, "read_blocks", read_blocks)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=SimpleNamespace(fileno=lambda: 0)))
    assert [line async for line in stream_writes._read_lines()] == [BLOCK * BLOCK_COUNT]
    assert sum(allocations) < MAX_ALLOCATED_BYTES


def test_accepts_largest_record_of_any_node() -> None:
    assert records.MAX_RECORD_BYTES == MAX_APPEND_BYTES
    records.check_input_size(MAX_APPEND_BYTES + len("\ufeff\r\n".encode()), "line 1", "")


def test_import_refuses_endless_line() -> None:
    decoder = RecordDecoder("jsonl", json_stream=True, source="dump.json")
    assert list(decoder.feed(b"1\n")) == [b"1"]
    with pytest.raises(ValueError, match=r"line 2 of dump\.json: it is larger than 64 MiB.*Split it"):
        list(decoder.feed(bytes(65 * MIB)))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "name", "advice"),
    [([], "standard input", "use --lines or import"), (["--lines"], "line 2 of standard input", "1 record(s) were")],
)
def test_append_stops_reading_at_limit(
    options: list[str],
    name: str,
    advice: str,
    *,
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    blocks = repeat(bytes(MIB), 100)

    async def read_blocks(_descriptor: int) -> AsyncIterator[bytes]:
        yield b"first\n"
        for block in blocks:
            yield block

    monkeypatch.setattr(stream_writes, "read_blocks", read_blocks)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=SimpleNamespace(fileno=lambda: 0)))
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    assert main.main(["append", uuid4().hex, "--create", *options]) != 0
    error = capfd.readouterr().err
    assert f"cannot append {name}: it is larger than 64 MiB, the largest value of max-append-bytes" in error
    assert advice in error
    assert len(list(blocks)) == 100 - 65
