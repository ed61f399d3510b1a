"""The disk fault kinds, by name.

Each kind is a function that takes an empty directory and a seed. It injects one fault, checks the node's behavior and
data, and returns a short description of the outcome or raises ``ContradictionError``. To add a kind, write such a
function and register it here.
"""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.robustness.disk_faults import corruption, disk_full, io_faults
from tests.robustness.power_loss.shim import Kind

Inject = Callable[[Path, str], str]

KINDS: Final[Mapping[str, Inject]] = {
    "unsynced bytes: torn tail": partial(corruption.unsynced, damage=corruption.torn),
    "unsynced bytes: zero pages": partial(corruption.unsynced, damage=corruption.zeros),
    "unsynced bytes: garbage pages": partial(corruption.unsynced, damage=corruption.garbage),
    "unsynced bytes: reordered pages": partial(corruption.unsynced, damage=corruption.reordered),
    "older of two live WALs cut": corruption.older_wal,
    "flipped bit: WAL": partial(corruption.flipped, pattern="db/*.log"),
    "flipped bit: SST": partial(corruption.flipped, pattern="db/*.sst"),
    "flipped bit: MANIFEST": partial(corruption.flipped, pattern="db/MANIFEST-*"),
    "flipped bit: CURRENT": partial(corruption.flipped, pattern="db/CURRENT"),
    "flipped bit: OPTIONS": partial(corruption.flipped, pattern="db/OPTIONS-*"),
    "flipped bit: IDENTITY": partial(corruption.flipped, pattern="db/IDENTITY"),
    "flipped bit: rocksdict-config.json": partial(corruption.flipped, pattern="db/rocksdict-config.json"),
    "flipped bit: format": partial(corruption.flipped, pattern="format"),
    "flipped bit: synced-batch": partial(corruption.flipped, pattern="synced-batch"),
    **{f"sync fails: {file}": partial(io_faults.failing, file=file, kind=Kind.SYNC) for file in io_faults.CALLS},
    **{f"write fails: {file}": partial(io_faults.failing, file=file, kind=Kind.WRITE) for file in io_faults.CALLS},
    "any call fails during a start": io_faults.failing_start,
    "write stall": io_faults.stall,
    "disk full by its own streams": disk_full.by_itself,
    "disk full by others": disk_full.by_others,
    "second process on the directory": io_faults.second_process,
}
