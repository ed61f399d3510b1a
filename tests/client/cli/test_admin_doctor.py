"""Tests for ``durable-streams admin doctor``, which writes a support bundle."""

import io
import json
import socket
import tarfile
from pathlib import Path

import pytest

from tests.client.cli.test_admin import closed_address, run
from tests.client.fake_admin import FakeAdminNode, serve_nodes, status
from tests.support.cluster_process import kill, running_cluster, wait_for_exit

__all__ = ["closed_address"]

CLUSTER_FILES = {"status.json", "failures.json"}
NODE_FILES = {"settings.toml", "ready.txt", "metrics.txt", "log.txt", "process.json", "tasks.txt"}


def read_bundle(file: Path) -> dict[str, str]:
    """Return the files of a bundle by name, relative to its top-level directory."""
    with tarfile.open(file) as tar:
        files = {entry.name.removeprefix("durable-streams-doctor/"): tar.extractfile(entry) for entry in tar}
        return {name: content.read().decode() for name, content in files.items() if content is not None}


def test_bundles_reachable_nodes_and_fails_without_any(
    tmp_path: Path, closed_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "out.tar.gz"
    node = FakeAdminNode(status_response=status())
    with serve_nodes(node) as target:
        assert run("doctor", "--file", str(file), "--target", f"{closed_address},{target}") == 0
        output = capsys.readouterr().out
        assert f"{closed_address} is unreachable: " in output
        assert f"written: {file}\n" in output
        bundle = read_bundle(file)
        folder = target.replace(":", "_")
        assert bundle[f"{folder}/log.txt"] == "all is well\n"
        assert set(bundle) == {*CLUSTER_FILES, f"{folder}/log.txt", f"{folder}/_evil"}, "file names are sanitized"
        assert list(json.loads(bundle["failures.json"])) == [closed_address]
        assert json.loads(bundle["status.json"])["leader"] == "n1"
        assert run("doctor", "--file", str(file), "--target", target) == 1
        assert "File exists. Next step: choose another path with --file" in capsys.readouterr().err
    assert run("doctor", "--file", str(tmp_path / "none"), "--target", closed_address) == 1
    assert "no node is available" in capsys.readouterr().err
    assert not (tmp_path / "none").exists()


def test_prints_summary_as_json(tmp_path: Path, closed_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "out.tar.gz"
    with serve_nodes(FakeAdminNode(status_response=status())) as target:
        assert run("doctor", "--file", str(file), "--target", f"{closed_address},{target}", "-o", "json") == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["file"] == str(file)
    assert "log.txt" in summary["nodes"][target]
    assert summary["unreachable"] == json.loads(read_bundle(file)["failures.json"])
    assert list(summary["unreachable"]) == [closed_address]


def test_hung_node_does_not_block_others(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    with socket.socket() as hung_listener, serve_nodes(FakeAdminNode(status_response=status())) as target:
        hung_listener.bind(("127.0.0.1", 0))
        hung_listener.listen()
        hung = f"127.0.0.1:{hung_listener.getsockname()[1]}"
        assert run("doctor", "--file", "-", "--target", f"{target},{hung}", "--timeout", "2s") == 0
    output = capsysbinary.readouterr()
    assert f"{hung} is unreachable: no response within 1 s\n".encode() in output.err
    with tarfile.open(fileobj=io.BytesIO(output.out)) as tar:
        assert any(name.endswith("/log.txt") for name in tar.getnames())


@pytest.mark.integration
def test_discovers_all_nodes_and_works_without_leader(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with running_cluster(folder=tmp_path / "nodes") as cluster:
        first = cluster.targets[0]
        last = cluster.targets[-1]
        assert run("doctor", "--file", str(tmp_path / "all"), "--target", first) == 0
        bundle = read_bundle(tmp_path / "all")
        assert set(bundle) == {*CLUSTER_FILES, *(f"{node}/{part}" for node in cluster.names for part in NODE_FILES)}
        assert "[+]leader: " in bundle["n2/ready.txt"]
        assert "durable_streams_raft_term" in bundle["n3/metrics.txt"]
        assert 'node = "n1"' in bundle["n1/settings.toml"]
        assert "leader changed" in bundle["n1/log.txt"]
        assert "rocksdict" in json.loads(bundle["n1/process.json"])["packages"]
        pids = [cluster.pids[name] for name in cluster.names[:2]]
        for pid in pids:
            kill(pid)
        wait_for_exit(pids)
        capsys.readouterr()
        argv = ["doctor", "--file", str(tmp_path / "one"), "--target", f"{first},{last}", "--timeout", "10s"]
        assert run(*argv) == 0
        assert {name.partition("/")[0] for name in read_bundle(tmp_path / "one")} == {*CLUSTER_FILES, "n3"}
        assert f"{first} is unreachable: " in capsys.readouterr().out
