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
from tests.e2e.three_nodes import readiness, start, three
from tests.support.server_process import LOOPBACK, Server, until

pytestmark = pytest.mark.nightly(part="e2e")

TEXT = {"content-type": "text/plain"}


def identity(server: Server) -> StoredIdentity:
    found = IdentityFile(server.folder / "data").read()
    assert found is not None
    return found


def voting(server: Server) -> int:
    """Return the number of voters that the server reports, or 0 if it does not respond."""
    out = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(io.StringIO()):
        ended = command.main(["admin", "status", "--target", f"{LOOPBACK}:{server.ports['grpc']}", "-o", "json"])
    return sum(each["voter"] for each in json.loads(out.getvalue())["members"]) if ended == 0 else 0


def test_it_is_found_out_marked_and_replaced_and_nothing_is_lost(tmp_path: Path) -> None:
    with three(tmp_path) as servers:
        until(lambda: any("leader: leader" in readiness(node) for node in servers.values()), "no leader was elected")
        old = next(each for each in servers.values() if "leader: follower" in readiness(each))
        others = [each for each in servers.values() if each is not old]
        httpx.put(others[0].stream("s"), headers=TEXT, content="1;").raise_for_status()
        assert old.stop() == 0
        shutil.copytree(old.folder / "data", old.folder / "copy")
        start(old)
        written = "1;"
        for number in range(2, 30):
            httpx.post(old.stream("s"), headers=TEXT, content=f"{number};").raise_for_status()
            written += f"{number};"
            assert httpx.get(old.stream("s")).text == written, "the follower must replicate every append"
        before = identity(old)
        old.kill()

        # Roll the data directory back to the copy.
        shutil.rmtree(old.folder / "data")
        (old.folder / "copy").rename(old.folder / "data")
        process = old.launch()
        assert process.wait() == 1
        assert "was rolled back to an older copy: it had reached term" in process.errors
        assert "It can no longer be used. Next step: restart this node" in process.errors
        assert not any(line.startswith("ready ") for line in process.said), "a stale node must not become ready"
        assert "was rolled back to an older copy" in (old.folder / "data" / "needs-repair").read_text()
        assert any("rejected peer handshake" in each.process.errors for each in others if each.process is not None)

        # Without its peers, the node reports that it is waiting and leaves its data untouched. The restart also makes
        # the peers forget why they rejected it, and they must still not accept the stale instance.
        for each in others:
            each.kill()
        old.launch()
        until(lambda: "waiting to rejoin the cluster" in readiness(old), "the node does not report that it is waiting")
        assert "was rolled back to an older copy" in readiness(old)
        assert httpx.get(f"{old.ops_url}/readyz").status_code == 503
        assert (old.folder / "data" / "needs-repair").exists()
        start(*others)
        assert old.process is not None
        old.process.wait_ready()
        for each in servers.values():
            assert httpx.get(each.stream("s")).text == written
        after = identity(old)
        assert (after.cluster, after.node) == (before.cluster, before.node)
        assert after.incarnation != before.incarnation
        assert (old.folder / "data" / "damaged-1" / "db").is_dir()
        assert not (old.folder / "data" / "needs-repair").exists()
        for each in servers.values():
            assert each.stop() == 0


def test_an_image_from_before_there_were_others_is_found_out_too(tmp_path: Path) -> None:
    """The copy lists no peers, so the node would lead alone. It must still be marked for repair and ask for --join."""
    first = Server(tmp_path / "n1", ["--node", "n1"])
    join = ["--join", f"{LOOPBACK}:{first.ports['peer']}"]
    others = [Server(tmp_path / name, ["--node", name, *join]) for name in ("n2", "n3")]
    try:
        start(first)
        httpx.put(first.stream("s"), headers=TEXT, content="1;").raise_for_status()
        assert first.stop() == 0
        shutil.copytree(first.folder / "data", first.folder / "copy")
        assert identity(first).others == ()
        start(first)
        start(*others)
        until(lambda: voting(first) == 3, "the new nodes were not promoted to voters")
        httpx.post(first.stream("s"), headers=TEXT, content="2;").raise_for_status()
        first.kill()
        until(lambda: any("leader: leader" in readiness(node) for node in others), "no leader was elected")
        shutil.rmtree(first.folder / "data")
        (first.folder / "copy").rename(first.folder / "data")
        # Prevent the node from recording the peers that contact it. Otherwise the result would depend on timing.
        (first.folder / "data" / "identity.tmp").mkdir()
        process = first.launch()
        assert process.wait() == 1
        assert "was rolled back to an older copy" in process.errors
        assert "was rolled back to an older copy" in (first.folder / "data" / "needs-repair").read_text()
        assert identity(first).others == ()
        (first.folder / "data" / "identity.tmp").rmdir()
        process = first.launch()
        assert process.wait() == 1
        assert "Next step: start this node with --join" in process.errors
        assert not any(line.startswith("ready ") for line in process.said), "a stale node must not become ready"
        first.arguments += ["--join", f"{LOOPBACK}:{others[0].ports['peer']}"]
        start(first)
        assert httpx.get(first.stream("s")).text == "1;2;"
        for each in (first, *others):
            assert each.stop() == 0
    finally:
        for each in (first, *others):
            if each.process is not None and each.process.running:
                each.kill()
