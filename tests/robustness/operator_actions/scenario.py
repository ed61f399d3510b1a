"""A random sequence of operator actions, and the rules that must hold after each of them.

1. After a backup that exited with 0, a default restore returns its data.
2. After the erasure procedure exited with 0, no file has the erased data or a key that decrypts it.
3. Damage that can be repaired from an intact copy loses nothing.

The seed determines the actions, their arguments and the points of interruption. It does not determine the timing of the
node's background tasks, so each step has its own random number generator.
"""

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

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import parse_sequence
from durable_streams_client.admin.backup.repository import FileRepository
from tests.robustness.operator_actions.commands import Result, Terminal
from tests.robustness.operator_actions.stores import ColdData, read_cold_data
from tests.support.cluster_process import free_base_port
from tests.support.forensics import find_bytes
from tests.support.server_process import LISTENERS, LOOPBACK, NotReadyError, Server, wait_until

SPLIT_SHARDS = 2
INTERRUPTION_PROBABILITY = 0.5
MAX_DELETIONS = 3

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

    def __init__(self, folder: Path, bucket: Path, **settings: str) -> None:
        super().__init__(folder, **settings)
        self.ports = {name: port for port, name in enumerate(LISTENERS, free_base_port(1, shards=SPLIT_SHARDS))}
        self.data_dir = folder / "data"
        self.bucket = bucket
        self.shard_count = 1

    def command(self) -> list[str]:
        return [*super().command(), "--shards", str(self.shard_count), "--bucket", str(self.bucket)]

    def shut_down(self) -> None:
        """Stop the node if it is running."""
        if self.process is not None and self.process.running:
            self.stop()


class Scenario:
    """A deployment with a bucket and a repository, and the data that an operator expects in them."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._folder = folder
        self._seed = seed
        self._rng = Random(seed)
        self._numbers = count()
        self._repository = folder / "repository"
        # With the short deadline, sweeps move and delete objects during the run.
        erase_within = "20s" if seed % 2 else "7d"
        self._host = Host(folder / "host", self._create_bucket(), pack_after="1s", erase_within=erase_within)
        self._test_host = Host(folder / "test-host", folder / "test-bucket")
        self._terminal = Terminal(folder, self._repository, f"{LOOPBACK}:{self._host.ports['grpc']}")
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
        ]
        Random(self._seed).shuffle(actions)
        return actions

    def run(self, actions: Sequence[Action]) -> None:
        """Write a stream, run the actions, and repair any remaining damage. Check the data after each step."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._http)
            stack.callback(self._host.shut_down)
            stack.callback(self._test_host.shut_down)
            self._host.start()
            for number, action in enumerate([self.write, *actions, self.repair]):
                print(f"--- step {number}: {action.__name__}")
                self._rng = Random(f"{self._seed}/{number}")
                action()
                # A read would report the damage to the node, and some sequences must leave it unnoticed.
                if not self._is_bucket_damaged():
                    self._check_streams(self._host, self._streams)

    def write(self) -> None:
        """Append to a new or an existing stream, and wait until the data is in the bucket. Then append local data."""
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
        options = ("--bucket", self._host.bucket, "--split-into", SPLIT_SHARDS)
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
        if copied := [row for row in rows if (self._repository / "files" / row.sha256.hex()).exists()]:
            self._damage_file(self._host.bucket / self._rng.choice(copied).path)

    def damage_repository(self) -> None:
        """Damage the manifest of a new backup, one of its store files, or one of its objects."""
        self.repair()
        self._take_plain_backup()
        backup = self._list_backups().backups[-1]
        pattern = self._rng.choice(("objects/*", "objects/*", "*.sst", "*", "manifest"))
        files = [file for file in backup.files if fnmatch(file.path, pattern) and file.size]
        if not files:
            self._damage_file(self._repository / "backups" / f"{backup.id}.json", may_delete=False)
            return
        self._damage_file(self._repository / "files" / self._rng.choice(files).sha256)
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
        for directory in (self._host.data_dir, self._repository, *self._folder.glob("bucket-*")):
            found = find_bytes(directory, erased)
            assert not found, f"rule 2: {directory} has erased data: {found}"
        self._check_new_backup(keep=1)

    def _check_search_finds(self, name: str) -> None:
        """Check that the search for erased data finds the path, the local data and the keys of a backed-up stream."""
        keys = {extent.key for extent in self._inspect(self._host.data_dir).extents[name]}
        assert keys
        for directory in (self._host.data_dir, self._repository):
            found = find_bytes(directory, self._secrets[name]).keys()
            assert {name.encode(), _content_marker(name)} <= found
            # A sweep may have replaced the keys since the backup.
            assert found - {name.encode(), _content_marker(name)}, f"no block key was found in {directory}"

    def _append(self, name: str, content: bytes) -> None:
        self._http.post(self._host.stream(name), content=content).raise_for_status()
        self._streams[name] += content

    def _choose_stream_to_delete(self) -> str:
        """Return the oldest stream, which has the most copies. Make sure that another one remains to be checked."""
        while len(self._streams) == 1:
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
        return operations.list_backups(FileRepository(self._repository))

    def _current_state(self) -> State:
        return State(dict(self._streams), self._host.shard_count)

    def _record_backups(self) -> None:
        """Forget the deleted backups, and expect the current data in the new ones."""
        existing = {path.stem for path in self._repository.glob("backups/*.json")}
        self._backups = {backup_id: state for backup_id, state in self._backups.items() if backup_id in existing}
        for backup_id in sorted(existing - self._backups.keys(), key=parse_sequence):
            self._backups[backup_id] = self._current_state()

    def _check_no_leftovers(self) -> None:
        """Check that the repository has only manifests and the files that they need."""
        needed = {f"{backup_id}.json" for backup_id in self._backups}
        needed.update(file.sha256 for backup in self._list_backups().backups for file in backup.files)
        for folder in ("backups", "files", "running"):
            leftovers = {path.name for path in (self._repository / folder).iterdir()} - needed
            assert not leftovers, f"pruning has left files in {folder}: {leftovers}"

    def _restore_into(self, data_dir: Path, *options: object) -> Result:
        result = self._maybe_interrupt("restore", self._repository, data_dir, *options)
        if result is not None:
            return result
        result = self._terminal.run("restore", self._repository, data_dir, *options)
        if "If a restore into this one has completed, start the node instead" in result.output:
            return result._replace(code=0)
        return result

    def _test_default_restore(self) -> None:
        """Restore on another host and into an empty bucket, and check that the result has the current data."""
        host = self._test_host
        host.bucket.mkdir()
        result = self._restore_into(host.data_dir, "--bucket", host.bucket)
        assert result.code == 0, f"rules 1 and 3: the default restore has failed: {result.output}"
        self._inspect(host.data_dir)
        host.shard_count = self._host.shard_count
        host.start()
        self._check_streams(host, self._streams)
        host.stop()
        shutil.rmtree(host.data_dir)
        shutil.rmtree(host.bucket)

    def _replace_deployment(self, backup_id: str | None, bucket: Path) -> None:
        """Restore a backup, by default the newest, in place of the stopped node. If it is damaged, restart the node."""
        options = ("--backup", backup_id) if backup_id else ()
        backup_id = backup_id or [*self._backups][-1]
        result = self._restore_into(self._folder / "restored", "--bucket", bucket, *options)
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
        bucket = self._folder / f"bucket-{next(self._numbers)}"
        bucket.mkdir()
        return bucket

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
        return self._damage is not None and not self._damage.path.is_relative_to(self._repository)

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
