"""Tests for ``durable-streams gateway`` as a process: usage errors, workers that share a port, and shutdown."""

import contextlib
import os
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli import main as command
from tests.support.cluster_process import kill, until_gone
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, STOP_LIMIT, Server, free_ports, running, running_server, until

pytestmark = pytest.mark.integration

TEXT = {"Content-Type": "text/plain"}
ANY = f"{LOOPBACK}:0"


# --- Usage


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["gateway", "--help"]) == 0
    said = capsys.readouterr().out
    for text in (
        "durable-streams gateway --target 10.0.0.1:4438",
        "--workers N",
        "(default 1)",
        "(default 127.0.0.1:4537)",
        "--sse-lifetime TIME",
        "examples:",
        "exit codes: 0 clean shutdown, 1 failure, 2 usage or configuration error",
    ):
        assert text in said
    for text in ("--data-dir DIR", "--worker NUMBER", "--worker WORKER", "--token"):
        assert text not in said
    assert command.main(["--help"]) == 0
    assert "durable-streams gateway" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--targt", "a:1"], "flag --targt: unknown setting 'targt'; did you mean 'target'?"),
        (["--worker-s", "2"], "did you mean 'workers'?"),
        (["--data-dir", "x"], "flag --data-dir: unknown setting 'data-dir'\n"),
        (
            ["--token", "x"],
            "flag --token: this setting has no flag; set DURABLE_STREAMS_TOKEN or use the config file\n",
        ),
        (["--log.format=json"], "flag --log.format: this setting has no flag; set DURABLE_STREAMS_LOG_FORMAT"),
        (["a:1"], "unexpected argument 'a:1'"),
        (["--target"], "argument --target: expected one argument"),
        (["--target", "http://a:1"], "'http://a:1' is a URL, but gateways use gRPC"),
        (["--worker", "two"], "argument --worker: invalid int value: 'two'"),
        (["--workers", "0"], "workers (flag --workers): '0' is not a number from 1 to 64"),
        (["--http", "127.0.0.1:9", "--ops", "127.0.0.1:9"], "ops (flag --ops): 127.0.0.1:9 is already used by http"),
        (["--workers", "9", "--ops", "127.0.0.1:4530"], "9 workers need ports up to 4538, which overlaps http"),
        (["--http", "0.0.0.0:9"], "--allow-unauthenticated"),
        (["--config", "nowhere.toml"], "flag --config: cannot read nowhere.toml"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["gateway", *argv]) == 2
    out, err = capsys.readouterr()
    assert expected in err
    assert out == ""


# --- In front of a real node


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        assert httpx.put(server.stream("s"), headers=TEXT, content="one").status_code == 201
        yield server


def gateway(node: Server, folder: Path, *arguments: str) -> GatewayServer:
    return GatewayServer(folder, [f"{LOOPBACK}:{node.ports['grpc']}"], arguments)


class Said:
    """The parsed ready line of a gateway."""

    def __init__(self, server: GatewayServer) -> None:
        assert server.process is not None
        found = re.fullmatch(r"ready http=(\S+) ops=(\S+?)(?: pids=(\S+))?", server.process.ready_line)
        assert found, server.process.ready_line
        self.http = f"http://{found[1]}"
        self.ops = [f"http://{each}" for each in found[2].split(",")]
        self.pids = list(map(int, found[3].split(","))) if found[3] else []

    @property
    def stream(self) -> str:
        return f"{self.http}/v1/stream/s?offset=-1"


def test_one(node: Server, tmp_path: Path) -> None:
    with running(gateway(node, tmp_path)) as server:
        assert isinstance(server, GatewayServer)
        said = Said(server)
        assert (said.http, said.ops, said.pids) == (server.url, [server.ops_url], [])
        assert httpx.get(said.stream).text == "one"
        assert httpx.get(f"{said.ops[0]}/readyz").text == "ok\n"


def test_what_it_is_told_by_file_and_environment(node: Server, tmp_path: Path) -> None:
    target = f"{LOOPBACK}:{node.ports['grpc']}"
    (tmp_path / "gateway.toml").write_text(
        f'target = ["{target}"]\nsse-lifetime = "200ms"\nworkers = "2"\n[log]\nformat = "json"\n'
    )

    class ConfiguredGateway(GatewayServer):
        def command(self) -> list[str]:
            before, after = super().command(), ["--config", str(tmp_path / "gateway.toml")]
            at = before.index("--target")
            return [*before[:at], *before[at + 2 :], *after]

        def environment(self) -> dict[str, str]:
            told = {"WORKERS": "1", "PUBLIC_URL": "https://a.example/b", "TYPO": "1"}
            return super().environment() | {f"DURABLE_STREAMS_{name}": value for name, value in told.items()}

    with running(ConfiguredGateway(tmp_path, [])) as server:
        assert httpx.put(server.stream("new"), headers=TEXT).headers["location"].startswith("https://a.example/b/v1")
        answer = httpx.get(server.stream("s"), params={"offset": "-1", "live": "sse"})
        assert answer.text.endswith("}\n\n"), "sse-lifetime ended the response"
        assert server.process is not None
        assert '"ignored unknown environment variables: DURABLE_STREAMS_TYPO' in server.process.errors


def test_without_a_cluster_it_waits_and_says_so(tmp_path: Path) -> None:
    (nowhere,) = free_ports(1)
    server = GatewayServer(tmp_path, [f"{LOOPBACK}:{nowhere}"])
    process = server.launch()
    try:
        responses: list[httpx.Response] = []

        def answers() -> bool:
            with contextlib.suppress(httpx.TransportError):
                responses.append(httpx.get(f"{server.ops_url}/readyz"))
            return bool(responses) and "Next step" in responses[-1].text

        until(answers, "/readyz did not explain the problem")
        assert {response.status_code for response in responses} == {503}
        assert f"{LOOPBACK}:{nowhere}" in responses[-1].text
        assert process.terminate() == 0
        assert process.said == []
    finally:
        if process.running:
            process.kill()


@pytest.mark.parametrize("first", ["1", "2"])
@pytest.mark.parametrize("second", ["1", "2"])
def test_a_port_that_another_gateway_has_is_refused(first: str, second: str, node: Server, tmp_path: Path) -> None:
    with running(gateway(node, tmp_path / "first", "--workers", first)) as one:
        other = gateway(node, tmp_path / "second", "--workers", second, "--http", f"{LOOPBACK}:{one.ports['http']}")
        process = other.launch()
        assert process.wait() == 2
        assert f"http: cannot listen on {LOOPBACK}:{one.ports['http']}: the address is in use" in process.errors
        assert process.said == []
        assert httpx.get(one.stream("s") + "?offset=-1").text == "one"


def test_an_ops_port_of_one_worker_that_is_in_use_ends_all(node: Server, tmp_path: Path) -> None:
    server = gateway(node, tmp_path, "--workers", "2")
    with socket.create_server((LOOPBACK, server.ports["ops"] + 1)):
        process = server.launch()
        assert process.wait() == 2
    assert f"ops: cannot listen on {LOOPBACK}:{server.ports['ops'] + 1}: the address is in use" in process.errors
    assert "worker 1 could not start (exit code 2): see its last log line" in process.errors.splitlines()[-1]
    for name in ("http", "ops"):
        socket.create_server((LOOPBACK, server.ports[name])).close()


# --- Multiple workers


def requests(ops: str) -> int:
    """Return the number of requests that one worker has served."""
    said = httpx.get(f"{ops}/metrics").text
    return int(sum(map(float, re.findall(r"^durable_streams_http_requests_total{.*} (\S+)$", said, re.MULTILINE))))


def test_two_share_the_port(node: Server, tmp_path: Path) -> None:
    with running(gateway(node, tmp_path, "--workers", "2", "--http", ANY, "--ops", ANY)) as server:
        assert isinstance(server, GatewayServer)
        said = Said(server)
        assert len({*said.ops, said.http}) == 3
        assert len(set(said.pids)) == 2

        def both() -> bool:
            assert httpx.get(said.stream).text == "one"  # Each request opens a new connection.
            return all(requests(ops) for ops in said.ops)

        until(both, "one worker received no requests")
    until_gone(said.pids)


def test_their_ops_ports_follow_each_other(node: Server, tmp_path: Path) -> None:
    with running(gateway(node, tmp_path, "--workers", "3")) as server:
        assert isinstance(server, GatewayServer)
        first = server.ports["ops"]
        assert Said(server).ops == [f"http://{LOOPBACK}:{first + number}" for number in range(3)]
        assert [httpx.get(f"{ops}/readyz").status_code for ops in Said(server).ops] == [200] * 3


def test_one_that_is_killed_is_started_again(node: Server, tmp_path: Path) -> None:
    with running(gateway(node, tmp_path, "--workers", "2")) as server:
        assert isinstance(server, GatewayServer)
        said = Said(server)
        kill(said.pids[0])
        until_gone([said.pids[0]])

        def is_back() -> bool:
            # Connections queued for the killed worker are lost. New ones go to the other worker.
            assert httpx.get(said.stream).text == "one"
            assert httpx.get(f"{said.ops[1]}/readyz").status_code == 200
            with contextlib.suppress(httpx.TransportError):
                return requests(said.ops[0]) > 0
            return False

        until(is_back, "the worker was not restarted")
        assert server.process is not None
        assert "worker exited; restarting worker=0 status=signal 9" in server.process.errors
        assert os.path.exists(f"/proc/{said.pids[1]}")


def test_no_worker_outlives_a_process_that_is_killed(node: Server, tmp_path: Path) -> None:
    server = gateway(node, tmp_path, "--workers", "2")
    server.start()
    pids = Said(server).pids
    server.kill()
    until_gone(pids)
    for name in ("http", "ops"):
        socket.create_server((LOOPBACK, server.ports[name])).close()


@pytest.mark.parametrize("workers", ["1", "2"])
def test_a_stop_ends_live_reads_with_a_control_event(workers: str, node: Server, tmp_path: Path) -> None:
    server = gateway(node, tmp_path, "--workers", workers, "--sse-lifetime", "1h")
    with running(server):
        pids = Said(server).pids
        url = server.stream("s") + "?offset=-1&live=sse"
        with contextlib.ExitStack() as stack:
            reads = []
            for _ in range(4):
                answer = stack.enter_context(httpx.stream("GET", url, timeout=STOP_LIMIT))
                lines = answer.iter_text()
                said = next(lines)
                while '"upToDate":true' not in said:
                    said += next(lines)
                reads.append(lines)
            assert server.process is not None
            os.kill(server.process.pid, signal.SIGTERM)
            for lines in reads:
                assert "event: control" in "".join(lines), "the response must end with a control event"
            assert server.process.wait() == 0
    until_gone(pids)
    assert server.process.errors.count("draining") >= int(workers)


def test_two_signals_end_it_at_once(tmp_path: Path, node: Server) -> None:
    server = gateway(node, tmp_path, "--workers", "2")
    process = server.start()
    pids = Said(server).pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    os.kill(process.pid, signal.SIGTERM)
    until(lambda: "draining; a second signal exits immediately" in process.errors, "the gateway did not start draining")
    os.kill(process.pid, signal.SIGTERM)
    try:
        assert process.wait() == 1
    finally:
        for pid in pids:
            kill(pid)
    until_gone(pids)
