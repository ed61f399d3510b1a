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
from tests.support.server_process import LOOPBACK, READY_LIMIT, Server

TEXT = {"Content-Type": "text/plain"}
WORDS = [f"word {number}; " for number in range(40)]


def recover(*argv: str, code: int = 0) -> tuple[str, str]:
    """Run ``admin recover``, check its exit code, and return its standard output and standard error."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        ended = command.main(["admin", "recover", *argv])
    assert ended == code, out.getvalue() + err.getvalue()
    return out.getvalue(), err.getvalue()


# --- Usage


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["admin", "recover", "--help"]) == 0
    said = capsys.readouterr().out
    for text in ("--unsafe", "--from DIR", "--yes CLUSTER", "examples:", "exit codes:", "Nothing", "permanently"):
        assert text.lower() in said.lower(), text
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


def damage(data: Path) -> None:
    """Flip a bit in the middle of every WAL, SST and MANIFEST file, so that the store fails to open."""
    for each in [*(data / "db").glob("*.log"), *(data / "db").glob("*.sst"), *(data / "db").glob("MANIFEST-*")]:
        content = bytearray(each.read_bytes())
        if content:
            content[len(content) // 2] ^= 4
            each.write_bytes(content)


@contextlib.contextmanager
def serving(server: Server) -> Iterator[Server]:
    """Launch a node without waiting for readiness, and kill it on exit."""
    process = server.launch()
    try:
        yield server
    finally:
        if process.running:
            process.kill()


def not_ready(server: Server) -> str:
    """Wait until startup is over and return the reason that /readyz gives for being not ready."""
    assert server.process is not None
    for _ in range(int(READY_LIMIT * 10)):
        with contextlib.suppress(httpx.TransportError):
            answer = httpx.get(f"{server.ops_url}/readyz")
            assert answer.status_code == 503, answer.text
            if "cluster: starting" not in answer.text:
                return answer.text
        with contextlib.suppress(AssertionError):
            server.process.wait_line("ready ", 0.1)
            raise AssertionError("the node became ready")
    raise AssertionError(server.process.errors[-2000:])


def members(folder: Path, base: LocalCluster) -> dict[str, Server]:
    """Return a standalone server for each node of a stopped cluster, with the same data and arguments."""
    servers = {}
    for number, name in enumerate(base.names):
        each = servers[name] = Server(folder / name, ["--node", name])
        shutil.move(base.folder / "data" / name, folder / name / "data")
        first = base.base_port + 10 * number
        each.ports = {"http": first, "grpc": first + 1, "peer": first + 2, "ops": first + 3}
    told = ",".join(f"{name}={LOOPBACK}:{each.ports['peer']}" for name, each in servers.items())
    for each in servers.values():
        each.arguments += ["--initial-cluster", told]
    return servers


@pytest.mark.integration
def test_two_of_three_are_damaged_and_the_third_goes_on(tmp_path: Path) -> None:
    stream = "/v1/stream/kept"
    with running_cluster(folder=tmp_path) as cluster:
        httpx.put(cluster.url + stream, headers=TEXT).raise_for_status()
        for number, word in enumerate(WORDS):
            answer = httpx.post(cluster.urls[number % 3] + stream, headers=TEXT, content=word)
            assert answer.status_code == 204
        acknowledged = answer.headers["stream-next-offset"]
        assert [httpx.get(url + stream).text for url in cluster.urls] == ["".join(WORDS)] * 3
        _, said = recover(str(tmp_path / "data" / "n1"), code=2)
        assert "is in use by another process" in said
        assert "Next step: stop that node" in said
    before = IdentityFile(tmp_path / "data" / "n1").read()
    assert before is not None
    generation, position = acknowledged.split("_")
    beyond = f"{generation}_{int(position) + 7:016d}"

    servers = members(tmp_path, cluster)
    places = [str(each.folder / "data") for each in servers.values()]
    _, said = recover(*places, code=1)
    assert "n1, n2 and n3 are intact, which is a majority of the voters" in said
    for name in ("n2", "n3"):
        damage(servers[name].folder / "data")

    nobody_invents_anything(servers)
    is_looked_at_and_recovered(places, before.cluster)

    first = servers["n1"]
    assert "--initial-cluster" in first.arguments, "the stale flag must be harmless"
    with serving(first):
        assert first.process is not None
        first.process.wait_ready()
        url = first.url + stream
        assert httpx.get(url).text == "".join(WORDS)
        assert httpx.get(url, params={"offset": acknowledged}).status_code == 200
        assert httpx.get(url, params={"offset": beyond}).status_code == 410
        answer = httpx.post(url, headers=TEXT, content="another")
        assert answer.status_code == 204
        assert answer.headers["stream-next-offset"] > beyond
        assert httpx.get(url, params={"offset": beyond}).status_code == 410
        assert httpx.get(url, params={"offset": acknowledged}).text == "another"
        two_join_with_empty_directories(servers, stream, beyond)


def nobody_invents_anything(servers: dict[str, Server]) -> None:
    """Check that the intact node waits for a quorum, and the corrupt nodes ask to rejoin and keep their data."""
    with contextlib.ExitStack() as stack:
        for each in servers.values():
            stack.enter_context(serving(each))
        for name in ("n2", "n3"):
            said = not_ready(servers[name])
            assert "[-]cluster: waiting to rejoin the cluster (" in said
            assert "because the store is corrupt: " in said
            assert "see durable-streams admin recover" in said
            assert said.count("Next step: ") == 1, "the advice for a standalone node would harm a cluster member"
            process = servers[name].process
            assert process is not None
            assert "store is corrupt and needs repair error=" in process.errors
            assert "preserve this directory" not in process.errors
            assert f"seeds={LOOPBACK}:{servers['n1'].ports['peer']}" in process.errors
        said = not_ready(servers["n1"])
        assert "no leader (a majority of n1, n2, n3 is needed). Next step: " in said
        assert "see durable-streams admin recover" in said
    for name in ("n2", "n3"):
        data = servers[name].folder / "data"
        assert (data / "needs-repair").exists()
        assert (data / "db").is_dir()
        assert not list(data.glob("damaged-*"))


def is_looked_at_and_recovered(places: list[str], cluster: str) -> None:
    found = json.loads(recover(*places, "-o", "json")[0])
    assert [bool(each["corruption"]) for each in found["directories"]] == [False, True, True]
    assert [each["node"] for each in found["directories"]] == ["n1", "n2", "n3"]
    assert (found["chosen"], found["recovered"]) == (places[0], None)
    out, said = recover(*places)
    assert "chosen" in out
    assert f"WARNING: this would replace cluster {cluster}" in said
    assert "n2 and n3 may have stored and acknowledged writes" in said
    assert "nothing was changed" in said
    _, said = recover("--unsafe", *places, code=2)
    assert f"cannot prompt for confirmation without a terminal. Next step: add --yes {cluster}" in said
    _, said = recover("--unsafe", "--yes", "c-other", *places, code=1)
    assert "Nothing was changed" in said
    _, said = recover("--unsafe", "--from", places[1], "--yes", cluster, *places, code=1)
    assert "because it is corrupt" in said
    out, said = recover("--unsafe", "--yes", cluster, *places)
    assert "WARNING: this replaces cluster" in said
    assert "with n1 as its only member" in out
    _, said = recover(places[0], code=1)
    assert "n1 is intact, which is a majority of the voters (n1)" in said


def two_join_with_empty_directories(servers: dict[str, Server], stream: str, beyond: str) -> None:
    first = servers["n1"]
    join = ["--join", f"{LOOPBACK}:{first.ports['peer']}"]
    for name in ("n2", "n3"):
        (servers[name].folder / "data").rename(servers[name].folder / "old")
    # n3 keeps its original arguments. It discovers that the cluster is already bootstrapped, and joins.
    servers["n2"].arguments = ["--node", "n2", *join]
    with contextlib.ExitStack() as stack:
        for name in ("n2", "n3"):
            stack.enter_context(serving(servers[name]))
        for name in ("n2", "n3"):
            process = servers[name].process
            assert process is not None
            process.wait_ready()
            url = servers[name].url + stream
            assert httpx.get(url).text == "".join(WORDS) + "another"
            assert httpx.get(url, params={"offset": beyond}).status_code == 410
            assert httpx.post(url, headers=TEXT, content="").status_code == 400
        an_old_directory_is_of_another_cluster(servers)
    for name in ("n2", "n3"):
        assert (servers[name].folder / "old" / "needs-repair").exists(), "the corrupt data is preserved"


def an_old_directory_is_of_another_cluster(servers: dict[str, Server]) -> None:
    old = Server(servers["n2"].folder / "again", servers["n2"].arguments)
    shutil.copytree(servers["n2"].folder / "old", old.folder / "data")
    with serving(old):
        said = not_ready(old)
        while "this is cluster" not in said:
            said = not_ready(old)
        assert "because the store is corrupt: " in said
    assert (old.folder / "data" / "needs-repair").exists()
    assert not list((old.folder / "data").glob("damaged-*"))
