"""The disk fault kinds, by name.

Each kind is a function that takes an empty directory and a seed. It injects one fault, checks the node's behavior and
data, and returns a short description of the outcome or raises ``ViolationError``. To add a kind, write such a
function and register it here.
"""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.robustness.disk_faults import corruption, disk_full, io_faults
from tests.robustness.power_loss.shim import CallKind

Injector = Callable[[Path, str], str]

KINDS: Final[Mapping[str, Injector]] = {
    "unsynced bytes: torn tail": partial(corruption.corrupt_unsynced, corrupt=corruption.tear_tail),
    "unsynced bytes: zero pages": partial(corruption.corrupt_unsynced, corrupt=corruption.zero_pages),
    "unsynced bytes: garbage pages": partial(corruption.corrupt_unsynced, corrupt=corruption.randomize_pages),
    "unsynced bytes: reordered pages": partial(corruption.corrupt_unsynced, corrupt=corruption.reorder_pages),
    "older of two live WALs cut": corruption.truncate_older_wal,
    "flipped bit: WAL": partial(corruption.flip_bit, pattern="db/*.log"),
    "flipped bit: SST": partial(corruption.flip_bit, pattern="db/*.sst"),
    "flipped bit: MANIFEST": partial(corruption.flip_bit, pattern="db/MANIFEST-*"),
    "flipped bit: CURRENT": partial(corruption.flip_bit, pattern="db/CURRENT"),
    "flipped bit: OPTIONS": partial(corruption.flip_bit, pattern="db/OPTIONS-*"),
    "flipped bit: IDENTITY": partial(corruption.flip_bit, pattern="db/IDENTITY"),
    "flipped bit: rocksdict-config.json": partial(corruption.flip_bit, pattern="db/rocksdict-config.json"),
    "flipped bit: format": partial(corruption.flip_bit, pattern="format"),
    "flipped bit: synced-batch": partial(corruption.flip_bit, pattern="synced-batch"),
    **{
        f"sync fails: {file}": partial(io_faults.fail_call, file=file, kind=CallKind.SYNC)
        for file in io_faults.TARGET_FILES
    },
    **{
        f"write fails: {file}": partial(io_faults.fail_call, file=file, kind=CallKind.WRITE)
        for file in io_faults.TARGET_FILES
    },
    "any call fails during a start": io_faults.fail_call_at_start,
    "write stall": io_faults.stall_writes,
    "disk full by its own streams": disk_full.fill_with_streams,
    "disk full by others": disk_full.fill_externally,
    "second process on the directory": io_faults.start_second_process,
}
