"""Backup, restore, verification and unsafe recovery of a node that keeps old data in a directory bucket."""

import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from random import Random, SystemRandom
from unittest import mock

import httpx
import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.admin.restore import TargetBucket, restore
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.stream_reader import StreamReader
from tests.support.server_process import LOOPBACK, Server, running, wait_until

pytestmark = pytest.mark.integration

STREAMS = {name: Random(name).randbytes(300_000) for name in ("first", "second")}
"""The content of each stream. Each gets its own object."""
Capture = pytest.CaptureFixture[str]


@dataclass(frozen=True)
class Deployment:
    """The files of a stopped node, and a repository with one backup of it."""

    folder: Path

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def bucket(self) -> Path:
        return self.folder / "bucket"

    @property
    def repository(self) -> Path:
        return self.folder / "repository"

    @cached_property
    def node(self) -> Server:
        """The node. It keeps its ports, because it would claim a new prefix at another address."""
        return create_node(self.folder, self.bucket)

    def objects(self) -> list[Path]:
        """Return the objects in the bucket, except for heartbeats."""
        return list_objects(self.bucket)


def create_node(folder: Path, bucket: Path) -> Server:
    """Return a node that offloads after one second, and deletes a retired object after two."""
    return Server(folder, bucket=str(bucket), pack_after="1s", erase_within="8s")


def list_objects(bucket: Path) -> list[Path]:
    objects = []
    for path in sorted(bucket.glob("objects-*/*")):
        try:
            if path.stat().st_size:
                objects.append(path)
        except FileNotFoundError:
            continue  # A sweep has deleted it.
    return objects


def admin(*arguments: object, **environ: str) -> int:
    with mock.patch("os.setpriority"):  # A backup would permanently lower this process's priority.
        return main.main(["admin", *map(str, arguments)], environ=environ)


def back_up(node: Server, repository: Path) -> int:
    return admin("backup", "create", repository, "--target", f"{LOOPBACK}:{node.ports['grpc']}")


def gauge(node: Server, name: str) -> float:
    (value,) = re.findall(
        rf"^durable_streams_bucket_{name} (\S+)", httpx.get(f"{node.ops_url}/metrics").text, re.MULTILINE
    )
    return float(value)


def read_streams(node: Server) -> dict[str, bytes]:
    return {name: httpx.get(node.stream(name), params={"offset": "-1"}).content for name in STREAMS}


def delete_streams_and_await_sweep(node: Server, deployment: Deployment, kept: list[Path]) -> None:
    """Delete all streams, and wait until the node has deleted every object that is not in ``kept``."""
    assert set(deployment.objects()) > set(kept)
    for name in STREAMS:
        httpx.delete(node.stream(name)).raise_for_status()
    wait_until(lambda: set(deployment.objects()) <= set(kept), "the sweep has not deleted the node's own objects")


def flip_last_byte(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    deployment = Deployment(tmp_path_factory.mktemp("original"))
    deployment.bucket.mkdir()
    with running(deployment.node) as node:
        for count, (name, content) in enumerate(STREAMS.items(), 1):
            httpx.put(node.stream(name), content=content, headers={"content-type": "a/b"}).raise_for_status()
            wait_until(lambda count=count: gauge(node, "objects") == count, f"{name} was not offloaded")  # type: ignore[misc]
        assert back_up(node, deployment.repository) == 0
    shutil.copytree(deployment.folder, deployment.folder.with_suffix(".saved"))
    return deployment


@pytest.fixture
def original(template: Deployment) -> Iterator[Deployment]:
    """The deployment. Its files are reset afterwards, in place, because a moved node would claim a new prefix."""
    yield template
    shutil.rmtree(template.folder)
    shutil.copytree(template.folder.with_suffix(".saved"), template.folder)


def test_cluster_restored_into_same_bucket_never_deletes_objects_of_original(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    objects = original.objects()
    assert admin("restore", original.repository, tmp_path / "data", "--bucket", original.bucket) == 0
    assert f"Start every node with --bucket {original.bucket}." in capsys.readouterr().out
    copies = set(original.objects()) - set(objects)
    with running(create_node(tmp_path, original.bucket)) as restored:
        assert read_streams(restored) == STREAMS
        wait_until(lambda: gauge(restored, "sweep_age_seconds") < 60, "no sweep has completed")
        assert set(original.objects()) == {*objects, *copies}, "the node keeps the prefix that the restore has claimed"
        delete_streams_and_await_sweep(restored, original, objects)
    assert original.objects() == objects
    with running(original.node) as node:
        assert read_streams(node) == STREAMS


def test_restores_without_original_bucket_and_copies_no_object_twice(original: Deployment, tmp_path: Path) -> None:
    shutil.rmtree(original.bucket)
    new = Deployment(tmp_path)
    new.bucket.mkdir()
    assert admin("restore", original.repository, new.data, DURABLE_STREAMS_BUCKET=str(new.bucket)) == 0
    with running(new.node) as restored:
        assert read_streams(restored) == STREAMS
        for path in new.objects():
            path.unlink()  # The next backup fails if it reads an object again.
        assert back_up(restored, original.repository) == 0
    first, second = (
        [file for file in backup.files if file.path.startswith("objects/")]
        for backup in operations.list_backups(FileRepository(original.repository)).backups
    )
    assert len(first) == len(STREAMS)
    assert second == first


def test_backup_fails_if_object_is_corrupt_or_missing(original: Deployment, tmp_path: Path, capsys: Capture) -> None:
    path = original.objects()[0]
    with running(original.node) as node:
        flip_last_byte(path)
        assert back_up(node, tmp_path) == 1
        assert f"{path.name} is missing from the bucket or damaged" in capsys.readouterr().err
        wait_until(lambda: not (original.data / "checkpoint").exists(), "the checkpoint was not deleted")
        path.unlink()
        assert back_up(node, tmp_path) == 1
        assert f"{path.name} is missing from the bucket" in capsys.readouterr().err
    assert not operations.list_backups(FileRepository(tmp_path)).backups


def test_restore_requires_usable_bucket_before_it_writes_anything(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    assert admin("restore", original.repository, tmp_path / "data") == 2
    assert "with --bucket URL" in capsys.readouterr().err
    assert admin("restore", original.repository, tmp_path / "data", "--bucket", tmp_path / "typo") == 2
    assert not (tmp_path / "data").exists()


def test_reports_object_that_is_corrupt_or_missing_in_repository(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    (backup,) = operations.list_backups(FileRepository(original.repository)).backups
    file = next(file for file in backup.files if file.path.startswith("objects/"))
    objects = original.objects()
    for damage, problem in ((flip_last_byte, "is corrupt"), (Path.unlink, "is missing")):
        damage(original.repository / "files" / file.sha256)
        assert admin("backup", "verify", original.repository) == 1
        assert f"{file.path} of {backup.id} {problem}" in capsys.readouterr().err
        assert admin("restore", original.repository, tmp_path / "data", "--bucket", original.bucket) == 1
        assert f"{file.path} {problem}" in capsys.readouterr().err
        assert original.objects() == objects


class DamagingBucket(ObjectStoreBucket):
    """A bucket that records the uploaded objects, and truncates the second one."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.uploaded: list[str] = []

    async def put(self, path: str, content: bytes) -> None:
        if path.startswith("objects-"):
            self.uploaded.append(path)
            content = content[:-1] if len(self.uploaded) == 2 else content
        await super().put(path, content)


def test_failed_upload_resumes_under_same_prefix(original: Deployment, tmp_path: Path) -> None:
    repository, bucket, data = FileRepository(original.repository), DamagingBucket(str(tmp_path)), tmp_path / "data"
    (backup,), progress = operations.list_backups(repository).backups, list[int]()
    target = TargetBucket(str(tmp_path), bucket)
    with pytest.raises(Unavailable, match="the bucket returned damaged content"):
        restore(repository, backup, data, None, SystemRandom().randrange, lambda *_: None, None, target)
    (identity,) = restore(
        repository, backup, data, None, SystemRandom().randrange, lambda count, _: progress.append(count), None, target
    )
    first, second = (row.path for row in inspect_data_dir(data).objects)
    assert bucket.uploaded == [first, second, second]
    assert sum(progress) == backup.size

    store = ReadOnlyStore.open(data)
    try:
        view = StreamReader(store)
        state = view.bucket_state()
        assert view.object_row(state.last_object) is None, "no object of the original can gain references"
    finally:
        store.close()
    assert (state.claim.cluster, state.claim.url, state.claim.locations) == (identity.cluster, target.url, ())
    assert (state.live_objects, state.inherited_objects) == (2, 0)


def test_verify_checks_objects_only_with_bucket(original: Deployment, capsys: Capture) -> None:
    assert admin("verify", original.data, "--bucket", original.bucket) == 0
    assert "2 objects in the bucket are intact" in capsys.readouterr().out
    corrupt, missing = original.objects()
    flip_last_byte(corrupt)
    missing.unlink()
    assert admin("verify", original.data) == 0
    assert "2 objects in the bucket were not checked" in capsys.readouterr().out
    assert admin("verify", original.data, "--bucket", original.bucket) == 1
    paths = ", ".join(str(path.relative_to(original.bucket)) for path in (corrupt, missing))
    assert f"objects are missing or damaged: {paths}" in capsys.readouterr().out


def test_recovered_cluster_copies_its_objects_and_deletes_nothing_under_old_prefix(
    original: Deployment, capsys: Capture
) -> None:
    objects, cluster = original.objects(), inspect_data_dir(original.data).cluster
    old_prefix = objects[0].parent
    old_files = sorted(old_prefix.iterdir())
    # The command would refuse, because the sole member is a majority.
    with mock.patch("durable_streams_cluster.replica.unsafe_recovery.is_majority", return_value=False):
        assert admin("recover", "--unsafe", "--yes", cluster, original.data) == 0
    out, err = capsys.readouterr()
    assert "older than the deletion delay" in err
    assert f"copies its objects from {old_prefix.name} to a new prefix" in out
    with running(original.node) as node:
        assert read_streams(node) == STREAMS
        log = original.folder / "stderr.log"
        wait_until(lambda: "no longer needs any other bucket prefix" in log.read_text(), "the objects were not copied")
        assert gauge(node, "inherited_objects") == 0
    hidden = old_prefix.rename(original.folder / "hidden")
    with running(original.node) as node:
        assert read_streams(node) == STREAMS
        hidden.rename(old_prefix)
        delete_streams_and_await_sweep(node, original, objects)
    assert sorted(old_prefix.iterdir()) == old_files
