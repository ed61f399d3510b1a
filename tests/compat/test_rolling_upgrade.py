"""Nodes and gateways of two builds with different formats never serve different data."""

import contextlib
import itertools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli.main import main
from durable_streams_cluster.replica.state_hash import WINDOW_ENTRIES
from tests.compat.builds import FORCED_SEQ, NEXT_LEVEL, Build, build_with_new_level, build_without_new_level
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running, wait_until

pytestmark = pytest.mark.nightly(part="upgrade")

TEXT = {"content-type": "text/plain"}
STREAM = "log"


class Switchable(Server):
    """A process that runs this build or, if ``build`` is set, another one."""

    build: Build | None = None

    def environment(self) -> dict[str, str]:
        environment = super().environment()
        if self.build is not None:
            environment["PYTHONPATH"] = f"{self.build.folder}{os.pathsep}{environment['PYTHONPATH']}"
        return environment

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.running

    @property
    def log(self) -> str:
        return self.process.stderr if self.process is not None else ""


class Gateway(Switchable, GatewayServer):
    """A gateway that runs either build."""


class Deployment:
    """Three nodes and a gateway, with the history of the appends to one stream."""

    def __init__(self, folder: Path, http: httpx.Client) -> None:
        self.nodes = [Switchable(folder / name, node=name) for name in ("n1", "n2", "n3")]
        members = ",".join(f"{node.settings['node']}={LOOPBACK}:{node.ports['peer']}" for node in self.nodes)
        for node in self.nodes:
            node.settings["initial_cluster"] = members
        self.gateway = Gateway(folder / "gateway", [f"{LOOPBACK}:{node.ports['grpc']}" for node in self.nodes])
        self.servers = [*self.nodes, self.gateway]
        self.acknowledged: list[str] = []
        self.rejected: list[str] = []
        self._http = http
        self._numbers = itertools.count()

    def start(self) -> None:
        for process in [node.launch() for node in self.nodes]:
            process.wait_ready()
        self.gateway.start()
        for server in self.servers:
            self.wait_ready(server)
        self._http.put(self.nodes[0].stream(STREAM), headers=TEXT).raise_for_status()
        assert self.append(self.nodes[0], seq="1").is_success

    def read_status(self, server: Server) -> str:
        """Return the verbose readiness report, or an empty string if the server is not ready."""
        with contextlib.suppress(httpx.TransportError):
            response = self._http.get(f"{server.ops_url}/readyz?verbose")
            if response.is_success:
                return response.text
        return ""

    def wait_ready(self, server: Switchable) -> None:
        wait_until(lambda: bool(self.read_status(server)), lambda: server.log)

    def restart(self, server: Switchable, build: Build | None) -> None:
        if server.is_running:
            assert server.stop() == 0, server.log
        server.build = build
        server.start()
        self.wait_ready(server)

    def elect(self, leader: Switchable) -> None:
        """Transfer the leadership to a node."""

        def is_leader() -> bool:
            self._http.post(f"{leader.url}/v1/admin/transfer-leadership", json={"to": leader.settings["node"]})
            return "leader: leader in term" in self.read_status(leader)

        wait_until(is_leader, "the leadership was not transferred")

    def append(self, server: Server, seq: str | None = None) -> httpx.Response:
        """Append a unique line, and record the outcome if it is known."""
        line = f"{'plain' if seq is None else 'seq'}-{next(self._numbers)}"
        headers = TEXT if seq is None else TEXT | {"stream-seq": seq}
        response = self._http.post(server.stream(STREAM), headers=headers, content=f"{line}\n")
        if response.is_success:
            self.acknowledged.append(line)
        elif response.status_code == 409 or "not stored" in response.text or "nothing was stored" in response.text:
            self.rejected.append(line)
        return response

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Append through all servers in turn while the block runs."""
        is_done = threading.Event()

        def write() -> None:
            for server in itertools.cycle(self.servers):
                if is_done.wait(0.005):
                    return
                with contextlib.suppress(httpx.TransportError):
                    self.append(server)

        with ThreadPoolExecutor(1) as executor:
            writer = executor.submit(write)
            try:
                yield
            finally:
                is_done.set()
                writer.result()

    def wait_for_state_hash(self) -> None:
        """Wait until every node has applied a whole window of entries. This needs ``writing``."""
        target = len(self.acknowledged) + 2 * WINDOW_ENTRIES
        wait_until(lambda: len(self.acknowledged) >= target, "the writes have stopped")

    def check(self, *, may_stop: Switchable | None = None) -> None:
        """Assert that all servers serve the same history, with every acknowledged write and no rejected one."""
        acknowledged = list(self.acknowledged)
        histories = []
        for server in self.servers:
            lines = self._read(server)
            assert lines is not None or server is may_stop, server.log
            if lines is not None:
                histories.append(lines)
            assert "state hash mismatch" not in server.log
        longest = max(histories, key=len)
        for lines in histories:
            assert lines == longest[: len(lines)], "two servers serve different data"
            assert len(set(lines)) == len(lines)
            assert set(acknowledged) <= set(lines)
            assert set(lines).isdisjoint(list(self.rejected))

    def _read(self, server: Switchable) -> list[str] | None:
        """Return the lines of the stream, or None if the server has stopped."""
        histories: list[list[str]] = []

        def has_answered() -> bool:
            with contextlib.suppress(httpx.TransportError):
                response = self._http.get(server.stream(STREAM))
                if response.is_success:
                    histories.append(response.text.splitlines())
            return bool(histories) or not server.is_running

        wait_until(has_answered, lambda: server.log)
        return histories[0] if histories else None


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with httpx.Client(timeout=60) as http:
        deployment = Deployment(tmp_path, http)
        try:
            deployment.start()
            yield deployment
        finally:
            for server in deployment.servers:
                if server.is_running:
                    server.kill()


def assert_refused(response: httpx.Response, reason: str) -> None:
    assert response.status_code == 503, response.text
    assert response.json()["error"]["code"] == "upgrade_incomplete"
    assert reason in response.text


def test_rolling_upgrade_and_rollback(deployment: Deployment, tmp_path: Path) -> None:
    build = build_with_new_level(tmp_path / "build")
    nodes = deployment.nodes
    gateway = deployment.gateway

    def switch(server: Switchable, new_build: Build | None) -> None:
        deployment.restart(server, new_build)
        deployment.wait_for_state_hash()
        deployment.check()

    with deployment.writing():
        switch(gateway, build)
        assert_refused(deployment.append(gateway, FORCED_SEQ), "has the format of a newer version")
        for node in nodes:
            switch(node, build)
            assert_refused(deployment.append(node, FORCED_SEQ), f"needs feature level {NEXT_LEVEL}")
            deployment.elect(node)
        assert_refused(deployment.append(gateway, FORCED_SEQ), f"needs feature level {NEXT_LEVEL}")
        for server in deployment.servers:
            switch(server, None)

        build.replace("replica/feature_level.py", "ROLLBACK_WINDOW_MS = 3_600_000", "ROLLBACK_WINDOW_MS = 0")
        for node in nodes:
            switch(node, build)

    for node in nodes:
        wait_until(lambda node=node: deployment.append(node, FORCED_SEQ).is_success, "the level did not rise")
    with deployment.writing():
        deployment.wait_for_state_hash()
        deployment.check()  # The gateway is still the older build.
        switch(gateway, build)
    assert deployment.append(gateway, FORCED_SEQ).is_success

    nodes[0].stop()
    nodes[0].build = None
    assert nodes[0].launch().wait() != 0
    assert f"specifies data format {NEXT_LEVEL}" in nodes[0].log
    deployment.restart(nodes[0], build)
    deployment.check()


def test_older_leader_refuses_writes_of_build_without_new_level(deployment: Deployment, tmp_path: Path) -> None:
    build = build_without_new_level(tmp_path / "build")
    newer, leader, _ = deployment.nodes
    with deployment.writing():
        for server in (newer, deployment.gateway):
            deployment.restart(server, build)
            deployment.elect(leader)
            assert_refused(deployment.append(server, FORCED_SEQ), "has the format of a newer version")
            deployment.check()
        for server in (newer, deployment.gateway):
            deployment.restart(server, None)
        deployment.wait_for_state_hash()
        deployment.check()


def test_older_follower_stops_at_entry_of_build_without_new_level(deployment: Deployment, tmp_path: Path) -> None:
    """Regression: the follower ignored the field, rejected an acknowledged write, and served different data."""
    build = build_without_new_level(tmp_path / "build")
    leader, follower, older = deployment.nodes
    deployment.restart(leader, build)
    deployment.restart(follower, build)
    deployment.restart(deployment.gateway, build)
    deployment.elect(leader)
    assert deployment.append(leader, FORCED_SEQ).is_success
    deployment.check(may_stop=older)
    assert not older.is_running
    assert "a newer version wrote it" in older.log

    with deployment.writing():
        deployment.restart(older, build)
        deployment.wait_for_state_hash()
        deployment.check()
    assert "corrupt" not in older.log


def test_older_build_restores_backup_from_rollback_window(tmp_path: Path) -> None:
    """Regression: a backup required the level of the build that created it, and not the level of its data."""
    node = Switchable(tmp_path / "original", node="n1")
    backup = str(tmp_path / "backup")
    with running(node):
        httpx.put(node.stream(STREAM), headers=TEXT, content="older,", timeout=60).raise_for_status()
    node.build = build_with_new_level(tmp_path / "build")
    with running(node):
        httpx.post(node.stream(STREAM), headers=TEXT, content="newer", timeout=60).raise_for_status()
        assert main(["admin", "backup", "create", backup, "--target", f"{LOOPBACK}:{node.ports['grpc']}"], {}) == 0

    restored = Server(tmp_path / "restored", node="n1")
    assert main(["admin", "restore", backup, str(restored.folder / "data"), "--node", "n1"], {}) == 0
    with running(restored):
        assert httpx.get(restored.stream(STREAM), timeout=60).text == "older,newer"
