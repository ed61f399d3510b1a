"""The size of the C heap of the test process."""

import ctypes

import pytest

requires_mallinfo = pytest.mark.skipif(
    not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="measuring the heap requires mallinfo2 (glibc 2.33 or later)"
)


class Mallinfo(ctypes.Structure):
    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


def heap_bytes() -> int:
    """Return the bytes in use. Unlike ``tracemalloc``, this includes the memory of native libraries."""
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = Mallinfo
    info = mallinfo2()
    return int(info.uordblks + info.hblkhd)
