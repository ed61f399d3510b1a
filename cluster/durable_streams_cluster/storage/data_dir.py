"""The data directory: crash-safe creation, an exclusive process lock and a format version.

::

    DIR/lock           locked with flock while the store is open; holds the owner's PID for operators
    DIR/format         JSON: the data format version
    DIR/identity       the node, instance ID and cluster; see ``identity``
    DIR/directory      on a sharded node, its copy of the deployment's directory; see ``routing.directory_cache``
    DIR/synced-batch   sequence number of the last synced batch; see ``rocksdb.wal_recovery``
    DIR/ballast        space reserved for a full disk; see ``ballast``
    DIR/db/            RocksDB's files
    DIR/needs-repair   marks the store as corrupt and gives the reason; see ``quarantine``
    DIR/quarantine-1/  a corrupt store that was moved aside
    DIR/inspect/       scratch copy for a trial recovery; see ``rocksdb.open``
    DIR/restoring/     staging area of a restore in progress
    DIR/checkpoint/    temporary checkpoint of a backup (``RocksKv.create_checkpoint``) or restore; removed at startup

``serve --shards N`` keeps one such directory for each shard, in ``DIR/shard-K-of-N``.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Self

from durable_streams_cluster.common.errors import SPLIT_ADVICE, ConfigError, CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage import io_errors
from durable_streams_common.fsync import delete_temporary_files, fsync_directory, open_atomic

SUPPORTED_FORMATS: Final = range(1, FEATURE_LEVEL + 1)
"""The data formats that this build can read. A directory's format is the highest feature level applied in it."""

CHECKPOINT_DIR: Final = "checkpoint"
"""The subdirectory that holds the temporary checkpoint of a backup or restore."""
INSPECT_DIR: Final = "inspect"
"""The subdirectory that holds the temporary files of crash recovery."""
RESTORE_DIR: Final = "restoring"
"""The subdirectory in which ``admin.restore`` assembles a data directory from a backup."""
ERASED_FILE: Final = "erased"
"""The file that records the last complete erasure cycle."""
METADATA_FILES: Final = ("format", "identity", "synced-batch")
"""The files that a data directory needs in addition to the RocksDB database."""

_SHARD_DIR: Final = re.compile(r"shard-[0-9]+-of-([0-9]+)")
_COMMENT: Final = "Data directory of a durable-streams-cluster node. Do not edit."


class DataDir:
    """A data directory that this process has locked until ``close`` is called."""

    def __init__(self, path: Path, lock_fd: int) -> None:
        self.path: Final = path
        self.db: Final = path / "db"
        """The directory of the RocksDB database."""
        self.synced_batch: Final = path / "synced-batch"
        self.ballast: Final = path / "ballast"
        self.checkpoint: Final = path / CHECKPOINT_DIR
        self._lock_fd: int | None = lock_fd

    @classmethod
    def lock(cls, path: Path) -> Self:
        """Create the directory if necessary and lock it, without validating its contents.

        Raises:
            DataDirLocked: Another process holds the lock.
            StorageError: The path is not a writable directory, or its file system does not support locks.
        """
        path = path.absolute()
        try:
            make_directory(path)
            return cls(path, _acquire_lock(path))
        except OSError as error:
            raise StorageError(_describe_error(path, error)) from error

    @classmethod
    def open(cls, path: Path) -> Self:
        """Create the directory if necessary, lock it and verify that this build can read its format.

        Raises:
            DataDirLocked: Another process holds the lock.
            StorageError: The directory cannot be locked, a newer version wrote it, or a restore was interrupted.
            CorruptData: The ``format`` file is corrupt, or is missing although the directory holds data.
        """
        directory = cls.lock(path)
        try:
            check_usable(directory.path)
            # These files are written in place. Even a read-only open overwrites the first one.
            for file in (directory.db / "rocksdict-config.json", directory.synced_batch, directory.ballast):
                _check_not_symlink(file)
            for leftover in (directory.checkpoint, directory.path / INSPECT_DIR):
                if leftover.exists():  # A process exited during a backup or during crash recovery.
                    shutil.rmtree(leftover)
            if not (directory.path / "format").exists():
                # The purge number of an earlier store would make this one report purges that it has not run.
                (directory.path / ERASED_FILE).unlink(missing_ok=True)
                write_file_atomic(directory.path / "format", _encode_format(SUPPORTED_FORMATS[0]))
        except OSError as error:
            directory.close()
            raise StorageError(_describe_error(directory.path, error)) from error
        except BaseException:
            directory.close()
            raise
        return directory

    def close(self) -> None:
        """Release the lock. This method is idempotent."""
        if self._lock_fd is not None:
            # Do not remove the lock file: two processes could then lock different files with the same name.
            # In a forked child, the descriptor is already closed and its number may have been reused.
            if self._lock_fd in _lock_fds:
                _lock_fds.remove(self._lock_fd)
                os.close(self._lock_fd)
            self._lock_fd = None


def check_usable(directory: Path) -> None:
    """Verify that a directory is new or has a format that this build can read. This changes nothing.

    Raises:
        StorageError: A newer version wrote the directory, a restore was interrupted, or a new directory has an entry
            that the node would delete.
        CorruptData: The ``format`` file is corrupt, or is missing although the directory holds data.
    """
    if (directory / RESTORE_DIR).exists():
        raise StorageError(
            f"a restore into {directory} was interrupted. Next step: run the same durable-streams admin "
            "restore command again. The directory has no usable data until that has finished"
        )
    path = directory / "format"
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        if present := [name for name in ("db", "synced-batch") if (directory / name).exists()]:
            raise CorruptData(
                f"{path} is missing although {directory} contains {' and '.join(present)}. The file was deleted, "
                "or the directory is an incomplete copy. Next step: restore the file from the same source as the "
                "rest of the directory."
            ) from None
        _check_scratch_names_unused(directory)
        return
    except OSError as error:
        raise StorageError(_describe_error(directory, error)) from error
    try:
        version = _parse_format(text)
    except ValueError as error:
        raise CorruptData(
            f"{path} is corrupt: {error}. Nothing was changed. Next step: if the rest of {directory} is intact, "
            f'write {{"format": {SUPPORTED_FORMATS[-1]}}} to the file. Otherwise, restore the directory from a '
            "backup or, in a cluster, start the node on a new --data-dir, so that it rejoins."
        ) from error
    if version not in SUPPORTED_FORMATS:
        raise StorageError(
            f"{path} specifies data format {version!r}; this version reads up to {SUPPORTED_FORMATS[-1]}. "
            "Nothing was changed. Next step: start the version of durable-streams-cluster that wrote it, or a "
            "newer one. If no other version has used this directory, the file is corrupt: restore the directory "
            "from a backup or, in a cluster, start the node on a new --data-dir, so that it rejoins."
        )


def _check_scratch_names_unused(directory: Path) -> None:
    """Raise StorageError if a directory without a store has a user's entry with the name of a scratch directory."""
    if any(directory.glob("quarantine-*")):  # The entries belong to the store that was moved aside.
        return
    for name in (CHECKPOINT_DIR, INSPECT_DIR):
        if (directory / name).exists():
            raise StorageError(
                f"cannot create a store in {directory}: it contains '{name}', which a node uses for temporary files "
                "and would delete. Next step: choose an empty --data-dir"
            )


def shard_data_dir(root: Path, shard: int, shards: int) -> Path:
    """Return the data directory of one shard of a host. Its name records the shard count."""
    return root / f"shard-{shard}-of-{shards}"


def is_shard_data_dir(path: Path) -> bool:
    """Return whether ``path`` has a name that :func:`shard_data_dir` returns."""
    return _SHARD_DIR.fullmatch(path.name) is not None


def check_shard_count(root: Path, shards: int, *, is_one_process: bool = False) -> None:
    """Raise ConfigError if ``root`` holds the data of a host with another shard count. This creates nothing.

    With ``is_one_process``, ``root`` is for a single store, so it must not have a subdirectory for each shard.
    """
    try:
        names = [entry.name for entry in root.iterdir()]
    except OSError:  # The directory is new. If it is unusable instead, opening it reports the cause.
        return
    counts = {int(match[1]) for name in names if (match := _SHARD_DIR.fullmatch(name))}
    if others := counts - {shards}:
        stored = max(others)
        raise ConfigError(
            f"the data directory {root} was created with --shards {stored}, not {shards}. Next step: start with "
            f"--shards {stored}, or use a new --data-dir. {SPLIT_ADVICE}"
        )
    if shards > 1 and is_one_process and counts:
        raise ConfigError(
            f"the data directory {root} has a subdirectory for each shard. Next step: omit --shard, or set --data-dir "
            "to the subdirectory of this shard"
        )
    if shards > 1 and not is_one_process and any(name in METADATA_FILES for name in names):
        raise ConfigError(
            f"the data directory {root} holds one shard, not {shards}. Next step: start with --shards 1, or use a new "
            f"--data-dir. If it was created with --shard, pass that again. {SPLIT_ADVICE}"
        )


def check_writable(path: Path) -> None:
    """Raise StorageError if this user could not create or lock the data directory ``path``. This creates nothing."""
    path = path.absolute()
    existing = next(each for each in (path, *path.parents) if os.path.lexists(each))
    if not existing.is_dir():
        raise StorageError(_describe_error(path, NotADirectoryError()))
    if not os.access(existing, os.W_OK | os.X_OK):
        raise StorageError(_describe_error(path, PermissionError(f"no write access to {existing}")))


def find_inaccessible_file(directory: Path) -> Path | None:
    """Return a file of the store that another user owns and this user cannot both read and write, if there is one.

    A node could start with such a file, but its backups would fail: with ``fs.protected_hardlinks``, Linux refuses to
    link the file into a checkpoint. The result can also be the store's directory itself.
    """
    db = directory / "db"
    try:
        files = sorted(path for path in db.iterdir() if path.is_file())
    except OSError:  # The store is new, or its directory is inaccessible.
        files = []
    for path in (db, *files):
        with contextlib.suppress(OSError):  # A running node may delete a file at any time.
            if not os.access(path, os.R_OK | os.W_OK) and path.stat().st_uid != os.geteuid():
                return path
    return None


def record_feature_level(directory: Path, level: int) -> None:
    """Record that feature level ``level`` was applied, so that builds with a lower level reject the directory.

    Raises:
        OSError: The ``format`` file cannot be read or written.
    """
    path = directory / "format"
    if level > int(_parse_format(path.read_bytes())):
        write_file_atomic(path, _encode_format(level), modified_ns=path.stat().st_mtime_ns)


def read_creation_time_ms(directory: Path) -> int:
    """Return the wall time at which the store was created. The file ``format`` keeps it as its modification time.

    Raises:
        OSError: The file is missing.
    """
    return (directory / "format").stat().st_mtime_ns // 1_000_000


def _encode_format(version: int) -> bytes:
    return json.dumps({"format": version, "comment": _COMMENT}).encode() + b"\n"


def _parse_format(text: bytes) -> int | str:
    """Return the version in the content of a ``format`` file. All versions so far are integers.

    Raises:
        ValueError: The content is not JSON or has no valid version.
    """
    try:
        document = json.loads(text)
    except RecursionError as error:
        raise ValueError("JSON is nested too deeply") from error
    version = document.get("format") if isinstance(document, dict) else None
    # Reject True and 1.0, which compare equal to 1, and values that are too long to quote in an error message.
    if isinstance(version, bool) or not isinstance(version, int | str) or len(str(version)) > 40:
        raise ValueError('the "format" field is missing or invalid')
    return version


def make_directory(path: Path) -> None:
    """Create ``path`` and any missing parents, and fsync them so that they survive a power loss.

    Raises:
        OSError: A directory cannot be created or synced.
    """
    missing = []
    ancestor = path
    while not ancestor.exists():
        missing.append(ancestor)
        ancestor = ancestor.parent
    # An earlier process may have created the deepest existing directory and died before syncing its parent.
    if ancestor.stat().st_dev == ancestor.parent.stat().st_dev:
        with contextlib.suppress(PermissionError):
            sync_directory(ancestor.parent)
    for directory in reversed(missing):
        with contextlib.suppress(FileExistsError):  # Created concurrently; only one process will get the lock.
            directory.mkdir(mode=0o750)
        sync_directory(directory.parent)
    if not path.is_dir():
        raise NotADirectoryError(f"{path} is not a directory")


@contextlib.contextmanager
def annotate_errors(path: Path) -> Iterator[None]:
    """Add ``path`` to an ``OSError`` that has no file name, such as one from a call on a file descriptor."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = str(path)
        raise


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable. Otherwise, a power loss can lose a new file even if it was synced.

    Raises:
        OSError: The directory cannot be opened or synced.
    """
    with annotate_errors(path):
        fsync_directory(path)


def write_file_atomic(path: Path, content: bytes, *, modified_ns: int | None = None) -> None:
    """Create or replace a small file atomically and durably. Its modification time defaults to the current time.

    Raises:
        OSError: The file cannot be written, synced or renamed.
    """
    delete_temporary_files(path)
    with annotate_errors(path), open_atomic(path) as file:
        file.write(content)
        if modified_ns is not None:
            file.flush()
            os.utime(file.fileno(), ns=(modified_ns, modified_ns))


def _check_not_symlink(path: Path) -> None:
    """Raise the error of ``O_NOFOLLOW`` for a file that a library opens without that flag."""
    if path.is_symlink():
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def _acquire_lock(path: Path) -> int:
    lock_path = path / "lock"
    # Without O_NOFOLLOW, the directory's owner could make a command that root runs overwrite any file.
    fd = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o640)
    try:
        with annotate_errors(lock_path):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _write_pid(fd)
    except BlockingIOError:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        os.close(fd)
        raise DataDirLocked(
            f"the data directory {path} is in use by another process" + (f" (pid {holder})" if holder else "")
        ) from None
    except BaseException:
        os.close(fd)
        raise
    _lock_fds.append(fd)
    return fd


_lock_fds: list[int] = []
"""File descriptors of the locks that this process holds."""


def _close_inherited_locks() -> None:
    """Close inherited locks after a fork, so that a child such as a pool worker does not keep holding them."""
    while _lock_fds:
        os.close(_lock_fds.pop())


os.register_at_fork(after_in_child=_close_inherited_locks)


def _write_pid(fd: int) -> None:
    """Write the PID to the lock file for operators. Ignore a full disk, on which the store may still open."""
    try:
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise


def _describe_error(path: Path, error: OSError) -> str:
    match error:
        case NotADirectoryError() | FileExistsError():
            return (
                f"the data directory {path} is not a directory, or one of its parents is not. Next step: choose "
                "another path with --data-dir, or remove the conflicting file."
            )
        case PermissionError():
            return (
                f"the data directory {path} is not writable by user ID {os.geteuid()}: {error}. Next step: grant this "
                "user write access, or choose another path with --data-dir."
            )
        case OSError(errno=errno.ELOOP):
            return f"cannot use the data directory {path}: {error}. Next step: remove the symbolic link."
        case _:
            advice = io_errors.FREE_SPACE_ADVICE if io_errors.is_disk_full(error) else io_errors.ACCESS_ADVICE
            return f"cannot use the data directory {path}: {error}. {advice}"
