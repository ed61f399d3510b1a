"""Parsing and verification of the journal that shim.c writes, and a model of which changes are durable.

The journal is verified before every power cut. Replaying it from the baseline must produce exactly the current files
and directory entries, and undoing it must produce exactly the baseline. A change that the shim missed breaks one of the
two checks, and ``JournalError`` names the file.
"""

import copy
import dataclasses
import mmap
import os
import stat
import struct
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from tests.robustness.power_loss.shim import Kind

DIRECTORY: Final = 0
"""Placeholder that is stored for a directory instead of an inode number."""
PENDING, DONE, FAILED = range(3)
SYNCS: Final = frozenset({Kind.SYNC, Kind.SYNC_ALL})
NAMES: Final = frozenset({Kind.CREATE, Kind.RENAME, Kind.UNLINK, Kind.MKDIR, Kind.RMDIR, Kind.LINK})

_HEADER: Final = struct.Struct("=8sQQ")
_RECORD: Final = struct.Struct("=IIQiiQQqqqIIQQ")
_MAGIC: Final = 0x4452
_STATE_AT, _INODE_AT, _RESULT_AT = 16, 24, 56


class JournalError(AssertionError):
    """The shim missed a change or encountered an unsupported call, so its journal cannot be trusted."""


@dataclasses.dataclass(slots=True)
class Change:
    """One journal record (``struct record`` in shim.c). ``Model`` sets ``synced`` and ``lost``."""

    at: int
    kind: Kind
    state: int
    inode: int
    second: int
    offset: int
    before: int
    result: int
    path: str
    target: str
    old: memoryview
    new: memoryview
    synced: bool = False
    lost: bool = False
    """Whether an fsync of this change failed. Later fsyncs cannot make it durable, because the kernel dropped it."""

    @property
    def after(self) -> int:
        """The length of the file after the change."""
        return self.offset if self.kind is Kind.TRUNCATE else max(self.before, self.offset + self.result)

    @property
    def parent(self) -> str:
        """The parent directory of ``path``."""
        return self.path.rpartition("/")[0]

    def undo(self, content: bytearray) -> None:
        """Revert the change in ``content``, which must be the state just after it."""
        if len(content) != self.after:
            raise JournalError(f"{self.path}: length is {len(content)} bytes, but the journal expects {self.after}")
        if self.kind is Kind.WRITE:
            del content[self.before :]
            content[self.offset : self.offset + len(self.old)] = self.old
        else:
            del content[self.before :]
            content += self.old

    def redo(self, content: bytearray) -> None:
        """Apply the change to ``content``, which must be the state just before it."""
        if len(content) != self.before or content[self.offset : self.offset + len(self.old)] != self.old:
            raise JournalError(f"{self.path}: content differs from the journal before the change at {self.offset}")
        if self.kind is Kind.WRITE:
            content.extend(bytes(max(0, self.offset - self.before)))
            content[self.offset : self.offset + self.result] = self.new[: self.result]
        else:
            del content[self.offset :]
            content.extend(bytes(max(0, self.offset - self.before)))


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """A fully durable state of the disk."""

    names: Mapping[str, int]
    """The inode number, or ``DIRECTORY``, of each path relative to the root."""
    contents: Mapping[int, tuple[int, int]]
    """The length and checksum of each file, by inode number."""

    @classmethod
    def take(cls, root: Path) -> "Snapshot":
        """Capture the current state of ``root``. No process may be modifying it."""
        names = list_names(root)
        files = {inode: root / name for name, inode in names.items() if inode != DIRECTORY}
        return cls(names, {inode: summary(path.read_bytes()) for inode, path in files.items()})


@dataclasses.dataclass(slots=True)
class File:
    """A file that existed during the journal. It may have been unlinked since."""

    where: Path
    content: bytes
    base: bytes
    """The content before the first change."""
    changes: list[Change]
    changed_later: bool = False
    """Whether the file at ``where`` has later changes that ``content`` does not include."""

    @property
    def unsynced(self) -> list[Change]:
        return [change for change in self.changes if not change.synced]


def list_names(root: Path) -> dict[str, int]:
    """Return the inode number, or ``DIRECTORY``, of every path under ``root``."""
    found: dict[str, int] = {}
    for folder, _, _ in os.walk(root):
        with os.scandir(folder) as entries:
            for entry in entries:
                directory = entry.is_dir(follow_symlinks=False)
                found[os.path.relpath(entry.path, root)] = DIRECTORY if directory else entry.inode()
    return found


def summary(content: bytes) -> tuple[int, int]:
    return len(content), zlib.crc32(content)


def read(journal: Path) -> list[Change]:
    """Return all records, or an empty list if the journal does not exist yet."""
    return [change for change, _ in _records(_load(journal))]


def settle(journal: Path, root: Path) -> None:
    """Determine whether the change that a killed process left pending took effect, and update its record.

    Call this after every process exit, before the next process starts.
    """
    if not journal.exists():
        return
    with journal.open("r+b") as file, mmap.mmap(file.fileno(), 0) as whole:
        for change, start in list(_records(_load(journal))):
            if change.state != PENDING or change.kind in SYNCS:
                continue
            happened = _happened(change, root)
            if change.kind is Kind.CREATE and happened:
                _put(whole, start + _INODE_AT, "Q", (root / change.path).stat().st_ino)
            _put(whole, start + _RESULT_AT, "q", happened)
            _put(whole, start + _STATE_AT, "i", DONE if happened else FAILED)


def _put(whole: mmap.mmap, at: int, kind: str, value: int) -> None:
    struct.pack_into(f"={kind}", whole, at, value)


def _happened(change: Change, root: Path) -> int:
    """Return the number of bytes that a pending write stored. For other changes, return 1 if applied, else 0."""
    path, target = root / change.path, root / change.target
    match change.kind:
        case Kind.WRITE:
            content = path.read_bytes()[change.offset :] if path.exists() else b""
            same = (a == b for a, b in zip(content, change.new, strict=False))
            return next((count for count, equal in enumerate(same) if not equal), min(len(content), len(change.new)))
        case Kind.TRUNCATE:
            return int(path.stat().st_size == change.offset)
        case Kind.CREATE | Kind.MKDIR:
            return int(path.exists())
        case Kind.UNLINK | Kind.RMDIR | Kind.RENAME:
            return int(not path.exists())
        case _:
            return int(target.exists())


def _load(journal: Path) -> bytes:
    if not journal.exists():
        return b""
    with journal.open("rb") as file:
        tail = int(_HEADER.unpack(file.read(_HEADER.size))[2])
        file.seek(0)
        return file.read(tail)


def _records(content: bytes) -> Iterator[tuple[Change, int]]:
    view, at = memoryview(content), _HEADER.size
    while at < len(content):
        magic, kind, size, state, _, inode, second, offset, before, result, name, more, old, new = _RECORD.unpack_from(
            content, at
        )
        if magic != _MAGIC:
            raise JournalError(f"no record at byte {at} of the journal")
        start, ends = at + _RECORD.size, []
        for part in (name, more, old, new):
            ends.append(view[start : start + part])
            start += part
        path, target = (bytes(part).decode() for part in ends[:2])
        if kind == Kind.UNKNOWN:
            raise JournalError(f"unsupported call: {path} ({target})")
        made = Change(at, Kind(kind), state, inode, second, offset, before, result, path, target, ends[2], ends[3])
        yield made, at
        at += size


class Model:
    """A verified model of the disk after a process has exited, with every change marked as synced or unsynced."""

    def __init__(self, before: Snapshot, journal: Path, root: Path, graveyard: Path) -> None:
        """Read the journal and verify it against the disk.

        Args:
            before: The state at the start of the journal.
            journal: The journal file, with no pending records except fsyncs.
            root: The watched directory.
            graveyard: The directory in which the shim keeps unlinked files.

        Raises:
            JournalError: Replaying the journal does not produce the current state.
        """
        self.before = before
        self.root = root
        self.records = read(journal)
        self.naming: list[Change] = []
        """Changes to directory entries, in order."""
        self.files: dict[int, File] = {}
        changes = self._sort_out()
        self._check_names()
        self._check_files(changes, graveyard)

    def at(self, moment: int) -> "Model":
        """Return the model at an earlier journal position. Only fsyncs that had completed by then count."""
        past = copy.copy(self)
        past.naming, past.files = [], {}
        past.records = [
            dataclasses.replace(
                each,
                synced=False,
                lost=False,
                state=PENDING if each.kind in SYNCS and each.offset >= moment else each.state,
            )
            for each in self.records
            if each.at < moment
        ]
        changes = past._sort_out()
        for inode, file in self.files.items():
            made = changes.get(inode, [])
            content, later = file.content, len(made) < len(file.changes)
            if later:
                work = bytearray(file.base)
                for change in made:
                    change.redo(work)
                content = bytes(work)
            past.files[inode] = File(file.where, content, file.base, made, later)
        return past

    def count(self, kind: Kind, ending: str = "") -> int:
        """Return the number of completed changes of one kind to files with the given suffix."""
        return sum(each.kind is kind and each.state == DONE and each.path.endswith(ending) for each in self.records)

    def _sort_out(self) -> dict[int, list[Change]]:
        """Set ``synced`` on each change, collect the directory changes, and return the content changes by inode."""
        changes: dict[int, list[Change]] = {}
        for record in self.records:
            if record.kind in SYNCS:
                covered = self._covered(record, changes)
                for change in covered:
                    change.lost = change.lost or record.state == FAILED
                    change.synced = change.synced or (record.state == DONE and not change.lost)
            elif record.state != DONE:
                assert record.state == FAILED, f"{record.kind.name} of {record.path} is still pending"
            elif record.kind in NAMES:
                self.naming.append(record)
            elif record.kind in {Kind.WRITE, Kind.TRUNCATE}:
                changes.setdefault(record.inode, []).append(record)
        return changes

    def _covered(self, sync: Change, changes: Mapping[int, list[Change]]) -> list[Change]:
        """Return the changes that an fsync makes durable: the earlier unsynced changes of its file or directory."""
        if sync.kind is Kind.SYNC_ALL:
            covered = [*self.naming, *(change for per_file in changes.values() for change in per_file)]
        elif sync.second:
            covered = [change for change in self.naming if change.parent == sync.path]
        else:
            covered = changes.get(sync.inode, [])
        return [change for change in covered if not change.synced]

    def _check_names(self) -> None:
        names = dict(self.before.names)
        for change in self.naming:
            rename(names, change)
        found = list_names(self.root)
        if names != found:
            wrong = {name for name in names.keys() | found.keys() if names.get(name) != found.get(name)}
            raise JournalError(f"directory entries differ from the journal: {sorted(wrong)}")

    def _check_files(self, changes: Mapping[int, list[Change]], graveyard: Path) -> None:
        places = {inode: self.root / name for name, inode in list_names(self.root).items() if inode != DIRECTORY}
        places |= {int(each.name): each for each in graveyard.iterdir()}
        for inode in changes.keys() - places.keys():
            raise JournalError(f"{changes[inode][0].path} (inode {inode}) is missing")
        for inode, place in places.items():
            content, made = place.read_bytes(), changes.get(inode, [])
            work = bytearray(content)
            for change in reversed(made):
                change.undo(work)
            base = bytes(work)
            if summary(base) != self.before.contents.get(inode, summary(b"")):
                raise JournalError(f"{place}: undoing the journal does not restore the baseline")
            for change in made:
                change.redo(work)
            if work != content:
                raise JournalError(f"{place}: replaying the journal does not produce the current content")
            assert stat.S_ISREG(place.stat().st_mode)
            self.files[inode] = File(place, content, base, made)


def rename(names: dict[str, int], change: Change) -> None:
    """Apply one directory change to ``names``, tolerating that earlier changes may have been dropped."""
    match change.kind:
        case Kind.CREATE:
            names[change.path] = change.inode
        case Kind.MKDIR:
            names[change.path] = DIRECTORY
        case Kind.UNLINK | Kind.RMDIR:
            names.pop(change.path, None)
        case Kind.RENAME | Kind.LINK:
            if change.kind is Kind.RENAME and names.get(change.path) == change.inode:
                del names[change.path]
            names[change.target] = change.inode
        case _:
            raise AssertionError(change.kind)
