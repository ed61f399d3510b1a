"""Test that ``trim_heap`` returns free memory to the operating system."""

import ctypes

import pytest

from durable_streams_cluster.net.listener import trim_heap
from tests.support.server_process import resident_mb

LIBRARY = ctypes.CDLL(None)
PIECE = 100_000
"""Below the mmap threshold of glibc, above which freed blocks are returned automatically."""
PIECES = 1000


@pytest.mark.skipif(not hasattr(LIBRARY, "malloc_trim"), reason="requires glibc")
def test_what_is_free_before_something_used_is_returned() -> None:
    LIBRARY.malloc.restype, LIBRARY.malloc.argtypes = ctypes.c_void_p, [ctypes.c_size_t]
    LIBRARY.free.restype, LIBRARY.free.argtypes = None, [ctypes.c_void_p]
    *pieces, last = [LIBRARY.malloc(PIECE) for _ in range(PIECES)]
    for piece in pieces:
        ctypes.memset(piece, 1, PIECE)
    for piece in pieces:
        LIBRARY.free(piece)
    before = resident_mb()
    trim_heap()
    assert before - resident_mb() > PIECES * PIECE / 2**20 / 2
    LIBRARY.free(last)
