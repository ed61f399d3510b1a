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

from tests.robustness.power_loss.shim import CallKind

DIRECTORY: Final = 0
"""Placeholder that is stored for a directory instead of an inode number."""
PENDING, DONE, FAILED = range(3)
SYNC_KINDS: Final = frozenset({CallKind.SYNC, CallKind.SYNC_ALL})
ENTRY_KINDS: Final = frozenset(
    {CallKind.CREATE, CallKind.RENAME, CallKind.UNLINK, CallKind.MKDIR, CallKind.RMDIR, CallKind.LINK}
)

_HEADER: Final = struct.Struct("=8sQQ")
_RECORD: Final = struct.Struct("=IIQiiQQqqqIIQQ")
_MAGIC: Final = 0x4452
_STATE_OFFSET = 16
_INODE_OFFSET = 24
_RESULT_OFFSET = 56


class JournalError(AssertionError):
    """The shim missed a change or encountered an unsupported call, so its journal cannot be trusted."""


@dataclasses.dataclass(slots=True)
class Change:
    """One journal record (``struct record`` in shim.c). ``DiskModel`` sets ``synced`` and ``lost``."""

    position: int
    kind: CallKind
    state: int
    inode: int
    aux: int
    offset: int
    size_before: int
    result: int
    path: str
    target: str
    old: memoryview
    new: memoryview
    synced: bool = False
    lost: bool = False
    """Whether an fsync of this change failed. Later fsyncs cannot make it durable, because the kernel dropped it."""

    @property
    def size_after(self) -> int:
        """The length of the file after the change."""
        return self.offset if self.kind is CallKind.TRUNCATE else max(self.size_before, self.offset + self.result)

    @property
    def parent(self) -> str:
        """The parent directory of ``path``."""
        return self.path.rpartition("/")[0]

    def undo(self, content: bytearray) -> None:
        """Revert the change in ``content``, which must be the state just after it."""
        if len(content) != self.size_after:
            raise JournalError(
                f"{self.path}: length is {len(content)} bytes, but the journal expects {self.size_after}"
            )
        if self.kind is CallKind.WRITE:
            del content[self.size_before :]
            content[self.offset : self.offset + len(self.old)] = self.old
        else:
            del content[self.size_before :]
            content += self.old

    def redo(self, content: bytearray) -> None:
        """Apply the change to ``content``, which must be the state just before it."""
        if len(content) != self.size_before or content[self.offset : self.offset + len(self.old)] != self.old:
            raise JournalError(f"{self.path}: content differs from the journal before the change at {self.offset}")
        if self.kind is CallKind.WRITE:
            content.extend(bytes(max(0, self.offset - self.size_before)))
            content[self.offset : self.offset + self.result] = self.new[: self.result]
        else:
            del content[self.offset :]
            content.extend(bytes(max(0, self.offset - self.size_before)))


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """A fully durable state of the disk."""

    entries: Mapping[str, int]
    """The inode number, or ``DIRECTORY``, of each path relative to the root."""
    contents: Mapping[int, tuple[int, int]]
    """The length and checksum of each file, by inode number."""

    @classmethod
    def take(cls, root: Path) -> Snapshot:
        """Capture the current state of ``root``. No process may be modifying it."""
        names = list_entries(root)
        files = {inode: root / name for name, inode in names.items() if inode != DIRECTORY}
        return cls(names, {inode: fingerprint(path.read_bytes()) for inode, path in files.items()})


@dataclasses.dataclass(slots=True)
class File:
    """A file that existed during the journal. It may have been unlinked since."""

    path: Path
    content: bytes
    base: bytes
    """The content before the first change."""
    changes: list[Change]
    changed_later: bool = False
    """Whether the file at ``path`` has later changes that ``content`` does not include."""

    @property
    def unsynced(self) -> list[Change]:
        return [change for change in self.changes if not change.synced]


def list_entries(root: Path) -> dict[str, int]:
    """Return the inode number, or ``DIRECTORY``, of every path under ``root``."""
    inodes: dict[str, int] = {}
    for folder, _, _ in os.walk(root):
        with os.scandir(folder) as entries:
            for entry in entries:
                directory = entry.is_dir(follow_symlinks=False)
                inodes[os.path.relpath(entry.path, root)] = DIRECTORY if directory else entry.inode()
    return inodes


def fingerprint(content: bytes) -> tuple[int, int]:
    return len(content), zlib.crc32(content)


def read_journal(journal: Path) -> list[Change]:
    """Return all records, or an empty list if the journal does not exist yet."""
    return [change for change, _ in _parse_records(_load(journal))]


def resolve_pending(journal: Path, root: Path) -> None:
    """Determine whether the change that a killed process left pending took effect, and update its record.

    Call this after every process exit, before the next process starts.
    """
    if not journal.exists():
        return
    with journal.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        for change, start in list(_parse_records(_load(journal))):
            if change.state != PENDING or change.kind in SYNC_KINDS:
                continue
            result = _detect_result(change, root)
            if change.kind is CallKind.CREATE and result:
                _write_field(mapping, start + _INODE_OFFSET, "Q", (root / change.path).stat().st_ino)
            _write_field(mapping, start + _RESULT_OFFSET, "q", result)
            _write_field(mapping, start + _STATE_OFFSET, "i", DONE if result else FAILED)


def _write_field(mapping: mmap.mmap, position: int, format_code: str, value: int) -> None:
    struct.pack_into(f"={format_code}", mapping, position, value)


def _detect_result(change: Change, root: Path) -> int:
    """Return the number of bytes that a pending write stored. For other changes, return 1 if applied, else 0."""
    path = root / change.path
    target = root / change.target
    match change.kind:
        case CallKind.WRITE:
            content = path.read_bytes()[change.offset :] if path.exists() else b""
            matches = (a == b for a, b in zip(content, change.new, strict=False))
            return next((count for count, equal in enumerate(matches) if not equal), min(len(content), len(change.new)))
        case CallKind.TRUNCATE:
            return int(path.stat().st_size == change.offset)
        case CallKind.CREATE | CallKind.MKDIR:
            return int(path.exists())
        case CallKind.UNLINK | CallKind.RMDIR | CallKind.RENAME:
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


def _parse_records(content: bytes) -> Iterator[tuple[Change, int]]:
    view = memoryview(content)
    position = _HEADER.size
    while position < len(content):
        (
            magic,
            kind,
            size,
            state,
            _,
            inode,
            aux,
            offset,
            size_before,
            result,
            path_size,
            target_size,
            old_size,
            new_size,
        ) = _RECORD.unpack_from(content, position)
        if magic != _MAGIC:
            raise JournalError(f"no record at byte {position} of the journal")
        start = position + _RECORD.size
        fields = []
        for part in (path_size, target_size, old_size, new_size):
            fields.append(view[start : start + part])
            start += part
        path, target = (bytes(part).decode() for part in fields[:2])
        if kind == CallKind.UNKNOWN:
            raise JournalError(f"unsupported call: {path} ({target})")
        change = Change(
            position, CallKind(kind), state, inode, aux, offset, size_before, result, path, target, fields[2], fields[3]
        )
        yield change, position
        position += size


class DiskModel:
    """A verified model of the disk after a process has exited, with every change marked as synced or unsynced."""

    def __init__(self, baseline: Snapshot, journal: Path, root: Path, graveyard: Path) -> None:
        """Read the journal and verify it against the disk.

        Args:
            baseline: The state at the start of the journal.
            journal: The journal file, with no pending records except fsyncs.
            root: The watched directory.
            graveyard: The directory in which the shim keeps unlinked files.

        Raises:
            JournalError: Replaying the journal does not produce the current state.
        """
        self.baseline = baseline
        self.root = root
        self.records = read_journal(journal)
        self.entry_changes: list[Change] = []
        """Changes to directory entries, in order."""
        self.files: dict[int, File] = {}
        changes = self._classify_records()
        self._check_entries()
        self._check_files(changes, graveyard)

    def at(self, position: int) -> DiskModel:
        """Return the model at an earlier journal position. Only fsyncs that had completed by then count."""
        earlier = copy.copy(self)
        earlier.entry_changes = []
        earlier.files = {}
        earlier.records = [
            dataclasses.replace(
                record,
                synced=False,
                lost=False,
                state=PENDING if record.kind in SYNC_KINDS and record.offset >= position else record.state,
            )
            for record in self.records
            if record.position < position
        ]
        changes = earlier._classify_records()
        for inode, file in self.files.items():
            file_changes = changes.get(inode, [])
            content = file.content
            changed_later = len(file_changes) < len(file.changes)
            if changed_later:
                buffer = bytearray(file.base)
                for change in file_changes:
                    change.redo(buffer)
                content = bytes(buffer)
            earlier.files[inode] = File(file.path, content, file.base, file_changes, changed_later)
        return earlier

    def count(self, kind: CallKind, suffix: str = "") -> int:
        """Return the number of completed changes of one kind to files with the given suffix."""
        return sum(
            record.kind is kind and record.state == DONE and record.path.endswith(suffix) for record in self.records
        )

    def _classify_records(self) -> dict[int, list[Change]]:
        """Set ``synced`` on each change, collect the directory changes, and return the content changes by inode."""
        changes: dict[int, list[Change]] = {}
        for record in self.records:
            if record.kind in SYNC_KINDS:
                covered = self._covered_by(record, changes)
                for change in covered:
                    change.lost = change.lost or record.state == FAILED
                    change.synced = change.synced or (record.state == DONE and not change.lost)
            elif record.state != DONE:
                assert record.state == FAILED, f"{record.kind.name} of {record.path} is still pending"
            elif record.kind in ENTRY_KINDS:
                self.entry_changes.append(record)
            elif record.kind in {CallKind.WRITE, CallKind.TRUNCATE}:
                changes.setdefault(record.inode, []).append(record)
        return changes

    def _covered_by(self, sync: Change, changes: Mapping[int, list[Change]]) -> list[Change]:
        """Return the changes that an fsync makes durable: the earlier unsynced changes of its file or directory."""
        if sync.kind is CallKind.SYNC_ALL:
            covered = [*self.entry_changes, *(change for per_file in changes.values() for change in per_file)]
        elif sync.aux:
            covered = [change for change in self.entry_changes if change.parent == sync.path]
        else:
            covered = changes.get(sync.inode, [])
        return [change for change in covered if not change.synced]

    def _check_entries(self) -> None:
        names = dict(self.baseline.entries)
        for change in self.entry_changes:
            apply_entry_change(names, change)
        actual = list_entries(self.root)
        if names != actual:
            mismatched = {name for name in names.keys() | actual.keys() if names.get(name) != actual.get(name)}
            raise JournalError(f"directory entries differ from the journal: {sorted(mismatched)}")

    def _check_files(self, changes: Mapping[int, list[Change]], graveyard: Path) -> None:
        paths = {inode: self.root / name for name, inode in list_entries(self.root).items() if inode != DIRECTORY}
        paths |= {int(file.name): file for file in graveyard.iterdir()}
        for inode in changes.keys() - paths.keys():
            raise JournalError(f"{changes[inode][0].path} (inode {inode}) is missing")
        for inode, path in paths.items():
            content = path.read_bytes()
            file_changes = changes.get(inode, [])
            buffer = bytearray(content)
            for change in reversed(file_changes):
                change.undo(buffer)
            base = bytes(buffer)
            if fingerprint(base) != self.baseline.contents.get(inode, fingerprint(b"")):
                raise JournalError(f"{path}: undoing the journal does not restore the baseline")
            for change in file_changes:
                change.redo(buffer)
            if buffer != content:
                raise JournalError(f"{path}: replaying the journal does not produce the current content")
            assert stat.S_ISREG(path.stat().st_mode)
            self.files[inode] = File(path, content, base, file_changes)


def apply_entry_change(names: dict[str, int], change: Change) -> None:
    """Apply one directory change to ``names``, tolerating that earlier changes may have been dropped."""
    match change.kind:
        case CallKind.CREATE:
            names[change.path] = change.inode
        case CallKind.MKDIR:
            names[change.path] = DIRECTORY
        case CallKind.UNLINK | CallKind.RMDIR:
            names.pop(change.path, None)
        case CallKind.RENAME | CallKind.LINK:
            if change.kind is CallKind.RENAME and names.get(change.path) == change.inode:
                del names[change.path]
            names[change.target] = change.inode
        case _:
            raise AssertionError(change.kind)
