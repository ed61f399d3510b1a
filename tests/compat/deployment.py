"""The configuration of the node that writes or serves a fixture, and access to it."""

import hashlib
import os
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import httpx

from durable_streams_client import Client
from durable_streams_client.cli.main import main
from durable_streams_cluster.raft import FEATURE_LEVEL
from tests.support.server_process import LISTENERS, LOOPBACK, READY_TIMEOUT_S, Server

FIXTURES = Path(__file__).parent / "fixtures"
CURRENT_FIXTURE = f"{version('durable-streams-cluster')}-format-{FEATURE_LEVEL}"
ORIGINAL_BASE_PORT = 1437
JSON = "application/json"
TEXT = "text/plain"
SIGNING_KEY = "not-a-secret-signing-key-of-the-fixtures"
ADMIN_TOKEN = "not-a-secret-admin-token-of-the-fixtures"
LIMITED_TOKEN = "not-a-secret-limited-token-of-the-fixtures"
AUTH_FILE = f"""
[signing]
keys = ["{SIGNING_KEY}"]

[[token]]
name = "admin"
sha256 = "{hashlib.sha256(ADMIN_TOKEN.encode()).hexdigest()}"
allow = ["all:*", "admin", "proxy"]

[[token]]
name = "limited"
sha256 = "{hashlib.sha256(LIMITED_TOKEN.encode()).hexdigest()}"
allow = ["all:quota/"]
limits = {{ streams = 1 }}
"""


class FixtureNode(Server):
    """A node on ``folder/data``, which uses ``folder/bucket`` if that exists. Its wall clock starts at ``now_ns``."""

    def __init__(self, folder: Path, base_port: int, now_ns: int | None = None, **settings: str) -> None:
        super().__init__(folder)
        (folder / "auth.toml").write_text(AUTH_FILE)
        self.settings = {
            "auth_file": str(folder / "auth.toml"),
            "pack_after": "off",
            "disk_reserve": "16MiB",
            "proxy_secret": "not-a-secret-of-the-proxy",
            "proxy_allow": f"http://{LOOPBACK}:*",
            "webhooks_allow": f"http://{LOOPBACK}:*",
            **settings,
        }
        if (folder / "bucket").exists():
            self.settings["bucket"] = str(folder / "bucket")
        self.ports = {name: base_port + index for index, name in enumerate(LISTENERS)}
        self.target = f"{LOOPBACK}:{self.ports['grpc']}"
        self._clock_shift_ns = now_ns - time.time_ns() if now_ns else 0

    def environment(self) -> dict[str, str]:
        env = super().environment()
        python_path = f"{FIXTURES.parent / 'clock'}{os.pathsep}{env['PYTHONPATH']}"
        return env | {"PYTHONPATH": python_path, "FIXTURE_CLOCK_SHIFT_NS": str(self._clock_shift_ns)}

    def client(self) -> Client:
        return Client(self.url, token=ADMIN_TOKEN, timeout_s=READY_TIMEOUT_S)

    def http(self, token: str = ADMIN_TOKEN) -> httpx.Client:
        return httpx.Client(base_url=self.url, headers={"authorization": f"Bearer {token}"}, timeout=READY_TIMEOUT_S)

    def admin(self, *arguments: str) -> None:
        assert main(["admin", *arguments, "--target", self.target, "--token", ADMIN_TOKEN], {}) == 0


def restore(backup: Path, folder: Path, *options: str) -> None:
    """Restore a backup into ``folder/data`` and ``folder/bucket``."""
    (folder / "bucket").mkdir(exist_ok=True)
    arguments = [str(backup), str(folder / "data"), "--node", "n1", "--bucket", str(folder / "bucket"), *options]
    assert main(["admin", "restore", *arguments], {}) == 0


def observe(http: httpx.Client, request: str) -> dict[str, Any]:
    """Send a request such as ``GET /path``, and return the parts of the response that an upgrade must preserve."""
    response = http.request(*request.split())
    if response.is_error:
        return {"status": response.status_code}
    headers = {
        name: value
        for name, value in response.headers.items()
        if name.startswith(("stream-", "upstream-", "content-type"))
        and name not in ("stream-cursor", "stream-deployment")
    }
    body = response.content
    text = body.decode() if body.isascii() and len(body) < 200 else f"sha256:{hashlib.sha256(body).hexdigest()}"
    return {"status": response.status_code, **headers, "body": text}


def producer_headers(producer_id: str, seq: int) -> dict[str, str]:
    return {"content-type": TEXT, "producer-id": producer_id, "producer-epoch": "3", "producer-seq": str(seq)}


def exchange(node: FixtureNode, subscription: str, worker: str, sequence: int, **fields: Any) -> httpx.Response:
    """Send an exchange for the claim that is named after its worker."""
    body = {"worker": worker, "claim_id": worker, "sequence": sequence, **fields}
    with node.http() as http:
        return http.post(f"/v1/stream/__ds/subscriptions/{subscription}/exchange", json=body)


def request_through_proxy(node: FixtureNode, upstream_url: str) -> str:
    """Send a named request, and return the path and query of its recording."""
    headers = {"upstream-url": upstream_url, "upstream-method": "POST", "durable-request": "named"}
    with node.http() as http:
        response = http.post("/v1/proxy", headers=headers, content=b"{}").raise_for_status()
    return httpx.URL(response.headers["location"]).raw_path.decode()
