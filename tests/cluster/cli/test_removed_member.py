"""Tests for a node that keeps running after its removal: it rejects requests with 503 and shuts down at once."""

import contextlib
import socket
import threading
from pathlib import Path

import httpx
import pytest

from tests.cluster.cli.test_admin import admin
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.integration

TEXT = {"content-type": "text/plain"}


def reports_removal(server: Server) -> bool:
    step = f"to let it join again, keep {server.folder}/data and start it with a new --data-dir and --join"
    return f"its data is kept. Next step: stop this node; {step}" in get_readiness(server)


def is_listening(server: Server) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, server.ports["http"])):
        return True
    return False


def assert_rejects_requests(server: Server) -> None:
    wait_until(lambda: is_listening(server), "the HTTP listener did not open")
    for response in (
        httpx.get(server.stream("s"), timeout=20),
        httpx.put(server.stream("t"), headers=TEXT, timeout=20),
        httpx.post(server.stream("s"), headers=TEXT, content="x", timeout=20),
        httpx.get(server.stream("s"), params={"offset": "now", "live": "long-poll"}, timeout=20),
    ):
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        assert "this node was removed from its cluster" in response.json()["error"]["message"]


def read_sse(server: Server, sse_lines: list[str], connected: threading.Event) -> None:
    """Collect the lines of an SSE response until it ends."""
    with httpx.stream("GET", server.stream("s"), params={"offset": "now", "live": "sse"}, timeout=60) as response:
        for line in response.iter_lines():
            sse_lines.append(line)
            connected.set()


def test_removed_member_rejects_requests_and_can_rejoin_empty(tmp_path: Path) -> None:
    with three_node_cluster(tmp_path) as servers:
        wait_until(
            lambda: any("leader: leader" in get_readiness(server) for server in servers.values()),
            "no leader was elected",
        )
        removed = next(server for server in servers.values() if "leader: follower" in get_readiness(server))
        name = next(name for name, server in servers.items() if server is removed)
        others = [server for server in servers.values() if server is not removed]
        httpx.put(removed.stream("s"), headers=TEXT, content="1;").raise_for_status()
        sse_lines: list[str] = []
        connected = threading.Event()
        reader = threading.Thread(target=read_sse, args=(removed, sse_lines, connected))
        reader.start()
        assert connected.wait(20)

        admin([f"{LOOPBACK}:{server.ports['grpc']}" for server in others], "remove", name)
        wait_until(lambda: reports_removal(removed), "the node did not report its removal")
        assert httpx.get(f"{removed.ops_url}/readyz").status_code == 503
        assert httpx.get(f"{removed.ops_url}/livez").status_code == 200, "removal must not trigger a restart"
        assert_rejects_requests(removed)
        reader.join(20)
        assert not reader.is_alive(), "the live read must end"
        assert [line for line in sse_lines if line.startswith("event: ")][-1] == "event: control"
        assert httpx.post(others[0].stream("s"), headers=TEXT, content="2;").status_code == 204
        assert removed.process is not None
        assert removed.process.stderr.count("this node was removed from the cluster; ") == 1
        assert removed.stop() == 0

        # Restarted on its old directory, the node reports its removal again and keeps its data.
        process = removed.launch()
        wait_until(lambda: reports_removal(removed), "the node did not report its removal")
        assert_rejects_requests(removed)
        assert process.terminate() == 0
        assert not any(line.startswith("ready ") for line in process.stdout_lines), (
            "a removed node must not become ready"
        )
        assert (removed.folder / "data" / "identity").exists()

        # With an empty directory, the node can rejoin.
        (removed.folder / "data").rename(removed.folder / "kept")
        removed.arguments = ["--node", name, "--join", f"{LOOPBACK}:{others[0].ports['peer']}"]
        start_servers(removed)
        assert httpx.get(removed.stream("s")).text == "1;2;"
        for server in servers.values():
            assert server.stop() == 0
