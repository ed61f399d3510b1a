"""The generator of this version's fixture: ``python -m tests.compat``. It needs root and PostgreSQL.

RocksDB stores the host name in its files, and a node stores its paths and addresses. The generator therefore runs in
its own namespaces, where none of these belong to the machine.
"""

import asyncio
import json
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

from durable_streams_cluster.raft import FEATURE_LEVEL
from tests.compat import content
from tests.compat.deployment import CURRENT_FIXTURE, FIXTURES, ORIGINAL_BASE_PORT, FixtureNode, observe, restore
from tests.support.server_process import running

HOST_NAME = "fixture"
SCRATCH = Path("/srv")
RUNTIME_FILES = shutil.ignore_patterns("LOG*", "LOCK", "lock", "ballast*", ".gitignore")


def generate(folder: Path) -> dict[str, object]:
    """Write ``data``, ``bucket`` and ``backup`` into ``folder``, and return the fixture's manifest."""
    with running(node := FixtureNode(folder, ORIGINAL_BASE_PORT, pack_after="1s")):
        asyncio.run(content.write_history(node, "packed", "packed_blocks_total"))
    (folder / "bucket").mkdir()
    with running(node := FixtureNode(folder, ORIGINAL_BASE_PORT, pack_after="1s", yjs_compaction_threshold="1KiB")):
        asyncio.run(content.write_history(node, "cold", "bucket_objects"))
        asyncio.run(content.write_streams(node))
        asyncio.run(content.write_lifetimes(node))
        asyncio.run(content.write_job(node, "job/before-split"))
        asyncio.run(content.write_subscriptions(node))
        asyncio.run(content.write_shared_subscription(node))
        asyncio.run(content.write_compacted_data(node))
        upstream_url, recording = asyncio.run(content.record_response(node))
        content.sync_postgres(node)
        node.admin("backup", "create", str(folder / "final"), "--final")
    shutil.rmtree(folder / "data")
    restore(folder / "final", folder, "--split-into", "2")
    with running(node := FixtureNode(folder, ORIGINAL_BASE_PORT, shards="2")), node.http() as http:
        hidden = (folder / "bucket").rename(folder / "hidden")
        assert http.get("/v1/stream/packed").is_success, "the packed stream must not need the bucket"
        assert http.get("/v1/stream/cold").is_error, "the cold stream must need the bucket"
        hidden.rename(folder / "bucket")
        node.admin("read-only", "off")
        asyncio.run(content.write_job(node, "job/after-split"))
        paths = [*asyncio.run(content.write_after_split(node)), *content.DELETED_PATHS]
        node.admin("read-only", "on")  # Keeps the short leases from expiring.
        assert not http.get("/v1/stream/lease/producer").content, "a lease expired too early; run the generator again"
        node.admin("backup", "create", str(folder / "backup"))
        requests = [f"{method} /v1/stream/{path}" for path in paths for method in ("HEAD", "GET")]
        requests += [f"GET {recording}&offset=-1", "GET /v1/stream/__ds/jwks.json"]
        requests += [f"GET /v1/stream/{path}?limit=3" for path in ("packed", "cold", "produced")]
        responses = {request: observe(http, request) for request in requests}
    return {
        "feature_level": FEATURE_LEVEL,
        "created_at_ns": time.time_ns(),
        "upstream_url": upstream_url,
        "recording": recording,
        "responses": responses,
    }


def main() -> int:
    target = FIXTURES / CURRENT_FIXTURE
    if target.exists():
        print(f"{target} already exists; delete it only if this version has not been published", file=sys.stderr)
        return 2
    if socket.gethostname() != HOST_NAME:
        setup = f"hostname {HOST_NAME} && ip link set lo up && mount -t tmpfs tmpfs {SCRATCH}"
        script = f'{setup} && exec "$0" -m tests.compat'
        return subprocess.call(["unshare", "--uts", "--net", "--mount", "sh", "-c", script, sys.executable])
    manifest = generate(SCRATCH)
    for name in ("data", "bucket", "backup"):
        shutil.copytree(SCRATCH / name, target / name, ignore=RUNTIME_FILES)
    subprocess.run(["find", target, "-type", "d", "-empty", "-delete"], check=True)  # Git does not store these.
    (target / "manifest.json").write_text(json.dumps(manifest, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
