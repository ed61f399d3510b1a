"""Crash points: journal positions at which the power could have failed.

The points are grouped by kind, so that rare kinds are tested as often as common ones. Durability changes only when an
fsync completes. The point just before that has the most unsynced data, so it is more valuable than the many points
between fsyncs. Some points should almost never occur (see ``find_suspicious_points``) and get extra probes when they
do.
"""

import random
from collections import defaultdict

from tests.robustness.power_loss.journal import DONE, SYNC_KINDS, Change, DiskModel
from tests.robustness.power_loss.shim import CallKind

FILE_KINDS_BY_SUFFIX = {".log": "WAL", "synced-batch": "synced-batch", ".sst": "table", ".blob": "blob"}


def list_crash_points(model: DiskModel) -> dict[str, list[int]]:
    """Return the crash points by kind, as journal positions for ``DiskModel.at``."""
    points: defaultdict[str, list[int]] = defaultdict(list)
    completed = [record for record in model.records if record.state == DONE]
    for record in completed:
        points["any call"].append(record.position)
        if record.kind in SYNC_KINDS:
            # Just before and just after the fsync completed.
            points[f"sync of a {_file_kind(record)}"] += [record.offset, record.offset + 1]
    return points


def choose_crash_point(model: DiskModel, rng: random.Random) -> tuple[str, int]:
    """Choose a kind at random, and then one of its crash points."""
    points = list_crash_points(model)
    kind = rng.choice(sorted(points))
    return kind, rng.choice(points[kind])


def _file_kind(sync: Change) -> str:
    if sync.aux:
        return "directory"
    name = sync.path.rpartition("/")[2]
    return next(
        (kind for suffix, kind in FILE_KINDS_BY_SUFFIX.items() if name.endswith(suffix)), name.partition("-")[0]
    )


def find_suspicious_points(model: DiskModel) -> list[int]:
    """Return the points at which two live WALs have unsynced data, or one does while synced-batch is synced."""
    records = [
        record for record in model.records if record.state == DONE and record.path.endswith((".log", "synced-batch"))
    ]
    events = sorted(
        (record.offset if record.kind is CallKind.SYNC else record.position, record.position, record)
        for record in records
    )
    unsynced: defaultdict[str, set[int]] = defaultdict(set)
    points = []
    for position, _, record in events:
        dirty_wals = sum(map(bool, unsynced.values()))
        if record.path.endswith("synced-batch"):
            points += [position + 1] if record.kind is CallKind.SYNC and dirty_wals else []
        elif record.kind is CallKind.WRITE:
            unsynced[record.path].add(record.position)
            points += [position + 1] if dirty_wals > (len(unsynced[record.path]) > 1) else []
        elif record.kind is CallKind.SYNC:
            unsynced[record.path] = {
                write_position for write_position in unsynced[record.path] if write_position > record.position
            }
        elif record.kind is CallKind.UNLINK:
            unsynced.pop(record.path, None)
    return points
