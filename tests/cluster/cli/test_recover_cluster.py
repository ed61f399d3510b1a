"""Tests for ``durable-streams admin recover`` on a real cluster in which two of three nodes are corrupt."""

import contextlib
import io
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli import main as command
from durable_streams_cluster.storage.identity import IdentityFile
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Server, wait_until

TEXT = {"Content-Type": "text/plain"}
WORDS = [f"word {number}; " for number in range(40)]


def recover(*argv: str, code: int = 0) -> tuple[str, str]:
    """Run ``admin recover``, check its exit code, and return its standard output and standard error."""
    out = io.StringIO()
    err = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        exit_code = command.main(["admin", "recover", *argv])
    assert exit_code == code, out.getvalue() + err.getvalue()
    return out.getvalue(), err.getvalue()


# --- Usage


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["admin", "recover", "--help"]) == 0
    message = capsys.readouterr().out
    for text in (
        "--unsafe",
        "--from DIR",
        "--yes CLUSTER",
        "examples:",
        "exit codes:",
        "no data is changed",
        "permanently",
    ):
        assert text.lower() in message.lower(), text
    assert command.main(["admin", "--help"]) == 0
    assert "recover" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ([], "required: DIR"),
        (["x", "--yes", "c-1"], "--yes requires --unsafe"),
        (["x", "--target", "a:1"], "unrecognized arguments: --target a:1"),
        (["nowhere"], "error: nowhere is not a data directory"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["admin", "recover", *argv]) == 2
    assert expected in capsys.readouterr().err


# --- Recovery of a three-node cluster


def corrupt_store(data: Path) -> None:
    """Flip a bit in the middle of every WAL, SST and MANIFEST file, so that the store fails to open."""
    for file in [*(data / "db").glob("*.log"), *(data / "db").glob("*.sst"), *(data / "db").glob("MANIFEST-*")]:
        content = bytearray(file.read_bytes())
        if content:
            content[len(content) // 2] ^= 4
            file.write_bytes(content)


@contextlib.contextmanager
def launched(server: Server) -> Iterator[Server]:
    """Launch a node without waiting for readiness, and kill it on exit."""
    process = server.launch()
    try:
        yield server
    finally:
        if process.running:
            process.kill()


def not_ready_reason(server: Server) -> str:
    """Wait until startup is over and return the reason that /readyz gives for being not ready."""
    assert server.process is not None
    for _ in range(int(READY_TIMEOUT_S * 10)):
        with contextlib.suppress(httpx.TransportError):
            response = httpx.get(f"{server.ops_url}/readyz")
            assert response.status_code == 503, response.text
            if "cluster: starting" not in response.text:
                return response.text
        with contextlib.suppress(AssertionError):
            server.process.wait_line("ready ", 0.1)
            raise AssertionError("the node became ready")
    raise AssertionError(server.process.stderr[-2000:])


def standalone_servers(folder: Path, base: LocalCluster) -> dict[str, Server]:
    """Return a standalone server for each node of a stopped cluster, with the same data and arguments."""
    servers = {}
    for number, name in enumerate(base.names):
        server = servers[name] = Server(folder / name, ["--node", name])
        shutil.move(base.folder / "data" / name, folder / name / "data")
        first = base.base_port + 10 * number
        server.ports = {"http": first, "grpc": first + 1, "peer": first + 2, "ops": first + 3}
    initial_cluster = ",".join(f"{name}={LOOPBACK}:{server.ports['peer']}" for name, server in servers.items())
    for server in servers.values():
        server.arguments += ["--initial-cluster", initial_cluster]
    return servers


@pytest.mark.integration
def test_recovers_from_the_only_intact_node(tmp_path: Path) -> None:
    stream = "/v1/stream/kept"
    with running_cluster(folder=tmp_path) as cluster:
        httpx.put(cluster.url + stream, headers=TEXT).raise_for_status()
        for number, word in enumerate(WORDS):
            response = httpx.post(cluster.urls[number % 3] + stream, headers=TEXT, content=word)
            assert response.status_code == 204
        acknowledged = response.headers["stream-next-offset"]
        assert [httpx.get(url + stream).text for url in cluster.urls] == ["".join(WORDS)] * 3
        _, message = recover(str(tmp_path / "data" / "n1"), code=2)
        assert "is in use by another process" in message
        assert "Next step: stop that node" in message
    before = IdentityFile(tmp_path / "data" / "n1").read()
    assert before is not None
    generation, position = acknowledged.split("_")
    lost_offset = f"{generation}_{int(position) + 7:016d}"

    servers = standalone_servers(tmp_path, cluster)
    data_dirs = [str(server.folder / "data") for server in servers.values()]
    _, message = recover(*data_dirs, code=1)
    assert "n1, n2 and n3 are intact, which is a majority of the voters" in message
    for name in ("n2", "n3"):
        corrupt_store(servers[name].folder / "data")

    assert_no_node_serves(servers)
    inspect_and_recover(data_dirs, before.cluster)

    first = servers["n1"]
    assert "--initial-cluster" in first.arguments, "the stale flag must be harmless"
    with launched(first):
        assert first.process is not None
        first.process.wait_ready()
        url = first.url + stream
        assert httpx.get(url).text == "".join(WORDS)
        assert httpx.get(url, params={"offset": acknowledged}).status_code == 200
        assert httpx.get(url, params={"offset": lost_offset}).status_code == 410
        response = httpx.post(url, headers=TEXT, content="another")
        assert response.status_code == 204
        assert response.headers["stream-next-offset"] > lost_offset
        assert httpx.get(url, params={"offset": lost_offset}).status_code == 410
        assert httpx.get(url, params={"offset": acknowledged}).text == "another"
        rejoin_with_empty_directories(servers, stream, lost_offset)


def assert_no_node_serves(servers: dict[str, Server]) -> None:
    """Check that the intact node waits for a quorum, and the corrupt nodes ask to rejoin and keep their data."""
    with contextlib.ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(launched(server))
        for name in ("n2", "n3"):
            message = not_ready_reason(servers[name])
            assert "[-]cluster: waiting to rejoin the cluster (" in message
            assert "because the store is corrupt: " in message
            assert "see durable-streams admin recover" in message
            assert message.count("Next step: ") == 1, "the advice for a standalone node would harm a cluster member"
            process = servers[name].process
            assert process is not None
            # The node answers readiness probes before it starts its peer listener.
            wait_until(lambda process=process: "requesting to rejoin" in process.stderr, f"{name} never asked to join")
            assert "store is corrupt and needs repair error=" in process.stderr
            assert "preserve this directory" not in process.stderr
            assert f"seeds={LOOPBACK}:{servers['n1'].ports['peer']}" in process.stderr
        message = not_ready_reason(servers["n1"])
        assert "no leader (a majority of n1, n2, n3 is needed)" in message
        assert "see durable-streams admin recover" in message
    for name in ("n2", "n3"):
        data = servers[name].folder / "data"
        assert (data / "needs-repair").exists()
        assert (data / "db").is_dir()
        assert not list(data.glob("quarantine-*"))


def inspect_and_recover(data_dirs: list[str], cluster: str) -> None:
    report = json.loads(recover(*data_dirs, "-o", "json")[0])
    assert [bool(directory["corruption"]) for directory in report["directories"]] == [False, True, True]
    assert [directory["node"] for directory in report["directories"]] == ["n1", "n2", "n3"]
    assert (report["chosen"], report["recovered"]) == (data_dirs[0], None)
    out, message = recover(*data_dirs)
    assert "chosen" in out
    assert f"WARNING: this would replace cluster {cluster}" in message
    assert "n2 and n3 may have stored and acknowledged writes" in message
    assert "nothing was changed" in message
    _, message = recover("--unsafe", *data_dirs, code=2)
    assert f"cannot prompt for confirmation without a terminal. Next step: add --yes {cluster}" in message
    _, message = recover("--unsafe", "--yes", "c-other", *data_dirs, code=1)
    assert "Nothing was changed" in message
    _, message = recover("--unsafe", "--from", data_dirs[1], "--yes", cluster, *data_dirs, code=1)
    assert "because it is corrupt" in message
    out, message = recover("--unsafe", "--yes", cluster, *data_dirs)
    assert "WARNING: this replaces cluster" in message
    assert "with n1 as its only member" in out
    _, message = recover(data_dirs[0], code=1)
    assert "n1 is intact, which is a majority of the voters (n1)" in message


def rejoin_with_empty_directories(servers: dict[str, Server], stream: str, lost_offset: str) -> None:
    first = servers["n1"]
    join = ["--join", f"{LOOPBACK}:{first.ports['peer']}"]
    for name in ("n2", "n3"):
        (servers[name].folder / "data").rename(servers[name].folder / "old")
    # n3 keeps its original arguments. It discovers that the cluster is already bootstrapped, and joins.
    servers["n2"].arguments = ["--node", "n2", *join]
    with contextlib.ExitStack() as stack:
        for name in ("n2", "n3"):
            stack.enter_context(launched(servers[name]))
        for name in ("n2", "n3"):
            process = servers[name].process
            assert process is not None
            process.wait_ready()
            url = servers[name].url + stream
            assert httpx.get(url).text == "".join(WORDS) + "another"
            assert httpx.get(url, params={"offset": lost_offset}).status_code == 410
            assert httpx.post(url, headers=TEXT, content="").status_code == 400
        assert_old_directory_cannot_rejoin(servers)
    for name in ("n2", "n3"):
        assert (servers[name].folder / "old" / "needs-repair").exists(), "the corrupt data is preserved"


def assert_old_directory_cannot_rejoin(servers: dict[str, Server]) -> None:
    old = Server(servers["n2"].folder / "again", servers["n2"].arguments)
    shutil.copytree(servers["n2"].folder / "old", old.folder / "data")
    with launched(old):
        message = not_ready_reason(old)
        while "this is cluster" not in message:
            message = not_ready_reason(old)
        assert "because the store is corrupt: " in message
    assert (old.folder / "data" / "needs-repair").exists()
    assert not list((old.folder / "data").glob("quarantine-*"))
