"""Tests of a node with a low open file limit. It caps connections so that the store always has descriptors."""

import contextlib
import http.client
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.server_process import LOOPBACK, NotReadyError, Server, running, running_server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

LOW_FILE_LIMIT = 1024
"""A common default in shells and containers."""
TEXT = {"content-type": "text/plain"}


class LimitedServer(Server):
    """A node with low soft and hard limits on open files."""

    def __init__(self, folder: Path, max_files: int, *arguments: str) -> None:
        super().__init__(folder, arguments)
        self.max_files = max_files

    def command(self) -> list[str]:
        return ["sh", "-c", f'ulimit -n {self.max_files} && exec "$@"', "sh", *super().command()]


@pytest.fixture
def clients() -> Iterator[list[http.client.HTTPConnection]]:
    """Raise this process's open file limit, and yield a list of connections to close after the test."""
    original_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (original_limits[1], original_limits[1]))
    opened: list[http.client.HTTPConnection] = []
    yield opened
    for client in opened:
        client.close()
    resource.setrlimit(resource.RLIMIT_NOFILE, original_limits)


def connect(server: Server, clients: list[http.client.HTTPConnection]) -> http.client.HTTPConnection:
    client = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)
    client.connect()
    clients.append(client)
    return client


def send_request(client: http.client.HTTPConnection, method: str, body: bytes = b"") -> int:
    client.request(method, "/v1/stream/s", body, TEXT)
    response = client.getresponse()
    response.read()
    return response.status


def rejects_connection(server: Server) -> bool:
    """Return whether a new connection gets 503 or is closed immediately."""
    client = http.client.HTTPConnection(LOOPBACK, server.ports["http"], timeout=30)
    with contextlib.closing(client):
        try:
            return send_request(client, "HEAD") == 503
        except http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError:
            return True


def open_descriptors(pid: int) -> list[int]:
    return [int(name) for name in os.listdir(f"/proc/{pid}/fd")]


def test_rejects_excess_connections_and_keeps_serving(
    tmp_path: Path, clients: list[http.client.HTTPConnection]
) -> None:
    with running(LimitedServer(tmp_path, LOW_FILE_LIMIT)) as server:
        assert server.process is not None
        assert "max_connections=142 configured_connections=10000" in server.process.stderr
        writer = connect(server, clients)
        assert send_request(writer, "PUT") == 201
        reader = connect(server, clients)
        reader.request("GET", "/v1/stream/s?offset=-1&live=sse")
        events = reader.getresponse()
        for _ in range(142 - 2):
            assert send_request(connect(server, clients), "HEAD") == 200
        for number in range(1200):  # More than the open file limit.
            assert rejects_connection(server)
            if number % 100 == 0:
                assert send_request(writer, "POST", b"%d\n" % number) == 204
        received = b""
        while b"data:1100\n" not in received:
            received += events.readline()
        assert len(open_descriptors(server.process.pid)) < LOW_FILE_LIMIT
        for client in clients:
            client.close()
        wait_until(lambda: not rejects_connection(server), "the node did not resume accepting connections")
        assert "failed to accept" not in server.process.stderr


def test_fails_to_start_if_file_limit_is_too_low(tmp_path: Path) -> None:
    server = LimitedServer(tmp_path, 800)
    process = server.launch()
    with pytest.raises(NotReadyError):
        process.wait_ready()
    assert process.wait() == 2
    assert "raise the limit to 12104 (ulimit -n in a shell, LimitNOFILE= in a systemd unit)" in process.stderr
    assert not (tmp_path / "data").exists()


def test_descriptor_exhaustion_delays_only_new_connections(
    clients: list[http.client.HTTPConnection],
) -> None:
    """The connection cap normally prevents this, but ENFILE or a limit that is lowered at run time can cause it."""
    with running_server("--in-memory") as server:
        assert server.process is not None
        process = server.process
        pid = process.pid
        original_limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        established = connect(server, clients)
        assert send_request(established, "PUT") == 201
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (max(open_descriptors(pid)) + 1 + 5, original_limits[1]))
        queued = [connect(server, clients) for _ in range(100)]
        for client in queued:
            client.request("HEAD", "/v1/stream/s")
        errors: list[str] = []

        def has_logged_accept_failure() -> bool:
            assert send_request(established, "POST", b"x") == 204
            errors[:] = [line for line in process.stderr.splitlines() if "accept" in line]
            return bool(errors)

        wait_until(has_logged_accept_failure, "the node did not log the accept failure")
        for _ in range(1000):
            assert send_request(established, "POST", b"x") == 204
        assert has_logged_accept_failure()
        assert [line.partition("WARNING ")[2] for line in errors] == [
            "net.listener: failed to accept connections; retrying while they wait in the backlog "
            'listener=http error="Too many open files"'
        ]
        resource.prlimit(pid, resource.RLIMIT_NOFILE, original_limits)
        for client in queued:
            assert client.getresponse().status == 200
        assert send_request(established, "DELETE") == 204
