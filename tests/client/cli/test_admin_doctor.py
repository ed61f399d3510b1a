"""Tests for ``durable-streams admin doctor``, which writes a support bundle."""

import io
import json
import socket
import tarfile
from pathlib import Path

import pytest

from tests.client.cli.test_admin import closed_address, run
from tests.client.fake_admin import Node, listening, status
from tests.support.cluster_process import kill, running_cluster, until_gone

__all__ = ["closed_address"]

ABOUT = {"status.json", "failures.json"}
PARTS = {"settings.toml", "ready.txt", "metrics.txt", "log.txt", "process.json", "tasks.txt"}


def contents(file: Path) -> dict[str, str]:
    """Return the files of a bundle by name, relative to its top-level directory."""
    with tarfile.open(file) as tar:
        files = {entry.name.removeprefix("durable-streams-doctor/"): tar.extractfile(entry) for entry in tar}
        return {name: each.read().decode() for name, each in files.items() if each is not None}


def test_of_those_that_answer_and_of_none(
    tmp_path: Path, closed_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "out.tar.gz"
    node = Node(said=status())
    with listening(node) as target:
        assert run("doctor", "--file", str(file), "--target", f"{closed_address},{target}") == 0
        said = capsys.readouterr().out
        assert f"{closed_address} is unreachable: " in said
        assert f"written: {file}\n" in said
        found = contents(file)
        folder = target.replace(":", "_")
        assert found[f"{folder}/log.txt"] == "all is well\n"
        assert set(found) == {*ABOUT, f"{folder}/log.txt", f"{folder}/_evil"}, "file names are sanitized"
        assert list(json.loads(found["failures.json"])) == [closed_address]
        assert json.loads(found["status.json"])["leader"] == "n1"
        assert run("doctor", "--file", str(file), "--target", target) == 1
        assert "File exists. Next step: choose another path with --file" in capsys.readouterr().err
    assert run("doctor", "--file", str(tmp_path / "none"), "--target", closed_address) == 1
    assert "no node is available" in capsys.readouterr().err
    assert not (tmp_path / "none").exists()


def test_a_node_that_hangs_hides_no_other(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    with socket.socket() as hangs, listening(Node(said=status())) as target:
        hangs.bind(("127.0.0.1", 0))
        hangs.listen()
        hung = f"127.0.0.1:{hangs.getsockname()[1]}"
        assert run("doctor", "--file", "-", "--target", f"{target},{hung}", "--timeout", "2s") == 0
    said = capsysbinary.readouterr()
    assert f"{hung} is unreachable: no response within 1 s\n".encode() in said.err
    with tarfile.open(fileobj=io.BytesIO(said.out)) as tar:
        assert any(name.endswith("/log.txt") for name in tar.getnames())


@pytest.mark.integration
def test_one_address_leads_to_all_nodes_that_run_and_none_need_lead(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running_cluster(folder=tmp_path / "nodes") as cluster:
        first, last = cluster.targets[0], cluster.targets[-1]
        assert run("doctor", "--file", str(tmp_path / "all"), "--target", first) == 0
        found = contents(tmp_path / "all")
        assert set(found) == {*ABOUT, *(f"{node}/{part}" for node in cluster.names for part in PARTS)}
        assert "[+]leader: " in found["n2/ready.txt"]
        assert "durable_streams_raft_term" in found["n3/metrics.txt"]
        assert 'node = "n1"' in found["n1/settings.toml"]
        assert "leader changed" in found["n1/log.txt"]
        assert "rocksdict" in json.loads(found["n1/process.json"])["packages"]
        pids = [cluster.pids[name] for name in cluster.names[:2]]
        for pid in pids:
            kill(pid)
        until_gone(pids)
        capsys.readouterr()
        words = ["doctor", "--file", str(tmp_path / "one"), "--target", f"{first},{last}", "--timeout", "10s"]
        assert run(*words) == 0
        assert {name.partition("/")[0] for name in contents(tmp_path / "one")} == {*ABOUT, "n3"}
        assert f"{first} is unreachable: " in capsys.readouterr().out
