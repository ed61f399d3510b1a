"""Tests for ``durable-streams gateway`` as a process: usage errors, workers that share a port, and shutdown."""

import asyncio
import contextlib
import os
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import grpc
import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.cli import main as command
from durable_streams_proto.v1.streams_pb2 import TopologyRequest
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.support.cluster_process import free_base_port, kill, wait_for_exit
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import (
    LOOPBACK,
    STOP_TIMEOUT_S,
    Server,
    free_ports,
    running,
    running_server,
    wait_until,
)

pytestmark = pytest.mark.integration

TEXT = {"Content-Type": "text/plain"}
ANY_PORT = f"{LOOPBACK}:0"


# --- Usage


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["gateway", "--help"]) == 0
    output = capsys.readouterr().out
    for text in (
        "durable-streams gateway --target 10.0.0.1:4438",
        "--workers N",
        "(default 1)",
        "(default 127.0.0.1:4537)",
        "--sse-lifetime TIME",
        "examples:",
        "exit codes: 0 clean shutdown, 1 failure, 2 usage or configuration error",
    ):
        assert text in output
    for text in ("--data-dir DIR", "--worker NUMBER", "--worker WORKER", "--token"):
        assert text not in output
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


def make_gateway(node: Server, folder: Path, *arguments: str) -> GatewayServer:
    server = GatewayServer(folder, [f"{LOOPBACK}:{node.ports['grpc']}"], arguments)
    server.ports["ops"] = free_base_port(1)  # Workers also listen on the following ports.
    return server


class ReadyLine:
    """The parsed ready line of a gateway."""

    def __init__(self, server: GatewayServer) -> None:
        assert server.process is not None
        match = re.fullmatch(
            r"ready http=(\S+) ops=(\S+?)(?: pids=(\S+))? console=http://\1/console/", server.process.ready_line
        )
        assert match, server.process.ready_line
        self.http = f"http://{match[1]}"
        self.ops = [f"http://{address}" for address in match[2].split(",")]
        self.pids = list(map(int, match[3].split(","))) if match[3] else []

    @property
    def stream(self) -> str:
        return f"{self.http}/v1/stream/s?offset=-1"


def test_single_process_serves_streams(node: Server, tmp_path: Path) -> None:
    with running(make_gateway(node, tmp_path)) as server:
        assert isinstance(server, GatewayServer)
        ready = ReadyLine(server)
        assert (ready.http, ready.ops, ready.pids) == (server.url, [server.ops_url], [])
        assert httpx.get(ready.stream).text == "one"
        assert httpx.get(f"{ready.ops[0]}/readyz").text == "ok\n"


def listening_ports(pid: int) -> set[int]:
    """Return the TCP ports on which a process listens."""
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(str(descriptor.readlink()))
    rows = [line.split() for table in Path(f"/proc/{pid}/net").glob("tcp*") for line in table.read_text().splitlines()]
    listeners = [row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]  # 0A is TCP_LISTEN.
    return {int(row[1].rpartition(":")[2], 16) for row in listeners}


def test_node_listens_on_four_ports_with_or_without_a_gateway(tmp_path: Path) -> None:
    with running_server() as node:
        assert node.process is not None
        ports = {node.ports[name] for name in ("http", "grpc", "peer", "ops")}
        assert listening_ports(node.process.pid) == ports
        with running(make_gateway(node, tmp_path)) as gateway:
            assert httpx.put(gateway.stream("s"), headers=TEXT, content="one").status_code == 201
            assert httpx.get(f"{gateway.url}/v1/admin/status").status_code == 200
            assert listening_ports(node.process.pid) == ports


def test_reads_settings_from_file_and_environment(node: Server, tmp_path: Path) -> None:
    target = f"{LOOPBACK}:{node.ports['grpc']}"
    (tmp_path / "gateway.toml").write_text(
        f'target = ["{target}"]\nsse-lifetime = "200ms"\nworkers = "2"\n[log]\nformat = "json"\n'
    )

    class ConfiguredGateway(GatewayServer):
        def command(self) -> list[str]:
            before = super().command()
            after = ["--config", str(tmp_path / "gateway.toml")]
            position = before.index("--target")
            return [*before[:position], *before[position + 2 :], *after]

        def environment(self) -> dict[str, str]:
            variables = {"WORKERS": "1", "PUBLIC_URL": "https://a.example/b", "TYPO": "1"}
            return super().environment() | {f"DURABLE_STREAMS_{name}": value for name, value in variables.items()}

    with running(ConfiguredGateway(tmp_path, [])) as server:
        assert httpx.put(server.stream("new"), headers=TEXT).headers["location"].startswith("https://a.example/b/v1")
        response = httpx.get(server.stream("s"), params={"offset": "-1", "live": "sse"})
        assert response.text.endswith("\n\n"), "sse-lifetime ended the response"
        assert server.process is not None
        assert '"ignored unknown environment variables: DURABLE_STREAMS_TYPO' in server.process.stderr


def test_is_not_ready_without_a_cluster(tmp_path: Path) -> None:
    (unused_port,) = free_ports(1)
    server = GatewayServer(tmp_path, [f"{LOOPBACK}:{unused_port}"])
    process = server.launch()
    try:
        responses: list[httpx.Response] = []

        def explains_problem() -> bool:
            with contextlib.suppress(httpx.TransportError):
                responses.append(httpx.get(f"{server.ops_url}/readyz"))
            return bool(responses) and "Next step" in responses[-1].text

        wait_until(explains_problem, "/readyz did not explain the problem")
        assert {response.status_code for response in responses} == {503}
        assert f"{LOOPBACK}:{unused_port}" in responses[-1].text
        assert process.terminate() == 0
        assert process.stdout_lines == []
    finally:
        if process.running:
            process.kill()


@pytest.mark.parametrize("first", ["1", "2"])
@pytest.mark.parametrize("second", ["1", "2"])
def test_rejects_port_of_another_gateway(first: str, second: str, node: Server, tmp_path: Path) -> None:
    with running(make_gateway(node, tmp_path / "first", "--workers", first)) as first_gateway:
        second_gateway = make_gateway(
            node, tmp_path / "second", "--workers", second, "--http", f"{LOOPBACK}:{first_gateway.ports['http']}"
        )
        process = second_gateway.launch()
        assert process.wait() == 2
        assert (
            f"http: cannot listen on {LOOPBACK}:{first_gateway.ports['http']}: the address is in use" in process.stderr
        )
        assert process.stdout_lines == []
        assert httpx.get(first_gateway.stream("s") + "?offset=-1").text == "one"


def test_busy_ops_port_stops_all_workers(node: Server, tmp_path: Path) -> None:
    server = make_gateway(node, tmp_path, "--workers", "2")
    with socket.create_server((LOOPBACK, server.ports["ops"] + 1)):
        process = server.launch()
        assert process.wait() == 2
    assert f"ops: cannot listen on {LOOPBACK}:{server.ports['ops'] + 1}: the address is in use" in process.stderr
    assert "worker 1 could not start (exit code 2): see its last log line" in process.stderr.splitlines()[-1]
    for name in ("http", "ops"):
        socket.create_server((LOOPBACK, server.ports[name])).close()


# --- Multiple workers


def count_requests(ops: str) -> int:
    """Return the number of requests that one worker has served."""
    metrics = httpx.get(f"{ops}/metrics").text
    return int(sum(map(float, re.findall(r"^durable_streams_http_requests_total{.*} (\S+)$", metrics, re.MULTILINE))))


def test_workers_share_http_port(node: Server, tmp_path: Path) -> None:
    with running(make_gateway(node, tmp_path, "--workers", "2", "--http", ANY_PORT, "--ops", ANY_PORT)) as server:
        assert isinstance(server, GatewayServer)
        ready = ReadyLine(server)
        assert len({*ready.ops, ready.http}) == 3
        assert len(set(ready.pids)) == 2

        def both_served_requests() -> bool:
            assert httpx.get(ready.stream).text == "one"  # Each request opens a new connection.
            return all(count_requests(ops) for ops in ready.ops)

        wait_until(both_served_requests, "one worker received no requests")
    wait_for_exit(ready.pids)


@pytest.mark.parametrize("has_auth", [False, True])
def test_workers_serve_the_sdk_on_one_grpc_port(has_auth: bool, node: Server, tmp_path: Path) -> None:
    async def write_and_follow(target: str) -> None:
        async with grpc.aio.insecure_channel(target) as channel:
            topology = await StreamsStub(channel).WatchTopology(TopologyRequest()).read()
        assert [field.name for field, _ in topology.ListFields()] == ["cluster", "node", "shard_count"]
        async with Client(target) as client:
            stream = client.stream(f"sdk-{has_auth}")
            await stream.create(content_type="application/json")
            async with stream.consume() as consumer:
                await stream.append(1)
                assert (await anext(consumer)).json() == [1]

    (tmp_path / "auth.toml").write_text('[anonymous]\nallow = ["all:*"]')
    auth = ["--auth-file", str(tmp_path / "auth.toml")] if has_auth else []
    with running(make_gateway(node, tmp_path, "--workers", "2", "--grpc", ANY_PORT, *auth)) as server:
        assert server.process is not None
        asyncio.run(write_and_follow(server.process.ready_line.partition(" grpc=")[2].split()[0]))


def test_workers_have_consecutive_ops_ports(node: Server, tmp_path: Path) -> None:
    with running(make_gateway(node, tmp_path, "--workers", "3")) as server:
        assert isinstance(server, GatewayServer)
        first = server.ports["ops"]
        assert ReadyLine(server).ops == [f"http://{LOOPBACK}:{first + number}" for number in range(3)]
        assert [httpx.get(f"{ops}/readyz").status_code for ops in ReadyLine(server).ops] == [200] * 3


def test_restarts_killed_worker(node: Server, tmp_path: Path) -> None:
    with running(make_gateway(node, tmp_path, "--workers", "2")) as server:
        assert isinstance(server, GatewayServer)
        ready = ReadyLine(server)
        kill(ready.pids[0])
        wait_for_exit([ready.pids[0]])

        def is_restarted() -> bool:
            # Connections queued for the killed worker are lost. New ones go to the other worker.
            assert httpx.get(ready.stream).text == "one"
            assert httpx.get(f"{ready.ops[1]}/readyz").status_code == 200
            with contextlib.suppress(httpx.TransportError):
                return count_requests(ready.ops[0]) > 0
            return False

        wait_until(is_restarted, "the worker was not restarted")
        assert server.process is not None
        assert 'worker exited; restarting worker=0 status="signal 9"' in server.process.stderr
        assert os.path.exists(f"/proc/{ready.pids[1]}")


def test_restarted_workers_refuse_a_new_deployment(tmp_path: Path) -> None:
    def read_verdict(ops: str) -> str:
        """Return the worker's readiness report once it has accepted or refused the node. Until then, return ""."""
        with contextlib.suppress(httpx.TransportError):
            response = httpx.get(f"{ops}/readyz")
            if response.is_success or "belongs to deployment" in response.text:
                return response.text
        return ""

    with running_server("--in-memory") as node, running(make_gateway(node, tmp_path, "--workers", "2")) as server:
        assert isinstance(server, GatewayServer)
        ready = ReadyLine(server)
        node.kill()
        for pid in ready.pids:
            kill(pid)
        wait_for_exit(ready.pids)
        node.start()  # An in-memory node starts a new deployment.
        wait_until(lambda: all(map(read_verdict, ready.ops)), "a worker did not reach the node")
        assert all("belongs to deployment" in read_verdict(ops) for ops in ready.ops)


def test_workers_exit_when_supervisor_is_killed(node: Server, tmp_path: Path) -> None:
    server = make_gateway(node, tmp_path, "--workers", "2")
    server.start()
    pids = ReadyLine(server).pids
    server.kill()
    wait_for_exit(pids)
    for name in ("http", "ops"):
        socket.create_server((LOOPBACK, server.ports[name])).close()


@pytest.mark.parametrize("workers", ["1", "2"])
def test_shutdown_ends_live_reads_with_control_event(workers: str, node: Server, tmp_path: Path) -> None:
    server = make_gateway(node, tmp_path, "--workers", workers, "--sse-lifetime", "1h")
    with running(server):
        pids = ReadyLine(server).pids
        url = server.stream("s") + "?offset=-1&live=sse"
        with contextlib.ExitStack() as stack:
            reads = []
            for _ in range(4):
                response = stack.enter_context(httpx.stream("GET", url, timeout=STOP_TIMEOUT_S))
                lines = response.iter_text()
                received = next(lines)
                while '"upToDate":true' not in received:
                    received += next(lines)
                reads.append(lines)
            assert server.process is not None
            os.kill(server.process.pid, signal.SIGTERM)
            for lines in reads:
                assert "event: control" in "".join(lines), "the response must end with a control event"
            assert server.process.wait() == 0
    wait_for_exit(pids)
    assert server.process.stderr.count("draining") >= int(workers)


def test_second_signal_exits_immediately(tmp_path: Path, node: Server) -> None:
    server = make_gateway(node, tmp_path, "--workers", "2")
    process = server.start()
    pids = ReadyLine(server).pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    os.kill(process.pid, signal.SIGTERM)
    wait_until(
        lambda: "draining; a second signal exits immediately" in process.stderr, "the gateway did not start draining"
    )
    os.kill(process.pid, signal.SIGTERM)
    try:
        assert process.wait() == 1
    finally:
        for pid in pids:
            kill(pid)
    wait_for_exit(pids)
