"""A node that starts from a stale copy of its data directory must acknowledge nothing and must be replaced."""

import contextlib
import io
import json
import shutil
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli import main as command
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

TEXT = {"content-type": "text/plain"}
FREEZE_IDENTITY = """
import sys

def refuse_replacement(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("/identity"):
        raise PermissionError("the identity file is frozen")

sys.addaudithook(refuse_replacement)
"""


def read_identity(server: Server) -> StoredIdentity:
    stored_identity = IdentityFile(server.folder / "data").read()
    assert stored_identity is not None
    return stored_identity


def count_voters(server: Server) -> int:
    """Return the number of voters that the server reports, or 0 if it does not respond."""
    out = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(io.StringIO()):
        exit_code = command.main(["admin", "status", "--target", f"{LOOPBACK}:{server.ports['grpc']}", "-o", "json"])
    return sum(member["voter"] for member in json.loads(out.getvalue())["members"]) if exit_code == 0 else 0


def test_stale_node_is_detected_and_replaced_without_data_loss(tmp_path: Path) -> None:
    with three_node_cluster(tmp_path) as servers:
        wait_until(
            lambda: any("leader: leader" in get_readiness(node) for node in servers.values()), "no leader was elected"
        )
        stale = next(server for server in servers.values() if "leader: follower" in get_readiness(server))
        others = [server for server in servers.values() if server is not stale]
        httpx.put(others[0].stream("s"), headers=TEXT, content="1;").raise_for_status()
        assert stale.stop() == 0
        shutil.copytree(stale.folder / "data", stale.folder / "copy")
        start_servers(stale)
        written = "1;"
        for number in range(2, 30):
            httpx.post(stale.stream("s"), headers=TEXT, content=f"{number};").raise_for_status()
            written += f"{number};"
            assert httpx.get(stale.stream("s")).text == written, "the follower must replicate every append"
        before = read_identity(stale)
        stale.kill()

        # Roll the data directory back to the copy.
        shutil.rmtree(stale.folder / "data")
        (stale.folder / "copy").rename(stale.folder / "data")
        process = stale.launch()
        assert process.wait() == 1
        assert "was rolled back to an older copy: it had reached term" in process.stderr
        assert "It can no longer be used. Next step: restart this node" in process.stderr
        assert not any(line.startswith("ready ") for line in process.stdout_lines), "a stale node must not become ready"
        assert "was rolled back to an older copy" in (stale.folder / "data" / "needs-repair").read_text()
        assert any(
            "rejected peer handshake" in server.process.stderr for server in others if server.process is not None
        )

        # Without its peers, the node reports that it is waiting and leaves its data untouched. The restart also makes
        # the peers forget why they rejected it, and they must still not accept the stale instance.
        for server in others:
            server.kill()
        stale.launch()
        wait_until(
            lambda: "waiting to rejoin the cluster" in get_readiness(stale),
            "the node does not report that it is waiting",
        )
        assert "was rolled back to an older copy" in get_readiness(stale)
        assert httpx.get(f"{stale.ops_url}/readyz").status_code == 503
        assert (stale.folder / "data" / "needs-repair").exists()
        start_servers(*others)
        assert stale.process is not None
        stale.process.wait_ready()
        for server in servers.values():
            assert httpx.get(server.stream("s")).text == written
        after = read_identity(stale)
        assert (after.cluster, after.node) == (before.cluster, before.node)
        assert after.instance_id != before.instance_id
        assert (stale.folder / "data" / "quarantine-1" / "db").is_dir()
        assert not (stale.folder / "data" / "needs-repair").exists()
        for server in servers.values():
            assert server.stop() == 0


def test_detects_stale_copy_from_single_node_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy lists no peers, so the node would lead alone. It must still be marked for repair and ask for --join."""
    first = Server(tmp_path / "n1", ["--node", "n1"])
    join = ["--join", f"{LOOPBACK}:{first.ports['peer']}"]
    others = [Server(tmp_path / name, ["--node", name, *join]) for name in ("n2", "n3")]
    try:
        start_servers(first)
        httpx.put(first.stream("s"), headers=TEXT, content="1;").raise_for_status()
        assert first.stop() == 0
        shutil.copytree(first.folder / "data", first.folder / "copy")
        assert read_identity(first).peers == ()
        start_servers(first)
        start_servers(*others)
        wait_until(lambda: count_voters(first) == 3, "the new nodes were not promoted to voters")
        httpx.post(first.stream("s"), headers=TEXT, content="2;").raise_for_status()
        first.kill()
        wait_until(lambda: any("leader: leader" in get_readiness(node) for node in others), "no leader was elected")
        shutil.rmtree(first.folder / "data")
        (first.folder / "copy").rename(first.folder / "data")
        # Prevent the node from recording the peers that contact it. Otherwise the result would depend on timing.
        (tmp_path / "sitecustomize.py").write_text(FREEZE_IDENTITY)
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path))
            process = first.launch()
        assert process.wait() == 1
        assert "was rolled back to an older copy" in process.stderr
        assert "was rolled back to an older copy" in (first.folder / "data" / "needs-repair").read_text()
        assert read_identity(first).peers == ()
        process = first.launch()
        assert process.wait() == 1
        assert "Next step: start this node with --join" in process.stderr
        assert not any(line.startswith("ready ") for line in process.stdout_lines), "a stale node must not become ready"
        first.arguments += ["--join", f"{LOOPBACK}:{others[0].ports['peer']}"]
        start_servers(first)
        assert httpx.get(first.stream("s")).text == "1;2;"
        for server in (first, *others):
            assert server.stop() == 0
    finally:
        for server in (first, *others):
            if server.process is not None and server.process.running:
                server.kill()
