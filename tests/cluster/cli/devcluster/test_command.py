"""Tests for ``durable-streams cluster up`` as a process: preflight checks, node failures and shutdown."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli import main as command
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from tests.support.cluster_process import LocalCluster, kill, running_cluster, running_interactively, wait_for_exit
from tests.support.server_process import LOOPBACK, STOP_TIMEOUT_S

pytestmark = pytest.mark.integration

TEXT = {"Content-Type": "text/plain"}


def run(cluster: LocalCluster, *extra_args: str) -> tuple[int, str, str]:
    """Run the command to completion. Return its exit code, standard output and standard error."""
    result = subprocess.run(
        [*cluster.command(), *extra_args],
        env=cluster.environment(),
        cwd=cluster.folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return result.returncode, result.stdout, result.stderr


# --- Preflight checks


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["cluster", "up", "--help"]) == 0
    output = capsys.readouterr().out
    for text in (
        "--nodes N",
        "(default 3)",
        "(default ./data)",
        "(default 4437)",
        "Ctrl-C",
        "examples:",
        "exit codes:",
    ):
        assert text in output
    assert command.main(["--help"]) == 0
    assert "durable-streams cluster up" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["cluster"], "required: ACTION"),
        (["cluster", "down"], "invalid choice: 'down'"),
        (["cluster", "up", "--node", "3"], "unrecognized arguments: --node 3"),
        (["cluster", "up", "--nodes", "three"], "invalid int value: 'three'"),
        (["cluster", "up", "--nodes", "2"], "error: --nodes 2: an even size adds no fault tolerance"),
        (["cluster", "up", "--base-port", "70000"], "error: --base-port 70000: three nodes would use ports"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(argv) == 2
    out, err = capsys.readouterr()
    assert expected in err
    assert out == ""


def test_reports_all_ports_in_use_before_starting(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    busy_ports = [cluster.base_port + 1, cluster.base_port + 22]
    with contextlib.ExitStack() as stack:
        for port in busy_ports:
            stack.enter_context(socket.create_server((LOOPBACK, port)))
        code, out, err = run(cluster)
    assert (code, out) == (2, "")
    names = f"{LOOPBACK}:{busy_ports[0]} (n1 grpc), {LOOPBACK}:{busy_ports[1]} (n3 peer)"
    assert err == (
        f"durable-streams: error: {names} are in use by another process (perhaps a cluster that is still running). "
        "Next step: stop it, or choose other ports with --base-port\n"
    )
    assert not (tmp_path / "data").exists()


def write_identity(folder: Path, members: list[str]) -> None:
    folder.mkdir(parents=True)
    initial_members = tuple(Member(NodeId(name), number) for number, name in enumerate(members, 1))
    IdentityFile(folder).write(StoredIdentity(initial_members[0].node, 1, "c-1", initial_members, bootstrapped=True))


def test_rejects_plan_that_omits_a_member(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=3)
    write_identity(tmp_path / "data" / "n5", ["n5", "n2", "n3"])
    assert run(cluster) == (
        2,
        "",
        f"durable-streams: error: {tmp_path}/data/n5 belongs to a member of the cluster in {tmp_path}/data, but "
        "--nodes 3 would not start it. Next step: set --nodes to the cluster's size, or use another --data-dir. "
        f"If n5 was removed from the cluster (durable-streams admin remove), move or delete {tmp_path}/data/n5\n",
    )


def test_rejects_corrupt_identity_file(tmp_path: Path) -> None:
    (tmp_path / "data" / "n1").mkdir(parents=True)
    (tmp_path / "data" / "n1" / "identity").write_text("{")
    code, out, err = run(LocalCluster(tmp_path))
    assert (code, out) == (2, "")
    assert "data/n1/identity is corrupt" in err


# --- Running the cluster


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(folder=tmp_path_factory.mktemp("three")) as cluster:
        yield cluster


def test_writes_are_visible_on_every_node(three_nodes: LocalCluster) -> None:
    streams = [f"{url}/v1/stream/hello" for url in three_nodes.urls]
    assert httpx.put(streams[0], headers=TEXT).status_code == 201
    for number, stream in enumerate(streams):
        assert httpx.post(stream, headers=TEXT, content=f"{number} ").status_code == 204
    assert [httpx.get(stream).text for stream in streams] == ["0 1 2 "] * 3


def test_log_lines_are_prefixed_with_node_name(tmp_path: Path) -> None:
    """A healthy cluster also logs nothing above INFO, from bootstrap through Ctrl-C."""
    with running_cluster(folder=tmp_path) as cluster:
        assert cluster.process is not None
        leader = cluster.leader()
        os.kill(cluster.process.pid, signal.SIGINT)
        assert cluster.process.wait() == 0
        lines = cluster.process.stderr.splitlines()
    assert {line[:5] for line in lines} == {f"{name} | " for name in cluster.names}
    assert any("became leader" in line for line in lines if line.startswith(leader))
    assert [line for line in lines if not re.match(r"n\d \| \S+ INFO ", line)] == []


def test_second_cluster_on_same_directory_fails_to_start(three_nodes: LocalCluster, tmp_path: Path) -> None:
    second = LocalCluster(tmp_path)
    code, out, err = run(second, "--data-dir", str(three_nodes.folder / "data"))
    assert code == 2
    assert "is in use by another process" in err
    assert "could not start (exit code 2): see its last log line" in out
    assert "ready " not in out


def test_leader_failover_and_restart(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    with running_interactively(cluster) as process:
        leader = cluster.leader()
        assert f"kill -9 {cluster.pids[leader]}" in "\n".join(process.stdout_lines)
        url = next(url for name, url in zip(cluster.names, cluster.urls, strict=True) if name != leader)
        stream = f"{url}/v1/stream/hello"
        assert httpx.put(stream, headers=TEXT, content="before ").status_code == 201
        kill(cluster.pids[leader])
        output = process.wait_line(rf"{leader} was killed \(SIGKILL\); ")
        others = " and ".join(name for name in cluster.names if name != leader)
        assert output.endswith(f"{others} are still running: 2 of 3 is a quorum")
        process.wait_line(f"press Enter to restart {leader}")
        assert httpx.post(stream, headers=TEXT, content="after", timeout=30).status_code == 204
        process.wait_line(r"n\d is now the leader; to kill it: kill -9 \d+$")
        process.write_stdin("\n")
        restart_line = process.wait_line(f"{leader} restarted: http")
        process.write_stdin("\n")
        process.wait_line("all nodes are running")
        assert httpx.get(f"{restart_line.split()[2].rstrip(',')}/v1/stream/hello", timeout=30).text == "before after"
        assert process.terminate() == 0
        assert sorted(process.lines_after("stopping")) == ["n1 stopped", "n2 stopped", "n3 stopped"]
        lines = process.stderr.splitlines()
        assert [line for line in lines if not re.match(r"n[123] \| \d{4}-\d\d-\d\dT\S+Z ", line)] == []


def test_nodes_exit_when_supervisor_is_killed(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    cluster.start()
    pids = list(cluster.pids.values())
    cluster.kill()
    wait_for_exit(pids)


def test_ctrl_c_during_startup_exits_cleanly(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    process = cluster.launch()
    process.wait_line("starting three nodes")
    os.kill(process.pid, signal.SIGINT)
    assert process.wait() == 0


def test_repeated_sighup_does_not_kill_nodes(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1)
    process = cluster.start()
    os.kill(cluster.pids["n1"], signal.SIGSTOP)
    os.kill(process.pid, signal.SIGHUP)
    process.wait_line("stopping n1.*")
    os.kill(process.pid, signal.SIGHUP)
    os.kill(cluster.pids["n1"], signal.SIGCONT)
    assert process.wait() == 0


def test_second_ctrl_c_kills_hung_node(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    process = cluster.start()
    os.kill(cluster.pids["n2"], signal.SIGSTOP)
    os.kill(process.pid, signal.SIGINT)
    process.wait_line("stopping n1, n2 and n3; press Ctrl-C again to kill")
    process.wait_line("n[13] stopped")
    process.wait_line("n[13] stopped")
    os.kill(process.pid, signal.SIGINT)
    assert process.wait() == 1
    assert "n2 did not stop in time and was killed" in process.stdout_lines
    wait_for_exit(list(cluster.pids.values()))


def test_exits_with_last_node_when_stdin_is_closed(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1)
    process = cluster.start()
    kill(cluster.pids["n1"])
    assert process.wait() == 1
    assert process.stdout_lines[-2].startswith("to restart it: durable-streams serve --node n1 ")
    assert process.stdout_lines[-1] == "all nodes have exited"


def test_keeps_running_when_output_is_closed(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1)
    with subprocess.Popen(
        cluster.command(),
        env=cluster.environment(),
        cwd=tmp_path,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        process.stderr.close()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while True:
            with contextlib.suppress(httpx.TransportError):
                if httpx.get(f"{cluster.url}/v1/stream/x").status_code == 404:
                    break
            assert time.monotonic() < deadline
        process.terminate()
        assert process.wait(STOP_TIMEOUT_S) == 0


@pytest.mark.nightly(part="disk-faults")
@pytest.mark.parametrize("missing_file", ["db/CURRENT", "format"])
def test_member_with_corrupt_store_is_repaired_from_peers(tmp_path: Path, missing_file: str) -> None:
    stream = "/v1/stream/kept"
    with running_cluster(folder=tmp_path) as cluster:
        httpx.put(
            cluster.urls[0] + stream, headers={"content-type": "text/plain"}, content="all of it"
        ).raise_for_status()
    data_dir = tmp_path / "data" / "n2"
    (data_dir / missing_file).unlink()
    before = IdentityFile(data_dir).read()
    with running_cluster(folder=tmp_path) as cluster:
        assert httpx.get(cluster.urls[1] + stream).text == "all of it"
    after = IdentityFile(data_dir).read()
    assert before is not None
    assert after is not None
    assert (after.cluster, after.node) == (before.cluster, before.node)
    assert after.instance_id != before.instance_id, "a node that lost its Raft state needs a new instance ID"
    assert (data_dir / "quarantine-1" / "db").is_dir()
    assert not (data_dir / "needs-repair").exists()


def test_runs_on_python_built_for_old_kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such builds, like the one from conda-forge, lack constants for features that all current kernels have."""
    (tmp_path / "sitecustomize.py").write_text("import socket\nvars(socket).pop('TCP_NOTSENT_LOWAT', None)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with running_cluster(folder=tmp_path / "nodes") as cluster:
        assert httpx.put(cluster.stream("one"), headers=TEXT).status_code == 201


def test_prints_https_urls_and_finds_the_leader_with_tls(tmp_path: Path) -> None:
    assert command.main(["secure", str(tmp_path / "secure")]) == 0
    with running_cluster(1, tmp_path, config=str(tmp_path / "secure" / "node.toml")) as cluster:
        assert cluster.process is not None
        banner = "\n".join(cluster.process.stdout_lines)
    assert "http://" not in banner
    assert re.search(r"n1  https://127\.0\.0\.1:\d+  pid \d+  leader", banner)
