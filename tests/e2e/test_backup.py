"""Backup of a three-node cluster to S3 under load, and a restore that keeps all previously acknowledged writes."""

import itertools
import threading
from collections.abc import Iterator
from pathlib import Path

import boto3
import durable_streams as official
import httpx
import pytest

from durable_streams_client.admin.backup.repository import place
from durable_streams_client.cli import main
from durable_streams_client.errors import PlaceError
from durable_streams_client.sync import Client
from tests.client.admin.backup import contract
from tests.e2e.three_nodes import start, three
from tests.support.server_process import LOOPBACK, Server, free_ports

pytestmark = pytest.mark.nightly(part="e2e")

BUCKET, PLACE = "backups", "s3://backups/streams"
TEXT = "text/plain"


@pytest.fixture(scope="module")
def bucket() -> Iterator[str]:
    """Start a local S3 emulator, configure it through the standard AWS variables, and yield a repository URL."""
    from moto.server import ThreadedMotoServer  # Installed only for the nightly tier.

    (port,) = free_ports(1)
    server = ThreadedMotoServer(ip_address=LOOPBACK, port=port, verbose=False)
    server.start()
    told = {
        "AWS_ENDPOINT_URL": f"http://{LOOPBACK}:{port}",
        "AWS_REGION": "eu-central-1",
        "AWS_ACCESS_KEY_ID": "test-key-id",
        "AWS_SECRET_ACCESS_KEY": "secret",
    }
    with pytest.MonkeyPatch.context() as environment:
        for name, text in told.items():
            environment.setenv(name, text)
        try:
            where = {"LocationConstraint": "eu-central-1"}
            boto3.client("s3", region_name="eu-central-1").create_bucket(Bucket=BUCKET, CreateBucketConfiguration=where)
            yield PLACE
        finally:
            server.stop()


def test_a_bucket_keeps_what_a_folder_does(bucket: str) -> None:
    contract.check(place(f"{bucket}-contract", {"AWS_REGION": "eu-central-1"}))
    with pytest.raises(PlaceError, match="NoSuchBucket"):
        place("s3://missing/bucket/prefix", {"AWS_REGION": "eu-central-1"}).names("files")


class Writer:
    """A thread that appends consecutive numbers and tracks the last acknowledged one."""

    def __init__(self, target: str, path: str) -> None:
        self.acknowledged = 0
        self._target, self._path = target, path
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with Client(self._target) as client:
            stream = client.stream(self._path, content_type=TEXT)
            stream.create()
            for number in itertools.count(1):
                if self._ended.is_set():
                    return
                stream.append(b"%d," % number)
                self.acknowledged = number

    def end(self) -> None:
        self._ended.set()
        self._thread.join()


def numbers(text: str) -> list[int]:
    return [int(each) for each in text.rstrip(",").split(",")]


def test_a_cluster_that_is_gone_is_made_anew(bucket: str, tmp_path: Path) -> None:
    with three(tmp_path / "old") as nodes:
        targets = [f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values()]
        writers = [Writer(target, f"log/{number}") for number, target in enumerate(targets)]
        url = nodes["n1"].stream("log/0")
        while any(writer.acknowledged < 20 for writer in writers):
            assert all(writer._thread.is_alive() for writer in writers)
        # This reader saves its offset and resumes from it after the restore.
        with official.stream(url, offset="-1", live=False) as answer:
            seen, offset = answer.read_text(), answer.offset
        for _ in range(2):
            before = [writer.acknowledged for writer in writers]
            create = ["admin", "backup", "create", bucket, "--target", targets[1], "--keep", "1"]
            assert main.main(create) == 0
        for writer in writers:
            writer.end()
    for node in nodes.values():
        assert not node.process.running if node.process else True

    new = {name: Server(tmp_path / "new" / name) for name in nodes}
    first, *others = new.values()
    assert main.main(["admin", "restore", bucket, str(first.folder / "data"), "--node", "n1"]) == 0
    # Start the nodes as the chart does. The empty nodes discover the restored node and join it.
    members = ",".join(f"{name}={LOOPBACK}:{each.ports['peer']}" for name, each in new.items())
    for name, each in new.items():
        each.arguments = ["--node", name, "--initial-cluster", members]
    try:
        start(first, *others)
        for number, acknowledged in enumerate(before):
            for each in new.values():
                found = numbers(httpx.get(each.stream(f"log/{number}")).text)
                assert found == list(range(1, len(found) + 1))
                assert len(found) >= acknowledged
        with official.stream(others[0].stream("log/0"), offset=offset, live=False) as answer:
            both = numbers(seen + answer.read_text())
        assert both == list(range(1, len(both) + 1))
        with Client(f"{LOOPBACK}:{others[1].ports['grpc']}") as client:
            client.stream("log/0", content_type=TEXT).append(b"on")
    finally:
        for each in new.values():
            if each.process is not None and each.process.running:
                each.kill()
