"""Backup, restore, verification and unsafe recovery of a node that keeps old data in a directory bucket."""

import hashlib
import json
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from random import Random, SystemRandom
from unittest import mock

import httpx
import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main
from durable_streams_cluster.admin import objects as objects_module
from durable_streams_cluster.admin.objects import TargetBucket
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.admin.restore import restore
from durable_streams_cluster.cold_tier.ownership import DELETING_FILE
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.stream_reader import StreamReader
from tests.support.fake_s3 import URL, FakeS3, running_fake_s3
from tests.support.server_process import LOOPBACK, NotReadyError, Server, running, wait_until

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

    def copy_of(self, path: Path) -> Path:
        """Return the repository's copy of an intact object."""
        return self.repository / "files" / hashlib.sha256(path.read_bytes()).hexdigest()

    def restore(self, data: Path, *options: object) -> int:
        return admin("restore", self.repository, data, "--bucket", self.bucket, *options)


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
    assert original.objects() == objects, "nothing is uploaded"
    with running(create_node(tmp_path, original.bucket)) as restored:
        assert read_streams(restored) == STREAMS
        wait_until(lambda: gauge(restored, "inherited_objects") == 0, "the objects were not copied")
        delete_streams_and_await_sweep(restored, original, objects)
    assert original.objects() == objects
    with running(original.node) as node:
        assert read_streams(node) == STREAMS


@pytest.mark.nightly(part="bucket")
def test_original_deletes_no_object_that_restored_cluster_reads_in_place(original: Deployment, tmp_path: Path) -> None:
    objects = original.objects()
    assert original.restore(tmp_path / "data") == 0
    with running(original.node) as node:
        for name in STREAMS:
            httpx.delete(node.stream(name)).raise_for_status()
        wait_until(lambda: gauge(node, "objects") == 0, "the objects were not retired")
        httpx.put(node.stream("later"), content=STREAMS["first"]).raise_for_status()
        wait_until(lambda: gauge(node, "objects") == 1, "the later stream was not offloaded")
        (later,) = set(original.objects()) - set(objects)
        httpx.delete(node.stream("later")).raise_for_status()
        wait_until(lambda: not later.exists(), "the later object was not deleted")
    with running(create_node(tmp_path, original.bucket)) as restored:
        assert read_streams(restored) == STREAMS


def test_reads_nothing_in_place_while_sweep_of_original_is_deleting(original: Deployment, tmp_path: Path) -> None:
    objects = original.objects()
    (objects[0].parent / DELETING_FILE).touch()
    assert original.restore(tmp_path / "data") == 0
    for path in objects:
        path.unlink()
    assert admin("verify", tmp_path / "data", "--bucket", original.bucket) == 0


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


def test_final_backup_is_refused_while_object_is_missing(original: Deployment, capsys: Capture) -> None:
    path = original.objects()[0]
    node = original.node
    target = ("--target", f"{LOOPBACK}:{node.ports['grpc']}")
    with mock.patch.dict(node.settings, erase_within="7d"), running(node):
        assert main.main(["config", "check", "--data-dir", str(original.data)], environ={}) == 2
        assert "is not set, but this cluster keeps old data" in capsys.readouterr().err
        path.unlink()
        for _ in range(2):  # The first attempt normally finds the loss, and the second knows of it.
            assert admin("backup", "create", original.repository, "--final", *target) == 1
            assert "admin repair-bucket" in capsys.readouterr().err
        assert admin("status", *target) == 1
        assert "admin repair-bucket" in capsys.readouterr().err
        httpx.put(node.stream("still-writable")).raise_for_status()
        assert admin("repair-bucket", original.repository, *target) == 0
        wait_until(lambda: admin("status", *target) == 0, "the object is still reported as lost")
        assert admin("backup", "create", original.repository, "--final", *target) == 0


def test_config_check_compares_bucket_with_store(original: Deployment, tmp_path: Path, capsys: Capture) -> None:
    def check(bucket: Path) -> int:
        return main.main(["config", "check", "--data-dir", str(original.data), "--bucket", str(bucket)], environ={})

    files = {path: path.stat().st_mtime_ns for path in original.data.rglob("*")}
    assert check(original.bucket) == 0
    assert check(tmp_path) == 2
    assert "lacks the object" in capsys.readouterr().err
    assert {path: path.stat().st_mtime_ns for path in original.data.rglob("*")} == files


def test_restore_requires_usable_bucket_before_it_writes_anything(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    assert admin("restore", original.repository, tmp_path / "data") == 2
    assert "with --bucket URL" in capsys.readouterr().err
    assert admin("restore", original.repository, tmp_path / "data", "--bucket", tmp_path / "typo") == 2
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("damage", [flip_last_byte, Path.unlink])
def test_takes_each_object_from_its_intact_copy(
    original: Deployment, tmp_path: Path, capsys: Capture, damage: Callable[[Path], None]
) -> None:
    first, second = original.objects()
    damage(original.copy_of(first))
    damage(second)
    assert admin("backup", "verify", original.repository) == 1
    assert f"objects/{first.name} of" in capsys.readouterr().err
    assert original.restore(tmp_path / "data") == 0
    rows = inspect_data_dir(tmp_path / "data").objects
    assert [row.prefix == first.parent.name for row in rows] == [True, False]
    assert admin("verify", tmp_path / "data", "--bucket", original.bucket) == 0

    (bucket := tmp_path / "bucket").mkdir()
    assert original.restore(tmp_path / "elsewhere", "--bucket", bucket) == 0
    assert admin("verify", tmp_path / "elsewhere", "--bucket", bucket) == 0


def test_trusted_bucket_is_only_listed(original: Deployment, tmp_path: Path) -> None:
    with mock.patch.object(objects_module, "is_object_intact", side_effect=AssertionError):
        assert original.restore(tmp_path / "data", "--trust-bucket") == 0


def test_restores_without_lost_object_only_if_it_is_named(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    first, second = original.objects()
    flip_last_byte(original.copy_of(second))
    second.unlink()
    files = set(original.bucket.glob("objects-*/*"))
    data = tmp_path / "data"
    for options in ((), ("--without-objects", first.name)):
        assert original.restore(data, *options) == 1
        error = capsys.readouterr().err
        assert "\n  second\n" in error
        assert f"--without-objects {second.name}" in error
        assert not data.exists()
        assert set(original.bucket.glob("objects-*/*")) == files
    assert original.restore(data, "--without-objects", "typo") == 2
    assert original.restore(data, "--without-objects", second.name, "-o", "json") == 0
    assert json.loads(capsys.readouterr().out)["lost_objects"] == [{"name": second.name, "streams": ["second"]}]


@pytest.mark.nightly(part="bucket")
def test_cluster_without_lost_object_serves_other_streams_and_can_be_backed_up(
    original: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    with running(original.node) as node:
        headers = {"stream-forked-from": httpx.URL(node.stream("second")).path}
        httpx.put(node.stream("fork"), headers=headers).raise_for_status()
        assert back_up(node, original.repository) == 0
    _, second = original.objects()
    original.copy_of(second).unlink()
    second.unlink()
    assert original.restore(tmp_path / "data", "--without-objects", second.name) == 0
    assert "\n  fork\n  second\n" in capsys.readouterr().err
    with running(create_node(tmp_path, original.bucket)) as restored:
        assert read_streams(restored)["first"] == STREAMS["first"]
        assert httpx.get(restored.stream("second"), params={"offset": "-1"}).status_code == 424
        for name in ("fork", "second"):
            httpx.delete(restored.stream(name)).raise_for_status()
        wait_until(lambda: back_up(restored, original.repository) == 0, "the lost object was not retired")


def test_deletes_uploads_of_interrupted_restore_that_is_not_resumed(original: Deployment, tmp_path: Path) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    with mock.patch("durable_streams_cluster.admin.restore.recover", side_effect=Unavailable("interrupted")):
        assert original.restore(tmp_path / "data", "--bucket", bucket) == 1
    assert len(list_objects(bucket)) == 2
    assert original.restore(tmp_path / "data") == 0
    assert not list_objects(bucket)


def test_repairs_bucket_of_running_node(original: Deployment, tmp_path: Path, capsys: Capture) -> None:
    """The node is a restored one, so that its objects are under two prefixes."""
    original.objects()[1].unlink()
    assert original.restore(tmp_path / "data") == 0
    missing, damaged = (original.bucket / row.path for row in inspect_data_dir(tmp_path / "data").objects)
    copy = original.copy_of(missing)
    damaged.write_bytes(bytes(damaged.stat().st_size))
    missing.unlink()
    hidden = copy.rename(tmp_path / "hidden")
    with running(Server(tmp_path, bucket=str(original.bucket))) as node:
        command = "repair-bucket", original.repository, "--target", f"{LOOPBACK}:{node.ports['grpc']}"
        assert admin(*command) == 1
        output = capsys.readouterr().out
        assert f"{damaged.name}: repaired" in output
        assert f"{missing.name}: no intact copy" in output
        hidden.rename(copy)
        assert admin(*command) == 0
        assert read_streams(node) == STREAMS


@pytest.mark.nightly(part="bucket")
def test_restores_and_repairs_from_another_store(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = f"{URL}backups"
    bucket = f"{URL}history"
    with running_fake_s3() as history, running_fake_s3() as backups:

        def use_stores(for_bucket: FakeS3, for_repository: FakeS3 | None = None) -> None:
            monkeypatch.setenv("AWS_ENDPOINT_URL", for_bucket.endpoint)
            monkeypatch.delenv("BACKUP_AWS_ENDPOINT_URL", raising=False)
            if for_repository is not None:
                monkeypatch.setenv("BACKUP_AWS_ENDPOINT_URL", for_repository.endpoint)

        monkeypatch.setenv("AWS_REGION", history.region)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", history.key_id)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        use_stores(history, backups)
        with running(Server(tmp_path, bucket=bucket, pack_after="1s")) as node:
            target = "--target", f"{LOOPBACK}:{node.ports['grpc']}"
            response = httpx.put(node.stream("first"), content=STREAMS["first"], headers={"content-type": "a/b"})
            response.raise_for_status()
            wait_until(lambda: gauge(node, "objects") == 1, "the stream was not offloaded")
            assert admin("backup", "create", repository, *target) == 0
            (key,) = (key for key, content in [*history.objects.items()] if len(content) > 100_000)
            assert admin("backup", "create", repository, "--final", *target) == 0  # A seal must not block the repair.
            content = history.objects.pop(key)

            use_stores(backups)
            keys = {*backups.objects}
            for url in (bucket, f"{URL}new"):
                assert admin("restore", repository, tmp_path / "restored", "--bucket", url) == 2
                assert "BACKUP_AWS_ENDPOINT_URL" in capsys.readouterr().err
            assert admin("repair-bucket", repository, *target) == 2
            assert "BACKUP_AWS_ENDPOINT_URL" in capsys.readouterr().err
            use_stores(backups, backups)
            assert admin("repair-bucket", repository, *target) == 1
            assert "does not find a test upload" in capsys.readouterr().err
            assert {*backups.objects} == keys
            backups.objects[key] = content
            assert admin("repair-bucket", repository, *target) == 1
            assert "does not confirm" in capsys.readouterr().err
            del backups.objects[key]

            use_stores(history, backups)
            assert admin("repair-bucket", repository, *target) == 0
            assert history.objects[key] == content
            use_stores(backups, backups)
            assert admin("repair-bucket", repository, *target) == 1
            assert "this command finds no objects" in capsys.readouterr().err
            use_stores(history, backups)
        history.objects.clear()
        assert admin("restore", repository, tmp_path / "restored", "--bucket", bucket) == 0
        assert content in history.objects.values()


def test_repair_and_restore_refuse_mistyped_repository(tmp_path: Path, capsys: Capture) -> None:
    assert admin("restore", tmp_path / "typo", tmp_path / "data") == 1
    assert "is not a backup repository" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]
    assert admin("repair-bucket", tmp_path / "typo") == 1
    assert "is not a backup repository" in capsys.readouterr().err


@pytest.mark.nightly(part="bucket")
def test_restored_node_does_not_start_until_it_finds_its_objects(original: Deployment, tmp_path: Path) -> None:
    new = Deployment(tmp_path)
    new.bucket.mkdir()
    assert original.restore(new.data, "--bucket", new.bucket) == 0
    other_store = new.bucket.rename(tmp_path / "other-store")
    new.bucket.mkdir()
    with pytest.raises(NotReadyError, match="the restore may have used another store"), running(new.node):
        pass
    shutil.rmtree(new.bucket)
    other_store.rename(new.bucket)
    with running(new.node) as node:
        assert read_streams(node) == STREAMS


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


def test_failed_upload_resumes_under_same_prefix(
    original: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects_module, "CONCURRENT_TRANSFERS", 1)
    repository = FileRepository(original.repository)
    bucket = DamagingBucket(str(tmp_path))
    data = tmp_path / "data"
    (backup,) = operations.list_backups(repository).backups
    progress = list[int]()
    target = TargetBucket(str(tmp_path), bucket)
    run = partial(
        restore, repository, backup, data, None, SystemRandom().randrange, target=target, on_warning=pytest.fail
    )
    with pytest.raises(Unavailable, match="the bucket returned damaged content"):
        run(lambda *_: None)
    (identity,) = run(lambda count, _: progress.append(count)).identities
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
    objects = original.objects()
    cluster = inspect_data_dir(original.data).cluster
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
