"""Crash points: journal positions at which the power could have failed.

The points are grouped by kind, so that rare kinds are tested as often as common ones. Durability changes only when an
fsync completes. The point just before that has the most unsynced data, so it is more valuable than the many points
between fsyncs. Some points should almost never occur (see ``suspicious``) and get extra probes when they do.
"""

import random
from collections import defaultdict

from tests.robustness.power_loss.journal import DONE, SYNCS, Change, Model
from tests.robustness.power_loss.shim import Kind

ENDINGS = {".log": "WAL", "synced-batch": "synced-batch", ".sst": "table"}


def moments(model: Model) -> dict[str, list[int]]:
    """Return the crash points by kind, as journal positions for ``Model.at``."""
    found: defaultdict[str, list[int]] = defaultdict(list)
    done = [each for each in model.records if each.state == DONE]
    for each in done:
        found["any call"].append(each.at)
        if each.kind in SYNCS:
            # Just before and just after the fsync completed.
            found[f"sync of a {_class(each)}"] += [each.offset, each.offset + 1]
    return found


def choose(model: Model, chance: random.Random) -> tuple[str, int]:
    """Choose a kind at random, and then one of its crash points."""
    found = moments(model)
    kind = chance.choice(sorted(found))
    return kind, chance.choice(found[kind])


def _class(sync: Change) -> str:
    if sync.second:
        return "directory"
    name = sync.path.rpartition("/")[2]
    return next((kind for ending, kind in ENDINGS.items() if name.endswith(ending)), name.partition("-")[0])


def suspicious(model: Model) -> list[int]:
    """Return the points at which two live WALs have unsynced data, or one does while synced-batch is synced."""
    files = [each for each in model.records if each.state == DONE and each.path.endswith((".log", "synced-batch"))]
    events = sorted((each.offset if each.kind is Kind.SYNC else each.at, each.at, each) for each in files)
    unsynced: defaultdict[str, set[int]] = defaultdict(set)
    found = []
    for when, _, each in events:
        wals = sum(map(bool, unsynced.values()))
        if each.path.endswith("synced-batch"):
            found += [when + 1] if each.kind is Kind.SYNC and wals else []
        elif each.kind is Kind.WRITE:
            unsynced[each.path].add(each.at)
            found += [when + 1] if wals > (len(unsynced[each.path]) > 1) else []
        elif each.kind is Kind.SYNC:
            unsynced[each.path] = {at for at in unsynced[each.path] if at > each.at}
        elif each.kind is Kind.UNLINK:
            unsynced.pop(each.path, None)
    return found
