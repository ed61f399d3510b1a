"""Simulation of a power cut: all synced data survives, and a random part of the unsynced data.

Each file and directory is treated independently, like on a disk that has written back only some pages:

* File content: none, all or a prefix of the unsynced changes survive. Alternatively, each page (or sector) reverts to
  some earlier state, and the file has any of its earlier lengths. Pages that were never written back read as zeros, or
  occasionally as garbage.
* Directory entries: none, all, a prefix or any subset of the unsynced changes survive. A file can be missing although
  its content was synced, an old name can return, and a deleted file can reappear.

A rename is atomic. If it survives, so does every earlier change to the entries of the same directory. Journaling file
systems (ext4, XFS, Btrfs) preserve that order, although POSIX does not guarantee it. RocksDB relies on it: it creates a
MANIFEST, renames a file to CURRENT, and only then syncs the directory. Other directory changes survive independently of
each other. Synced content and lengths are preserved.
"""

import dataclasses
import operator
import random
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from tests.robustness.power_loss.journal import DIRECTORY, Change, File, Model, Snapshot, rename, settle
from tests.robustness.power_loss.shim import Kind, Shim


@dataclasses.dataclass(frozen=True, slots=True)
class Weights:
    """Relative weights of the possible outcomes for file content and for directory entries."""

    content: Mapping[str, int]
    names: Mapping[str, int]


LAWFUL: Final = Weights(
    content={"nothing": 6, "prefix": 4, "pages": 5, "holes": 2, "garbage": 1, "all": 2},
    names={"nothing": 3, "prefix": 3, "any": 2, "all": 2},
)
NOTHING: Final = Weights(content={"nothing": 1}, names={"nothing": 1})
"""Weights that drop all unsynced changes."""
NAMES_ONLY: Final = Weights(content={"nothing": 1}, names={"all": 1})

PAGE, SECTOR = 4096, 512


@dataclasses.dataclass(slots=True)
class Loss:
    """Statistics on the data that a power cut dropped."""

    unsynced: int = 0
    dropped: int = 0
    """Number of unsynced bytes that did not survive unchanged."""
    files: int = 0
    names: int = 0
    """Number of directory changes that were reverted."""
    wals: int = 0
    """Number of WAL files that lost data."""
    wal_unsynced: int = 0
    wal_dropped: int = 0
    switches: int = 0
    """Number of WAL files created, excluding the first one of each start."""
    syncs: int = 0

    def add(self, other: "Loss") -> None:
        for field in dataclasses.fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def __str__(self) -> str:
        return (
            f"{self.unsynced} bytes unsynced, {self.dropped} dropped from {self.files} files (WALs: {self.wal_dropped} "
            f"of {self.wal_unsynced}, from {self.wals}), {self.names} directory changes reverted; "
            f"{self.switches} WAL switches, {self.syncs} syncs"
        )


class Disk:
    """A journaled directory that can undergo repeated power cuts."""

    def __init__(self, shim: Shim) -> None:
        assert shim.journal is not None, "a power cut requires a journal"
        self._shim = shim
        self._journal = shim.journal
        self.before = Snapshot.take(shim.root)

    def settle(self) -> None:
        """Resolve pending journal records. Call this after a process exit that is not followed by a power cut."""
        settle(self._journal, self._shim.root)

    def model(self) -> Model:
        """Return a model of the disk's content and of its durable part. No process may be running.

        Raises:
            JournalError: The shim missed a change.
        """
        self.settle()
        return Model(self.before, self._journal, self._shim.root, self._shim.graveyard)

    def cut(self, chance: random.Random, weights: Weights = LAWFUL, model: Model | None = None) -> Loss:
        """Replace the directory with one possible outcome of a power cut.

        Pass ``model`` to reuse a model that has already been built.

        Raises:
            JournalError: The shim missed a change.
        """
        root = self._shim.root
        fresh, stale = root.with_name(root.name + ".new"), root.with_name(root.name + ".old")
        loss = leave(model or self.model(), fresh, chance, weights)
        root.rename(stale)
        fresh.rename(root)
        shutil.rmtree(stale)
        for each in self._shim.graveyard.iterdir():
            each.unlink()
        self._journal.unlink(missing_ok=True)
        self.before = Snapshot.take(root)
        return loss


def leave(model: Model, into: Path, chance: random.Random, weights: Weights = LAWFUL, *, link: bool = True) -> Loss:
    """Write one possible outcome of a power cut to the new directory ``into``.

    If ``link`` is true, files that lost nothing are hard-linked instead of copied. Intact SST files are always linked,
    because they are immutable.
    """
    loss = Loss(
        switches=max(0, model.count(Kind.CREATE, ".log") - model.count(Kind.START)), syncs=model.count(Kind.SYNC)
    )
    names = choose_names(model, chance, loss, weights.names)
    into.mkdir()
    made: dict[int, Path] = {}
    for name in sorted(names):  # A directory sorts before its entries.
        path, inode = into / name, names[name]
        if inode == DIRECTORY:
            path.mkdir()
            if (model.root / name).is_dir():
                shutil.copymode(model.root / name, path)
        elif inode in made:
            path.hardlink_to(made[inode])
        else:
            made[inode], file = path, model.files[inode]
            content = choose_content(file, chance, loss, weights.content)
            whole = content == file.content and not file.changed_later
            if whole and (link or name.endswith(".sst")):
                path.hardlink_to(file.where)
            else:
                path.write_bytes(content)
                shutil.copymode(file.where, path)
    return loss


def choose_names(model: Model, chance: random.Random, loss: Loss, weights: Mapping[str, int]) -> dict[str, int]:
    """Choose the directory entries that survive the power cut."""
    keep = {change.at for change in model.naming if change.synced}
    unsynced: dict[str, list[Change]] = {}
    for change in model.naming:
        if not change.synced:
            unsynced.setdefault(change.parent, []).append(change)
    for changes in unsynced.values():
        kept = _pick(weights, chance)
        if kept == "any":
            picked = {change.at: change for change in changes if chance.random() < 0.5}
            last = max((at for at, change in picked.items() if change.kind is Kind.RENAME), default=-1)
            chosen = [change for change in changes if change.at < last or change.at in picked]
        else:
            count = {"nothing": 0, "all": len(changes)}.get(kept, chance.randint(0, len(changes)))
            chosen = changes[:count]
        keep |= {change.at for change in chosen}
        loss.names += len(changes) - len(chosen)
    names = dict(model.before.names)
    for change in model.naming:
        if change.at in keep:
            rename(names, change)
    for name in sorted(names):  # A directory sorts before its entries.
        parent = name.rpartition("/")[0]
        if parent and names.get(parent) != DIRECTORY:
            del names[name]
    return names


def choose_content(file: File, chance: random.Random, loss: Loss, weights: Mapping[str, int]) -> bytes:
    """Choose the content of one file after the power cut."""
    unsynced = file.unsynced
    if not unsynced:
        return file.content
    how = _pick(weights, chance)
    if how in {"nothing", "all"}:
        content = file.content if how == "all" else _prefix(file, 0, 0)
    elif how == "prefix":
        count = chance.randint(1, len(unsynced))
        content = _prefix(file, count, chance.randint(0, max(0, unsynced[count - 1].result)))
    else:
        content = _pages(file, how, chance)
    written = sum(change.result for change in unsynced if change.kind is Kind.WRITE)
    same = sum(
        sum(map(operator.eq, content[change.offset : change.offset + change.result], change.new))
        for change in unsynced
        if change.kind is Kind.WRITE
    )
    loss.unsynced += written
    loss.dropped += written - same
    wal = unsynced[0].path.endswith(".log")
    loss.files += content != file.content
    loss.wals += wal and content != file.content
    loss.wal_unsynced += written if wal else 0
    loss.wal_dropped += written - same if wal else 0
    return content


def _pick(weights: Mapping[str, int], chance: random.Random) -> str:
    return chance.choices(list(weights), list(weights.values()))[0]


def _prefix(file: File, count: int, last: int) -> bytes:
    """Return the content with all synced changes and the first ``count`` unsynced changes applied.

    If the last of these unsynced changes is a write, only its first ``last`` bytes are applied.
    """
    work = bytearray(file.base)
    unsynced = file.unsynced
    left = {change.at for change in unsynced[count:]}
    torn = unsynced[count - 1].at if count else None
    for change in file.changes:
        if change.at not in left:
            _apply(work, change, last if change.at == torn else None)
    return bytes(work)


def _apply(work: bytearray, change: Change, only: int | None = None) -> None:
    """Apply a change to content that may lack earlier changes. ``only`` limits a write to its first bytes."""
    size = change.result if only is None else only
    if change.kind is Kind.TRUNCATE:
        del work[change.offset :]
        work.extend(bytes(change.offset - len(work)))
    elif size:
        work.extend(bytes(max(0, change.offset - len(work))))
        work[change.offset : change.offset + size] = change.new[:size]


class _Pages:
    """The number of unsynced changes that were written back to each page, chosen randomly on first use."""

    def __init__(self, how: str, unit: int, last: int, chance: random.Random) -> None:
        self.unit = unit
        self._how, self._last, self._chance = how, last, chance
        self._upto: dict[int, int] = {}

    def holds(self, page: int, number: int) -> bool:
        """Return whether the unsynced change with index ``number`` was written back to the page."""
        if page not in self._upto:
            if self._how == "holes":
                self._upto[page] = 0 if self._chance.random() < 0.15 else self._last
            else:
                self._upto[page] = self._chance.choice([0, self._last, self._chance.randint(0, self._last)])
        return self._upto[page] > number

    def never(self) -> list[int]:
        """Return the pages to which no change was written back."""
        return [page for page, upto in self._upto.items() if upto == 0]

    def spans(self, start: int, end: int, number: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of a byte range to which the change with index ``number`` was written back."""
        while start < end:
            until = min(end, (start // self.unit + 1) * self.unit)
            if self.holds(start // self.unit, number):
                yield start, until
            start = until


def _pages(file: File, how: str, chance: random.Random) -> bytes:
    """Return content in which each page is independently in some earlier state, with one of the earlier lengths.

    Mode ``holes`` keeps the final length and the final state of most pages. Mode ``garbage`` fills pages that were
    never written back with random bytes.
    """
    unsynced = file.unsynced
    pages = _Pages(how, chance.choice([PAGE, PAGE, SECTOR]), len(unsynced), chance)
    synced = _prefix(file, 0, 0)
    sizes = [len(synced), *(change.after for change in unsynced)]
    size = sizes[-1] if how == "holes" else chance.choice([sizes[-1], chance.choice(sizes)])
    work = bytearray(file.base)
    number = 0
    for change in file.changes:
        if change.synced:
            _apply(work, change)
            continue
        end = change.offset + change.result if change.kind is Kind.WRITE else len(work)
        for start, until in pages.spans(change.offset, end, number):
            work.extend(bytes(max(0, start - len(work))))
            new = change.new[start - change.offset : until - change.offset]
            # A truncation zeroes the pages that it reached.
            work[start:until] = new if change.kind is Kind.WRITE else bytes(until - start)
        number += 1
    work.extend(bytes(max(0, size - len(work))))
    if how == "garbage":
        for page in pages.never():
            start, until = max(page * pages.unit, len(synced)), min((page + 1) * pages.unit, size)
            work[start:until] = chance.randbytes(max(0, until - start))
    del work[size:]
    return bytes(work)
