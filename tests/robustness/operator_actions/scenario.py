"""A random sequence of operator actions, and the rules that must hold after each of them.

1. After a backup that exited with 0, a default restore returns its data.
2. After the erasure procedure exited with 0, no file has the erased data or a key that decrypts it.
3. Damage that can be repaired from an intact copy loses nothing.
4. A prune destroys only what it has pruned. Other tools' versions survive, as do backups that they have deleted.
5. Every backup that is listed can be restored, unless the test has damaged it.
6. A mistyped repository or the wrong store is an error, and never leads to a node that lacks its history.

The seed determines the actions, their arguments and the points of interruption. It does not determine the timing of the
node's background tasks, so each step has its own random number generator.
"""

import asyncio
import contextlib
import hashlib
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatch
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import httpx
import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import parse_sequence
from durable_streams_client.admin.backup.repository import FileRepository
from tests.robustness.operator_actions.commands import Result, Terminal
from tests.robustness.operator_actions.layouts import Layout, Storage
from tests.robustness.operator_actions.s3_store import list_files
from tests.robustness.operator_actions.stores import ColdData, read_cold_data
from tests.support.cluster_process import free_base_port
from tests.support.forensics import find_bytes
from tests.support.server_process import LISTENERS, LOOPBACK, NotReadyError, Server, wait_until

SPLIT_SHARDS = 2
INTERRUPTION_PROBABILITY = 0.5
MAX_DELETIONS = 3
KEEP_ALL = 1_000
FOREIGN_KEYS = ("backups/postgres/monday.dump", "backups/postgres/monday.json", "running/lock", "notes")
"""The objects that another tool keeps in the repository's bucket."""

Action = Callable[[], None]
Streams = Mapping[str, bytes]


class State(NamedTuple):
    """The expected content of a backup or a disk snapshot."""

    streams: Streams
    shard_count: int


class Damage(NamedTuple):
    """A file that was damaged, and its earlier content."""

    path: Path
    content: bytes


class Host(Server):
    """A node that keeps its addresses and the path of its data directory when its data is replaced."""

    def __init__(self, folder: Path, storage: Storage, bucket: Path, **settings: str) -> None:
        super().__init__(folder, **settings)
        self.ports = {name: port for port, name in enumerate(LISTENERS, free_base_port(1, shards=SPLIT_SHARDS))}
        self.data_dir = folder / "data"
        self._storage = storage
        self.bucket = bucket
        self.shard_count = 1

    def command(self) -> list[str]:
        return [*super().command(), "--shards", str(self.shard_count), "--bucket", self._storage.locate(self.bucket)]

    def shut_down(self) -> None:
        """Stop the node if it is running."""
        if self.process is not None and self.process.running:
            self.stop()


class Scenario:
    """A deployment with a bucket and a repository, and the data that an operator expects in them."""

    def __init__(self, folder: Path, seed: int, layout: Layout) -> None:
        self._folder = folder
        self._seed = seed
        self._rng = Random(seed)
        self._numbers = count()
        self._storage = storage = Storage(folder, layout)
        self._repository = storage.repository
        self._repository_dir = storage.repository_dir
        # With the short deadline, sweeps move and delete objects during the run.
        erase_within = "20s" if seed % 2 else "7d"
        self._host = Host(folder / "host", storage, self._create_bucket(), pack_after="1s", erase_within=erase_within)
        self._test_host = Host(folder / "test-host", storage, folder / "test-bucket")
        target = f"{LOOPBACK}:{self._host.ports['grpc']}"
        self._terminal = Terminal(folder, storage, target, self._check_listed_backups)
        self._http = httpx.Client(headers={"content-type": "application/octet-stream"})
        self._streams: dict[str, bytes] = {}
        self._secrets: dict[str, set[bytes]] = {}
        """The path, the content marker and the known block keys of every stream that was ever created."""
        self._backups: dict[str, State] = {}
        """The backups in the repository, oldest first."""
        self._snapshot_dir = folder / "snapshot"
        self._snapshot: State | None = None
        self._damage: Damage | None = None
        """The one damaged file. Other actions run before it is repaired."""
        self._foreign_files: list[Path] = []
        """The files that hold the objects and the versions of another tool."""

    def list_actions(self) -> list[Action]:
        """Return every action, and the most important ones twice, in a random order."""
        actions = [self.write, self.back_up, self.restore, self.damage_repository] * 2
        actions += [
            self.delete_stream,
            self.abandon_backup,
            self.delete_backups,
            self.split,
            self.take_snapshot,
            self.roll_back,
            self.damage_bucket,
            self.erase,
            self.mistype_repository,
        ]
        if self._storage.backup_store.is_versioned:
            actions.append(self.undo_deletion)
        if self._storage.layout is Layout.SEPARATE:
            actions += [self.restore_to_wrong_store, self.repair_wrong_store]
        Random(self._seed).shuffle(actions)
        return actions

    def run(self, actions: Sequence[Action]) -> None:
        """Write a stream, run the actions, and repair any remaining damage. Check the data after each step."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._storage.running())
            stack.enter_context(self._http)
            stack.callback(self._host.shut_down)
            stack.callback(self._test_host.shut_down)
            self._host.start()
            self._create_repository()
            for number, action in enumerate([self.write, *actions, self.repair]):
                print(f"--- step {number}: {action.__name__}")
                self._rng = Random(f"{self._seed}/{number}")
                action()
                # A read would report the damage to the node, and some sequences must leave it unnoticed.
                if not self._is_bucket_damaged():
                    self._check_streams(self._host, self._streams)
                self._check_listed_backups()
                destroyed = [path for path in self._foreign_files if not path.exists()]
                assert not destroyed, "rule 4: the objects or the versions of another tool are gone"

    def write(self) -> None:
        """Append to a new or an existing stream, and wait until the data is in the bucket. Then append local data."""
        if self._damage is not None and self._is_bucket_damaged() and not list_files(self._damage.path.parent):
            self.repair()  # A node that finds none of its objects uploads nothing.
        if self._streams and self._rng.random() < 0.3:
            name = self._rng.choice(sorted(self._streams))
        else:
            name = f"stream-{self._rng.getrandbits(64):016x}"
            self._http.put(self._host.stream(name)).raise_for_status()
            self._streams[name] = b""
            self._secrets[name] = {name.encode(), _content_marker(name)}
        files = set(self._host.bucket.glob("objects-*/*"))
        self._append(name, _content_marker(name) * 100 + self._rng.randbytes(self._rng.choice((5_000, 300_000))))

        def is_offloaded() -> bool:
            if files >= set(self._host.bucket.glob("objects-*/*")):
                return False  # This check is much cheaper than the next.
            extents = self._inspect(self._host.data_dir).extents.get(name, [])
            return any(extent.end == len(self._streams[name]) for extent in extents)

        wait_until(is_offloaded, f"{name} was not offloaded")
        self._append(name, _content_marker(name) * 20)

    def delete_stream(self) -> None:
        self._delete(self._choose_stream_to_delete())

    def back_up(self) -> None:
        self._back_up(self._rng.choice((None, 1, 1, 2)))

    def abandon_backup(self) -> None:
        """Interrupt a backup, and leave its remains to later commands."""
        self._terminal.interrupt(self._rng, "backup create", self._repository, "--keep", 2)
        self._record_backups()

    def delete_backups(self) -> None:
        if self._is_bucket_damaged():
            self.repair()  # The backups may have the only intact copy.
        self._ensure_backup()
        deleted = self._rng.sample([*self._backups], self._rng.randint(1, min(len(self._backups), MAX_DELETIONS)))
        # The command's next step is to delete a corrupt manifest too.
        kept = {backup.id for backup in self._list_backups().backups} - {*deleted}
        self._maybe_interrupt("backup delete", self._repository, *deleted)
        self._terminal.delete_backups(deleted)
        self._record_backups()
        assert {*self._backups} == kept
        self._check_no_leftovers()

    def restore(self) -> None:
        """Lose the node, and sometimes its bucket. Restore the newest backup or an older one."""
        self._ensure_backup()
        self._host.shut_down()
        backup_id = self._rng.choice((None, self._rng.choice([*self._backups])))
        bucket = self._create_bucket() if self._rng.random() < 0.3 else self._host.bucket
        self._replace_deployment(backup_id, bucket)

    def split(self) -> None:
        """Follow docs/operations/resharding.md. If the deployment is already split, take an ordinary backup."""
        if self._host.shard_count == SPLIT_SHARDS:
            self.back_up()
            return
        self._complete("backup create", self._repository, "--final")
        self._record_backups()
        options = ("--bucket", self._storage.locate(self._host.bucket), "--split-into", SPLIT_SHARDS)
        result = self._restore_into(self._folder / "restored", *options)
        assert result.code == 0, f"the final backup cannot be split: {result.output}"
        second = self._terminal.run("restore", self._repository, self._folder / "second", *options)
        assert "has already been split" in second.output
        self._switch_to(self._folder / "restored", State(self._streams, SPLIT_SHARDS))
        self._terminal.complete("read-only off")

    def take_snapshot(self) -> None:
        self._host.shut_down()
        shutil.rmtree(self._snapshot_dir, ignore_errors=True)
        shutil.copytree(self._host.data_dir, self._snapshot_dir, ignore=shutil.ignore_patterns("ballast"))
        self._snapshot = self._current_state()
        self._host.start()

    def roll_back(self) -> None:
        """Return to a disk snapshot that is older than a backup, and then take another backup."""
        if self._snapshot is None:
            self.take_snapshot()
            self.delete_stream()
            self.write()
        assert self._snapshot is not None
        self.repair()
        self._take_plain_backup()
        try:
            self._switch_to(self._snapshot_dir, self._snapshot)
        except NotReadyError as error:
            if not re.search("is an older copy.*Next step: .*restore a backup", str(error)):
                raise
            print("the node refuses the snapshot")
            self._replace_deployment(None, self._host.bucket)
        self.back_up()

    def damage_bucket(self) -> None:
        """Damage a live object of which the repository has a copy."""
        self.repair()
        self._take_plain_backup()
        rows = self._inspect(self._host.data_dir).objects
        if copied := [row for row in rows if (self._repository_dir / "files" / row.sha256.hex()).exists()]:
            self._damage_file(self._host.bucket / self._rng.choice(copied).path)

    def damage_repository(self) -> None:
        """Damage the manifest of a new backup, one of its store files, or one of its objects."""
        self.repair()
        self._take_plain_backup()
        backup = self._list_backups().backups[-1]
        pattern = self._rng.choice(("objects/*", "objects/*", "*.sst", "*", "manifest"))
        files = [file for file in backup.files if fnmatch(file.path, pattern) and file.size]
        if not files:
            self._damage_file(self._repository_dir / "backups" / f"{backup.id}.json", may_delete=False)
            return
        self._damage_file(self._repository_dir / "files" / self._rng.choice(files).sha256)
        if pattern == "objects/*":
            self._test_default_restore()  # The bucket has an intact copy.

    def repair(self) -> None:
        """Repair the damaged file as docs/operations/disaster-recovery.md says."""
        if self._damage is None:
            return
        if self._is_bucket_damaged():
            self._complete("repair-bucket", self._repository)
            self._check_streams(self._host, self._streams)
            # The deployment may no longer need the object. Put it back, so that only one file is ever damaged.
            self._damage.path.write_bytes(self._damage.content)
        elif self._backups and self._terminal.run("backup verify", self._repository).code:
            self._back_up(keep=None)
            output = self._terminal.run("backup verify", self._repository).output
            named = [
                backup_id for backup_id in self._backups if backup_id in output and f"{backup_id}: ok" not in output
            ]
            assert [*self._backups][-1] not in named, "rule 3: the new backup has not repaired the file"
            self._terminal.delete_backups(named)
            self._record_backups()
            self._terminal.complete("backup verify", self._repository)
        self._damage = None

    def erase(self) -> None:
        """Follow docs/operations/erasure.md for one stream. That must also erase all streams that are already gone."""
        name = self._choose_stream_to_delete()
        self._take_plain_backup()
        self._check_search_finds(name)
        self._delete(name)
        self._complete("purge")
        self._complete("backup create", self._repository, "--keep", 1)
        shutil.rmtree(self._snapshot_dir, ignore_errors=True)
        self._snapshot = None
        erased = {secret for name in self._secrets.keys() - self._streams for secret in self._secrets[name]}
        versions_dir = self._storage.backup_store.versions_dir
        for directory in (self._host.data_dir, self._repository_dir, versions_dir, *self._folder.glob("bucket-*")):
            found = find_bytes(directory, erased)
            assert not found, f"rule 2: {directory} has erased data: {found}"
        self._check_new_backup(keep=1)

    def mistype_repository(self) -> None:
        """Run every command that takes a repository on a location that has none."""
        typo = f"{self._repository}/typo"
        for command, *options in (
            ("backup list",),
            ("backup verify",),
            ("backup delete",),
            ("repair-bucket",),
            ("restore", str(self._folder / "restored")),
        ):
            result = self._terminal.run(command, typo, *options)
            assert result.code, f"rule 6: {command} accepts a mistyped repository"
            assert "is not a backup repository" in result.output
        assert not (self._repository_dir / "typo").exists()

    def undo_deletion(self) -> None:
        """Let another tool delete objects of the repository. Take a scheduled backup, and then undo the deletion."""
        self.repair()
        self._take_plain_backup()
        store = self._storage.backup_store
        store.end_retention()  # The backups must survive without the protection of a lock.
        hidden = dict(self._backups)
        paths = list_files(self._repository_dir / self._rng.choice(("", "backups")))
        markers = {path: store.delete(path) for path in paths}
        self.write()
        result = self._terminal.run("backup create", self._repository, "--keep", self._rng.choice((1, KEEP_ALL)))
        assert "can still recover" in result.output, "rule 4: the prune does not report the deleted backups"
        for path, marker in markers.items():
            store.delete_version(path, marker.id)
        self._record_backups()
        assert hidden.keys() < self._backups.keys(), "rule 4: the prune has destroyed backups"
        self._test_default_restore()

    def restore_to_wrong_store(self) -> None:
        """Restore with the backup store's settings for the bucket, which has the old URL or a new one."""
        self.repair()
        self.write()
        self._take_plain_backup()
        host = self._test_host
        self._storage.create_bucket(host.bucket.name)
        for bucket in (self._host.bucket, host.bucket):
            with self._storage.using_wrong_store(keeps_override=False):
                result = self._restore_into(host.data_dir, "--bucket", self._storage.locate(bucket))
            assert result.code, "rule 6: the restore has used the repository's settings for the bucket"
            self._check_nothing_on_backup_store(bucket)
        # The command cannot know that explicit settings are wrong, so the node must notice it.
        with self._storage.using_wrong_store(keeps_override=True):
            result = self._restore_into(host.data_dir, "--bucket", self._storage.locate(host.bucket))
        assert result.code == 0, result.output
        host.shard_count = self._host.shard_count
        with pytest.raises(NotReadyError, match="the restore may have used another store"):
            host.start()
        for directory in (host.data_dir, host.bucket, self._storage.backup_store.root / host.bucket.name):
            shutil.rmtree(directory)

    def repair_wrong_store(self) -> None:
        """Damage an object, and run the repair with the backup store's settings for the bucket."""
        self.write()
        self.damage_bucket()
        for keeps_override in (False, True):
            with self._storage.using_wrong_store(keeps_override=keeps_override):
                result = self._terminal.run("repair-bucket", self._repository)
            assert result.code, "rule 6: the repair of another store has succeeded"
            self._check_nothing_on_backup_store(self._host.bucket)

    def restore_every_backup(self) -> None:
        """Restore each backup that is listed, and compare its data with what was written before it."""
        self.repair()
        for backup_id, state in self._backups.items():
            self._test_restore(state, "--backup", backup_id)

    def _create_repository(self) -> None:
        """Take the first backup. In a bucket, add another tool's objects, some of them replaced or deleted."""
        store = self._storage.backup_store
        if self._storage.layout is not Layout.DIRECTORIES:
            for key in FOREIGN_KEYS:
                store.put(self._repository_dir / key, b"first")
                store.put(self._repository_dir / key, b"second")
                if store.is_versioned:
                    store.put(self._repository_dir / f"{key}.old", b"deleted")
                    store.delete(self._repository_dir / f"{key}.old")
            for versions in store.list_versions(self._repository_dir).values():
                self._foreign_files += [version.copy for version in versions if version.copy is not None]
            self._foreign_files += list_files(self._repository_dir)
            store.end_retention()
        result = self._terminal.run("backup create", self._repository, "--keep", KEEP_ALL)
        assert result.code == 0, f"rule 4: a backup that has nothing to prune has failed: {result.output}"
        self._record_backups()

    def _check_listed_backups(self) -> None:
        """Check that every listed backup has intact files, except for the one that the test has damaged."""
        backups = [backup for backup in self._list_backups().backups if not self._is_backup_damaged(backup.id)]
        problems = asyncio.run(
            operations.verify_backups(backups, FileRepository(self._repository_dir), lambda *_: None)
        )
        assert not problems, f"rule 5: {problems}"

    def _check_nothing_on_backup_store(self, bucket: Path) -> None:
        objects = [*(self._storage.backup_store.root / bucket.name).glob("objects-*/*")]
        assert not objects, f"rule 6: the backup store has history: {objects}"

    def _check_search_finds(self, name: str) -> None:
        """Check that the search for erased data finds the path, the local data and the keys of a backed-up stream."""
        keys = {extent.key for extent in self._inspect(self._host.data_dir).extents[name]}
        assert keys
        for directory in (self._host.data_dir, self._repository_dir):
            found = find_bytes(directory, self._secrets[name]).keys()
            assert {name.encode(), _content_marker(name)} <= found
            # A sweep may have replaced the keys since the backup.
            assert found - {name.encode(), _content_marker(name)}, f"no block key was found in {directory}"

    def _append(self, name: str, content: bytes) -> None:
        self._http.post(self._host.stream(name), content=content).raise_for_status()
        self._streams[name] += content

    def _choose_stream_to_delete(self) -> str:
        """Return the oldest stream, which has the most copies. Make sure that another one remains to be checked."""
        while len(self._streams) < 2:
            self.write()
        return next(iter(self._streams))

    def _delete(self, name: str) -> None:
        self._inspect(self._host.data_dir)
        self._http.delete(self._host.stream(name)).raise_for_status()
        del self._streams[name]

    def _inspect(self, data_dir: Path) -> ColdData:
        """Read the cold data of a data directory, and remember its block keys."""
        data = read_cold_data(data_dir)
        for name in data.extents.keys() & self._secrets:
            self._secrets[name].update(extent.key for extent in data.extents[name])
        return data

    def _maybe_interrupt(self, command: str, *arguments: object) -> Result | None:
        """Sometimes start a command and interrupt it. Return its result if it was started and has ended by itself."""
        if self._rng.random() < INTERRUPTION_PROBABILITY:
            return self._terminal.interrupt(self._rng, command, *arguments)
        return None

    def _complete(self, command: str, *arguments: object) -> None:
        result = self._maybe_interrupt(command, *arguments)
        if result is None or result.code:
            self._terminal.complete(command, *arguments)

    def _back_up(self, keep: int | None) -> None:
        self._complete("backup create", self._repository, *(("--keep", keep) if keep else ()))
        self._check_new_backup(keep)

    def _check_new_backup(self, keep: int | None) -> None:
        earlier = {*self._backups}
        self._record_backups()
        assert self._backups.keys() - earlier, "rule 1: the new backup is not in the repository"
        if keep:
            assert len(self._backups) <= keep, "pruning has left backups"
            self._check_no_leftovers()
        self._test_default_restore()

    def _take_plain_backup(self) -> None:
        """Take a backup as the preparation of an action, without an interruption or a test restore."""
        self._terminal.complete("backup create", self._repository)
        self._record_backups()

    def _ensure_backup(self) -> None:
        if not self._backups:
            self._take_plain_backup()

    def _list_backups(self) -> operations.BackupListing:
        return operations.list_backups(FileRepository(self._repository_dir))

    def _current_state(self) -> State:
        return State(dict(self._streams), self._host.shard_count)

    def _record_backups(self) -> None:
        """Forget the deleted backups, and expect the current data in the new ones."""
        existing = {path.stem for path in self._repository_dir.glob("backups/*.json")}
        self._backups = {backup_id: state for backup_id, state in self._backups.items() if backup_id in existing}
        for backup_id in sorted(existing - self._backups.keys(), key=parse_sequence):
            self._backups[backup_id] = self._current_state()

    def _check_no_leftovers(self) -> None:
        """Check that the repository has only manifests and the files that they need."""
        needed = {f"{backup_id}.json" for backup_id in self._backups}
        needed.update(file.sha256 for backup in self._list_backups().backups for file in backup.files)
        for folder in ("backups", "files", "running"):
            leftovers = {path.name for path in (self._repository_dir / folder).iterdir() if self._is_own(path)} - needed
            assert not leftovers, f"pruning has left files in {folder}: {leftovers}"

    def _is_own(self, path: Path) -> bool:
        return not any(foreign.is_relative_to(path) for foreign in self._foreign_files)

    def _restore_into(self, data_dir: Path, *options: object) -> Result:
        result = self._maybe_interrupt("restore", self._repository, data_dir, *options)
        if result is not None:
            return result
        result = self._terminal.run("restore", self._repository, data_dir, *options)
        if "If a restore into this one has completed, start the node instead" in result.output:
            return result._replace(code=0)
        return result

    def _test_default_restore(self) -> None:
        self._test_restore(self._current_state())

    def _test_restore(self, expected: State, *options: str) -> None:
        """Restore on another host and into an empty bucket, and check the data of the result."""
        host = self._test_host
        self._storage.create_bucket(host.bucket.name)
        result = self._restore_into(host.data_dir, "--bucket", self._storage.locate(host.bucket), *options)
        assert result.code == 0, f"rules 1, 3 and 5: the restore has failed: {result.output}"
        self._inspect(host.data_dir)
        host.shard_count = expected.shard_count
        host.start()
        self._check_streams(host, expected.streams)
        host.stop()
        shutil.rmtree(host.data_dir)
        shutil.rmtree(host.bucket)

    def _replace_deployment(self, backup_id: str | None, bucket: Path) -> None:
        """Restore a backup, by default the newest, in place of the stopped node. If it is damaged, restart the node."""
        options = ("--backup", backup_id) if backup_id else ()
        backup_id = backup_id or [*self._backups][-1]
        result = self._restore_into(self._folder / "restored", "--bucket", self._storage.locate(bucket), *options)
        if result.code:
            assert self._is_backup_damaged(backup_id), f"an intact backup cannot be restored: {result.output}"
            assert "Next step" in result.output
            self._host.start()
            return
        self._host.bucket = bucket
        self._switch_to(self._folder / "restored", self._backups[backup_id])

    def _switch_to(self, data_dir: Path, state: State) -> None:
        """Restart the node with another data directory. Delete the old one and its disk snapshot."""
        self._host.shut_down()
        shutil.rmtree(self._host.data_dir)
        data_dir.rename(self._host.data_dir)
        shutil.rmtree(self._snapshot_dir, ignore_errors=True)
        self._snapshot = None
        self._streams = dict(state.streams)
        self._host.shard_count = state.shard_count
        self._host.start()

    def _create_bucket(self) -> Path:
        return self._storage.create_bucket(f"bucket-{next(self._numbers)}")

    def _damage_file(self, path: Path, *, may_delete: bool = True) -> None:
        """Flip a bit of a file, truncate it or delete it."""
        content = path.read_bytes()
        self._damage = Damage(path, content)
        position = int(self._rng.random() * (len(content) - 1))
        kind = self._rng.choice(("flip", "truncate", "delete") if may_delete else ("flip", "truncate"))
        print(f"damage: {kind} {path.relative_to(self._folder)}")
        if kind == "flip":
            path.write_bytes(content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :])
        elif kind == "truncate":
            path.write_bytes(content[:position])
        else:
            path.unlink()

    def _is_bucket_damaged(self) -> bool:
        return self._damage is not None and not self._damage.path.is_relative_to(self._repository_dir)

    def _is_backup_damaged(self, backup_id: str) -> bool:
        if self._damage is None or self._is_bucket_damaged():
            return False
        listing = self._list_backups()
        if backup_id in listing.corrupt:
            return True
        (backup,) = (backup for backup in listing.backups if backup.id == backup_id)
        return any(file.sha256 == self._damage.path.name for file in backup.files)

    def _check_streams(self, host: Host, expected: Streams) -> None:
        """Check that a node has exactly the expected streams."""
        for name in self._secrets:
            content = self._read(host, name)
            is_equal = content == expected.get(name)  # A comparison in the assertion would print all the data.
            assert is_equal, f"rules 1 and 3: {name} on {host.folder.name} differs from what was written"

    def _read(self, host: Host, name: str) -> bytes | None:
        content = b""
        offset = "-1"
        while True:
            response = self._http.get(host.stream(name), params={"offset": offset})
            if response.status_code == httpx.codes.NOT_FOUND:
                return None
            assert response.is_success, f"rules 1 and 3: {name} on {host.folder.name} is unreadable: {response.text}"
            content += response.content
            offset = response.headers["stream-next-offset"]
            if "stream-up-to-date" in response.headers:
                return content


def _content_marker(name: str) -> bytes:
    """Return the text that only the content of this stream has."""
    return hashlib.sha256(name.encode()).hexdigest()[:24].encode()
