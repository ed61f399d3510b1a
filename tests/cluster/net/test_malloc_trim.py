"""Test that ``trim_heap`` returns free memory to the operating system."""

import ctypes

import pytest

from durable_streams_cluster.net.listener import trim_heap
from tests.support.server_process import resident_mb

LIBC = ctypes.CDLL(None)
BLOCK_BYTES = 100_000
"""Below the mmap threshold of glibc, above which freed blocks are returned automatically."""
BLOCK_COUNT = 1000


@pytest.mark.skipif(not hasattr(LIBC, "malloc_trim"), reason="requires glibc")
def test_releases_free_blocks_below_a_live_block() -> None:
    LIBC.malloc.restype = ctypes.c_void_p
    LIBC.malloc.argtypes = [ctypes.c_size_t]
    LIBC.free.restype = None
    LIBC.free.argtypes = [ctypes.c_void_p]
    *blocks, last = [LIBC.malloc(BLOCK_BYTES) for _ in range(BLOCK_COUNT)]
    for block in blocks:
        ctypes.memset(block, 1, BLOCK_BYTES)
    for block in blocks:
        LIBC.free(block)
    before = resident_mb()
    trim_heap()
    assert before - resident_mb() > BLOCK_COUNT * BLOCK_BYTES / 2**20 / 2
    LIBC.free(last)
