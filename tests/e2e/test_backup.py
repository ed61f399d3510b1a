"""Backup of a three-node cluster to S3 under load, and a restore that keeps all previously acknowledged writes."""

import itertools
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import boto3
import durable_streams as official
import httpx
import pytest

from durable_streams_client.admin.backup import pruning
from durable_streams_client.admin.backup.repository import open_repository
from durable_streams_client.cli import main
from durable_streams_client.errors import RepositoryError
from durable_streams_client.sync import Client
from tests.client.admin.backup import contract
from tests.client.admin.backup.fakes import NOW, FakeCheckpoint, back_up, verify
from tests.e2e.three_nodes import start_servers, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, free_ports

pytestmark = pytest.mark.nightly(part="e2e")

BUCKET = "backups"
REPOSITORY_URL = "s3://backups/streams"
TEXT = "text/plain"


@pytest.fixture(scope="module")
def bucket() -> Iterator[str]:
    """Start a local S3 emulator, configure it through the standard AWS variables, and yield a repository URL."""
    from moto.server import ThreadedMotoServer  # Installed only for the nightly tier.

    (port,) = free_ports(1)
    server = ThreadedMotoServer(ip_address=LOOPBACK, port=port, verbose=False)
    server.start()
    env = {
        "AWS_ENDPOINT_URL": f"http://{LOOPBACK}:{port}",
        "AWS_REGION": "eu-central-1",
        "AWS_ACCESS_KEY_ID": "test-key-id",
        "AWS_SECRET_ACCESS_KEY": "secret",
    }
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, text in env.items():
            monkeypatch.setenv(name, text)
        try:
            location = {"LocationConstraint": "eu-central-1"}
            boto3.client("s3", region_name="eu-central-1").create_bucket(
                Bucket=BUCKET, CreateBucketConfiguration=location
            )
            yield REPOSITORY_URL
        finally:
            server.stop()


@pytest.mark.usefixtures("bucket")
def test_prune_deletes_old_versions_and_unfinished_uploads() -> None:
    client = boto3.client("s3", region_name="eu-central-1")
    client.create_bucket(Bucket="versioned", CreateBucketConfiguration={"LocationConstraint": "eu-central-1"})
    client.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    repository = open_repository("s3://versioned/streams", os.environ)
    old = back_up(FakeCheckpoint(CURRENT=b"secret"), repository)
    new = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    client.create_multipart_upload(Bucket="versioned", Key=f"streams/files/{'0' * 64}")
    assert pruning.prune(repository, 1, new, NOW) == pruning.PruneResult([old.id])
    versions = client.list_object_versions(Bucket="versioned", Prefix="streams/files/")["Versions"]
    assert [version["Key"] for version in versions] == [f"streams/files/{new.files[0].sha256}"]
    assert not client.list_multipart_uploads(Bucket="versioned").get("Uploads")
    assert verify(repository) == []


@pytest.mark.usefixtures("bucket")
@pytest.mark.parametrize("folder", ["", "backups/"], ids=["everything", "manifests"])
def test_prune_reports_and_keeps_backup_that_another_tool_deleted(folder: str) -> None:
    name = f"undo-{len(folder)}"
    client = boto3.client("s3", region_name="eu-central-1")
    client.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "eu-central-1"})
    client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    repository = open_repository(f"s3://{name}", os.environ)
    old = back_up(FakeCheckpoint(CURRENT=b"secret"), repository)
    foreign_key = "backups/postgres/monday.json"
    client.put_object(Bucket=name, Key=foreign_key, Body=b"{}")
    for entry in client.list_objects_v2(Bucket=name, Prefix=folder)["Contents"]:
        client.delete_object(Bucket=name, Key=entry["Key"])

    def list_keys() -> set[str]:
        return {version["Key"] for version in client.list_object_versions(Bucket=name)["Versions"]}

    old_keys = {f"backups/{old.id}.json", f"files/{old.files[0].sha256}"}
    new = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert leftover.endswith(f"backup delete REPOSITORY {old.id}")
    assert old_keys <= list_keys()
    assert pruning.delete_backups(repository, [old.id], NOW) == pruning.PruneResult([old.id])
    assert not old_keys & list_keys()
    assert foreign_key in list_keys()
    assert verify(repository) == []


@pytest.mark.usefixtures("bucket")
def test_prune_reports_locked_backup_until_its_lock_ends() -> None:
    client = boto3.client("s3", region_name="eu-central-1")
    location = {"LocationConstraint": "eu-central-1"}
    client.create_bucket(Bucket="locked", CreateBucketConfiguration=location, ObjectLockEnabledForBucket=True)
    repository = open_repository("s3://locked", os.environ)
    old = back_up(FakeCheckpoint(CURRENT=b"secret"), repository)
    new = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    versions = client.list_object_versions(Bucket="locked")["Versions"]

    def set_holds(status: str) -> None:
        for version in versions:
            client.put_object_legal_hold(
                Bucket="locked", Key=version["Key"], VersionId=version["VersionId"], LegalHold={"Status": status}
            )

    set_holds("ON")
    assert pruning.prune(repository, 2, new, NOW) == pruning.PruneResult()
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert "Object Lock" in leftover
    assert verify(repository) == []
    set_holds("OFF")
    assert pruning.prune(repository, 1, new, NOW) == pruning.PruneResult([old.id])


def test_s3_repository_satisfies_contract(bucket: str) -> None:
    contract.check_repository(open_repository(f"{bucket}-contract", {"AWS_REGION": "eu-central-1"}))
    with pytest.raises(RepositoryError, match="NoSuchBucket"):
        open_repository("s3://missing/bucket/prefix", {"AWS_REGION": "eu-central-1"}).list_names("files")


class Writer:
    """A thread that appends consecutive numbers and tracks the last acknowledged one."""

    def __init__(self, target: str, path: str) -> None:
        self.acknowledged = 0
        self._target = target
        self._path = path
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with Client(self._target) as client:
            stream = client.stream(self._path, content_type=TEXT)
            stream.create()
            for number in itertools.count(1):
                if self._stopped.is_set():
                    return
                stream.append(b"%d," % number)
                self.acknowledged = number

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()


def parse_numbers(text: str) -> list[int]:
    return [int(part) for part in text.rstrip(",").split(",")]


def test_restores_destroyed_cluster_from_backup(bucket: str, tmp_path: Path) -> None:
    with three_node_cluster(tmp_path / "old") as nodes:
        targets = [f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values()]
        writers = [Writer(target, f"log/{number}") for number, target in enumerate(targets)]
        url = nodes["n1"].stream("log/0")
        while any(writer.acknowledged < 20 for writer in writers):
            assert all(writer._thread.is_alive() for writer in writers)
        # This reader saves its offset and resumes from it after the restore.
        with official.stream(url, offset="-1", live=False) as response:
            prefix = response.read_text()
            offset = response.offset
        for _ in range(2):
            before = [writer.acknowledged for writer in writers]
            create = ["admin", "backup", "create", bucket, "--target", targets[1], "--keep", "1"]
            with mock.patch("os.setpriority"):  # A backup would permanently lower this process's priority.
                assert main.main(create) == 0
        for writer in writers:
            writer.stop()
    for node in nodes.values():
        assert not node.process.running if node.process else True

    new_nodes = {name: Server(tmp_path / "new" / name) for name in nodes}
    first, *others = new_nodes.values()
    assert main.main(["admin", "restore", bucket, str(first.folder / "data"), "--node", "n1"]) == 0
    # Start the nodes as the chart does. The empty nodes discover the restored node and join it.
    members = ",".join(f"{name}={LOOPBACK}:{server.ports['peer']}" for name, server in new_nodes.items())
    for name, server in new_nodes.items():
        server.arguments = ["--node", name, "--initial-cluster", members]
    try:
        start_servers(first, *others)
        for number, acknowledged in enumerate(before):
            for server in new_nodes.values():
                values = parse_numbers(httpx.get(server.stream(f"log/{number}")).text)
                assert values == list(range(1, len(values) + 1))
                assert len(values) >= acknowledged
        with official.stream(others[0].stream("log/0"), offset=offset, live=False) as response:
            combined = parse_numbers(prefix + response.read_text())
        assert combined == list(range(1, len(combined) + 1))
        with Client(f"{LOOPBACK}:{others[1].ports['grpc']}") as client:
            client.stream("log/0", content_type=TEXT).append(b"on")
    finally:
        for server in new_nodes.values():
            if server.process is not None and server.process.running:
                server.kill()
