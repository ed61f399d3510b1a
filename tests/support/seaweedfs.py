"""A SeaweedFS server on free loopback ports, as a real S3-compatible store."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import obstore
from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.support.server_process import LOOPBACK, ROOT, Process, free_ports, wait_until

PROGRAM = ROOT / ".cache" / "seaweedfs" / "env" / "bin" / "weed"
BUCKET = "history"
OTHER_BUCKET = "other"
_ACCESS_KEY = "test-key"
_SECRET_KEY = "test-secret"


class SeaweedFs:
    """The S3 endpoint of a running server, which has the buckets ``BUCKET`` and ``OTHER_BUCKET``."""

    def __init__(self, port: int, host: str = LOOPBACK) -> None:
        self.port = port
        self.host = host

    def environment(self, proxy_port: int | None = None) -> dict[str, str]:
        """Return the variables with which a node reaches the server, directly or through a proxy."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self.host}:{proxy_port or self.port}",
            "AWS_ACCESS_KEY_ID": _ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": _SECRET_KEY,
        }

    def open(self, url: str) -> S3Store:
        """Return a client for ``s3://BUCKET/PREFIX``."""
        return S3Store.from_url(
            url,
            endpoint=f"http://{self.host}:{self.port}",
            access_key_id=_ACCESS_KEY,
            secret_access_key=_SECRET_KEY,
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

    def list_sizes(self, url: str) -> dict[str, int]:
        """Return the size of each object under a URL, by relative path."""
        return {entry["path"]: entry["size"] for entry in obstore.list(self.open(url)).collect()}


@contextlib.contextmanager
def running_seaweedfs(folder: Path, host: str = LOOPBACK) -> Iterator[SeaweedFs]:
    """Run a server that keeps its data in ``folder``, and leave no process running."""
    assert PROGRAM.exists(), "SeaweedFS is not installed. Next step: run `make .cache/seaweedfs/.installed`"
    folder.mkdir(parents=True, exist_ok=True)
    credentials = [{"accessKey": _ACCESS_KEY, "secretKey": _SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    listeners = [f"{role}.port{suffix}" for role in ("master", "volume", "filer", "s3") for suffix in ("", ".grpc")]
    ports = dict(zip(listeners, free_ports(len(listeners)), strict=True))
    command = [
        *(str(PROGRAM), "server", "-dir=.", f"-ip={host}", f"-ip.bind={host}", "-master.telemetry=false"),
        *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=f.sock"),
        *("-volume.max=100", "-master.volumeSizeLimitMB=1024"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    process = Process(command, os.environ, folder, folder / "stderr.log")
    server = SeaweedFs(ports["s3.port"], host)

    def create_buckets() -> bool:
        assert process.running, f"SeaweedFS exited:\n{process.stderr[-4_000:]}"
        try:
            for name in (BUCKET, OTHER_BUCKET):  # SeaweedFS creates a bucket when an administrator writes to it.
                obstore.put(server.open(f"s3://{name}"), "created", bytes(4_096))
        except BaseError, OSError:
            return False
        return True

    try:
        wait_until(create_buckets, lambda: f"SeaweedFS did not start:\n{process.stderr[-4_000:]}")
        yield server
    finally:
        process.kill()
