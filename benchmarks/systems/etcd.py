"""A local three-node etcd cluster (Debian's etcd-server, which fsyncs by default), and the encoding of its requests."""

import base64
import contextlib
import json
import shutil
import struct
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, free_ports


class Etcd:
    """The etcd processes. After ``wait_ready``, ``url`` is the leader's client URL."""

    def __init__(self, data_dir: Path, nodes: int = 3) -> None:
        program = shutil.which("etcd")
        if program is None:
            raise SystemExit("this comparison needs etcd: apt-get install -y etcd-server")
        self._log = (data_dir / "etcd.log").open("wb")
        ports = free_ports(2 * nodes)
        self.urls = [f"http://{LOOPBACK}:{port}" for port in ports[:nodes]]
        peers = [f"http://{LOOPBACK}:{port}" for port in ports[nodes:]]
        members = ",".join(f"e{index}={peer}" for index, peer in enumerate(peers))
        self._children = []
        for index, (url, peer) in enumerate(zip(self.urls, peers, strict=True)):
            args = ["--name", f"e{index}", "--data-dir", str(data_dir / f"e{index}"), "--initial-cluster", members]
            args += ["--listen-client-urls", url, "--advertise-client-urls", url]
            args += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            self._children.append(
                subprocess.Popen([program, *args], stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log)
            )

    def wait_ready(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while True:
            with contextlib.suppress(OSError, StopIteration):
                self.url = next(url for url in self.urls if self._is_leader(url))
                return
            if time.monotonic() > deadline:
                raise SystemExit("timed out waiting for etcd to elect a leader")
            time.sleep(0.1)

    def _is_leader(self, url: str) -> bool:
        status = self.request(url, "maintenance/status", {})
        return bool(status["leader"] == status["header"]["member_id"])

    def request(self, url: str, endpoint: str, body: dict[str, str]) -> Any:
        request = urllib.request.Request(f"{url}/v3/{endpoint}", json.dumps(body).encode(), method="POST")
        with urllib.request.urlopen(request, timeout=10) as response:
            return json.load(response)

    def revision(self) -> int:
        """Return the store's revision, which increases by one with each put."""
        return int(self.request(self.url, "kv/range", {"key": to_base64(b"none")})["header"]["revision"])

    def close(self) -> None:
        for child in self._children:
            child.terminate()
        for child in self._children:
            child.wait(20)
        self._log.close()


def to_base64(text: bytes) -> str:
    return base64.b64encode(text).decode()


def encode_grpc_put(key: bytes, value: bytes) -> bytes:
    """Return a ``PutRequest`` in gRPC's framing. The key and the value must each be shorter than 128 bytes."""
    message = b"\x0a%c%b\x12%c%b" % (len(key), key, len(value), value)
    return struct.pack(">?I", False, len(message)) + message


@contextlib.contextmanager
def running_etcd(data_dir: Path) -> Iterator[Etcd]:
    data_dir.mkdir()
    etcd = Etcd(data_dir)
    try:
        etcd.wait_ready()
        yield etcd
    finally:
        etcd.close()
