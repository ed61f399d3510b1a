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

from tests.robustness.power_loss.journal import (
    DIRECTORY,
    Change,
    DiskModel,
    File,
    Snapshot,
    apply_entry_change,
    resolve_pending,
)
from tests.robustness.power_loss.shim import CallKind, Shim


@dataclasses.dataclass(frozen=True, slots=True)
class Weights:
    """Relative weights of the possible outcomes for file content and for directory entries."""

    content: Mapping[str, int]
    entries: Mapping[str, int]


RANDOM_LOSS: Final = Weights(
    content={"nothing": 6, "prefix": 4, "pages": 5, "holes": 2, "garbage": 1, "all": 2},
    entries={"nothing": 3, "prefix": 3, "any": 2, "all": 2},
)
DROP_ALL: Final = Weights(content={"nothing": 1}, entries={"nothing": 1})
"""Weights that drop all unsynced changes."""
DROP_CONTENT: Final = Weights(content={"nothing": 1}, entries={"all": 1})

PAGE_BYTES = 4096
SECTOR_BYTES = 512


@dataclasses.dataclass(slots=True)
class LossStats:
    """Statistics on the data that a power cut dropped."""

    unsynced_bytes: int = 0
    dropped_bytes: int = 0
    """Number of unsynced bytes that did not survive unchanged."""
    affected_files: int = 0
    reverted_entries: int = 0
    """Number of directory changes that were reverted."""
    affected_wals: int = 0
    """Number of WAL files that lost data."""
    wal_unsynced_bytes: int = 0
    wal_dropped_bytes: int = 0
    wal_switches: int = 0
    """Number of WAL files created, excluding the first one of each start."""
    syncs: int = 0

    def add(self, other: LossStats) -> None:
        for field in dataclasses.fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def __str__(self) -> str:
        return (
            f"{self.unsynced_bytes} bytes unsynced, {self.dropped_bytes} dropped from {self.affected_files} files "
            f"(WALs: {self.wal_dropped_bytes} of {self.wal_unsynced_bytes}, from {self.affected_wals}), "
            f"{self.reverted_entries} directory changes reverted; "
            f"{self.wal_switches} WAL switches, {self.syncs} syncs"
        )


class Disk:
    """A journaled directory that can undergo repeated power cuts."""

    def __init__(self, shim: Shim) -> None:
        assert shim.journal is not None, "a power cut requires a journal"
        self._shim = shim
        self._journal = shim.journal
        self.baseline = Snapshot.take(shim.root)

    def resolve_pending(self) -> None:
        """Resolve pending journal records. Call this after a process exit that is not followed by a power cut."""
        resolve_pending(self._journal, self._shim.root)

    def build_model(self) -> DiskModel:
        """Return a model of the disk's content and of its durable part. No process may be running.

        Raises:
            JournalError: The shim missed a change.
        """
        self.resolve_pending()
        return DiskModel(self.baseline, self._journal, self._shim.root, self._shim.graveyard)

    def cut(self, rng: random.Random, weights: Weights = RANDOM_LOSS, model: DiskModel | None = None) -> LossStats:
        """Replace the directory with one possible outcome of a power cut.

        Pass ``model`` to reuse a model that has already been built.

        Raises:
            JournalError: The shim missed a change.
        """
        root = self._shim.root
        fresh = root.with_name(root.name + ".new")
        stale = root.with_name(root.name + ".old")
        loss = write_crash_image(model or self.build_model(), fresh, rng, weights)
        root.rename(stale)
        fresh.rename(root)
        shutil.rmtree(stale)
        for file in self._shim.graveyard.iterdir():
            file.unlink()
        self._journal.unlink(missing_ok=True)
        self.baseline = Snapshot.take(root)
        return loss


def write_crash_image(
    model: DiskModel, destination: Path, rng: random.Random, weights: Weights = RANDOM_LOSS, *, link: bool = True
) -> LossStats:
    """Write one possible outcome of a power cut to the new directory ``destination``.

    If ``link`` is true, files that lost nothing are hard-linked instead of copied. Intact SST files are always linked,
    because they are immutable.
    """
    loss = LossStats(
        wal_switches=max(0, model.count(CallKind.CREATE, ".log") - model.count(CallKind.START)),
        syncs=model.count(CallKind.SYNC),
    )
    names = choose_entries(model, rng, loss, weights.entries)
    destination.mkdir()
    created: dict[int, Path] = {}
    for name in sorted(names):  # A directory sorts before its entries.
        path = destination / name
        inode = names[name]
        if inode == DIRECTORY:
            path.mkdir()
            if (model.root / name).is_dir():
                shutil.copymode(model.root / name, path)
        elif inode in created:
            path.hardlink_to(created[inode])
        else:
            created[inode] = path
            file = model.files[inode]
            content = choose_content(file, rng, loss, weights.content)
            is_intact = content == file.content and not file.changed_later
            if is_intact and (link or name.endswith((".sst", ".blob"))):
                path.hardlink_to(file.path)
            else:
                path.write_bytes(content)
                shutil.copymode(file.path, path)
    return loss


def choose_entries(model: DiskModel, rng: random.Random, loss: LossStats, weights: Mapping[str, int]) -> dict[str, int]:
    """Choose the directory entries that survive the power cut."""
    keep = {change.position for change in model.entry_changes if change.synced}
    unsynced: dict[str, list[Change]] = {}
    for change in model.entry_changes:
        if not change.synced:
            unsynced.setdefault(change.parent, []).append(change)
    for changes in unsynced.values():
        mode = _pick(weights, rng)
        if mode == "any":
            picked = {change.position: change for change in changes if rng.random() < 0.5}
            last_rename = max(
                (position for position, change in picked.items() if change.kind is CallKind.RENAME), default=-1
            )
            chosen = [change for change in changes if change.position < last_rename or change.position in picked]
        else:
            count = {"nothing": 0, "all": len(changes)}.get(mode, rng.randint(0, len(changes)))
            chosen = changes[:count]
        keep |= {change.position for change in chosen}
        loss.reverted_entries += len(changes) - len(chosen)
    names = dict(model.baseline.entries)
    for change in model.entry_changes:
        if change.position in keep:
            apply_entry_change(names, change)
    for name in sorted(names):  # A directory sorts before its entries.
        parent = name.rpartition("/")[0]
        if parent and names.get(parent) != DIRECTORY:
            del names[name]
    return names


def choose_content(file: File, rng: random.Random, loss: LossStats, weights: Mapping[str, int]) -> bytes:
    """Choose the content of one file after the power cut."""
    unsynced = file.unsynced
    if not unsynced:
        return file.content
    mode = _pick(weights, rng)
    if mode in {"nothing", "all"}:
        content = file.content if mode == "all" else _apply_prefix(file, 0, 0)
    elif mode == "prefix":
        count = rng.randint(1, len(unsynced))
        content = _apply_prefix(file, count, rng.randint(0, max(0, unsynced[count - 1].result)))
    else:
        content = _mix_pages(file, mode, rng)
    written = sum(change.result for change in unsynced if change.kind is CallKind.WRITE)
    surviving = sum(
        sum(map(operator.eq, content[change.offset : change.offset + change.result], change.new, strict=False))
        for change in unsynced
        if change.kind is CallKind.WRITE
    )
    loss.unsynced_bytes += written
    loss.dropped_bytes += written - surviving
    is_wal = unsynced[0].path.endswith(".log")
    loss.affected_files += content != file.content
    loss.affected_wals += is_wal and content != file.content
    loss.wal_unsynced_bytes += written if is_wal else 0
    loss.wal_dropped_bytes += written - surviving if is_wal else 0
    return content


def _pick(weights: Mapping[str, int], rng: random.Random) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]


def _apply_prefix(file: File, count: int, last_write_bytes: int) -> bytes:
    """Return the content with all synced changes and the first ``count`` unsynced changes applied.

    If the last of these unsynced changes is a write, only its first ``last_write_bytes`` bytes are applied.
    """
    buffer = bytearray(file.base)
    unsynced = file.unsynced
    omitted = {change.position for change in unsynced[count:]}
    torn = unsynced[count - 1].position if count else None
    for change in file.changes:
        if change.position not in omitted:
            _apply(buffer, change, last_write_bytes if change.position == torn else None)
    return bytes(buffer)


def _apply(buffer: bytearray, change: Change, max_bytes: int | None = None) -> None:
    """Apply a change to content that may lack earlier changes. ``max_bytes`` limits a write to its first bytes."""
    size = change.result if max_bytes is None else max_bytes
    if change.kind is CallKind.TRUNCATE:
        del buffer[change.offset :]
        buffer.extend(bytes(change.offset - len(buffer)))
    elif size:
        buffer.extend(bytes(max(0, change.offset - len(buffer))))
        buffer[change.offset : change.offset + size] = change.new[:size]


class _PageWriteback:
    """The number of unsynced changes that were written back to each page, chosen randomly on first use."""

    def __init__(self, mode: str, page_bytes: int, change_count: int, rng: random.Random) -> None:
        self.page_bytes = page_bytes
        self._mode = mode
        self._change_count = change_count
        self._chance = rng
        self._written_back: dict[int, int] = {}

    def has_change(self, page: int, index: int) -> bool:
        """Return whether the unsynced change with index ``index`` was written back to the page."""
        if page not in self._written_back:
            if self._mode == "holes":
                self._written_back[page] = 0 if self._chance.random() < 0.15 else self._change_count
            else:
                self._written_back[page] = self._chance.choice(
                    [0, self._change_count, self._chance.randint(0, self._change_count)]
                )
        return self._written_back[page] > index

    def unwritten_pages(self) -> list[int]:
        """Return the pages to which no change was written back."""
        return [page for page, count in self._written_back.items() if count == 0]

    def spans(self, start: int, end: int, index: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of a byte range to which the change with index ``index`` was written back."""
        while start < end:
            stop = min(end, (start // self.page_bytes + 1) * self.page_bytes)
            if self.has_change(start // self.page_bytes, index):
                yield start, stop
            start = stop


def _mix_pages(file: File, mode: str, rng: random.Random) -> bytes:
    """Return content in which each page is independently in some earlier state, with one of the earlier lengths.

    Mode ``holes`` keeps the final length and the final state of most pages. Mode ``garbage`` fills pages that were
    never written back with random bytes.
    """
    unsynced = file.unsynced
    pages = _PageWriteback(mode, rng.choice([PAGE_BYTES, PAGE_BYTES, SECTOR_BYTES]), len(unsynced), rng)
    synced = _apply_prefix(file, 0, 0)
    sizes = [len(synced), *(change.size_after for change in unsynced)]
    size = sizes[-1] if mode == "holes" else rng.choice([sizes[-1], rng.choice(sizes)])
    buffer = bytearray(file.base)
    index = 0
    for change in file.changes:
        if change.synced:
            _apply(buffer, change)
            continue
        end = change.offset + change.result if change.kind is CallKind.WRITE else len(buffer)
        for start, stop in pages.spans(change.offset, end, index):
            buffer.extend(bytes(max(0, start - len(buffer))))
            new = change.new[start - change.offset : stop - change.offset]
            # A truncation zeroes the pages that it reached.
            buffer[start:stop] = new if change.kind is CallKind.WRITE else bytes(stop - start)
        index += 1
    buffer.extend(bytes(max(0, size - len(buffer))))
    if mode == "garbage":
        for page in pages.unwritten_pages():
            start = max(page * pages.page_bytes, len(synced))
            stop = min((page + 1) * pages.page_bytes, size)
            buffer[start:stop] = rng.randbytes(max(0, stop - start))
    del buffer[size:]
    return bytes(buffer)
