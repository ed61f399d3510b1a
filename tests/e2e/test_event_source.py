"""A plain ``EventSource`` in Chromium, through broken connections and the loss of the leader."""

import contextlib
import itertools
import re
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from urllib.parse import urlencode

import httpx
import pytest

from tests.e2e.chromium import TIMEOUT_S, Reports, launch_browser, serve_pages
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.server_process import LOOPBACK, Server, wait_until

pytestmark = pytest.mark.nightly(part="browser")

MESSAGES = 1000
ROUND_MESSAGES = 50
JSON = {"content-type": "application/json"}


class CuttingProxy(socketserver.ThreadingTCPServer):
    """A round-robin proxy that cuts each response shortly after its first data event, or inside that event."""

    daemon_threads = True

    def __init__(self, ports: Sequence[int]) -> None:
        super().__init__((LOOPBACK, 0), socketserver.BaseRequestHandler)
        self._ports = itertools.cycle(ports)
        self._rng = Random(1)
        self.cuts = 0
        self.responses: list[bytearray] = []
        """The bytes that the browser has received on each connection."""

    def has_relayed(self, text: bytes) -> bool:
        return any(text in response for response in self.responses)

    def finish_request(self, request: socket.socket, _address: object) -> None:  # type: ignore[override]
        with contextlib.suppress(OSError), request.makefile("rb") as lines:
            head = b"".join(itertools.takewhile(bytes.strip, lines))  # type: ignore[arg-type]
            if head:
                with socket.create_connection((LOOPBACK, next(self._ports))) as node:
                    node.sendall(re.sub(rb"(?i)connection:.*\n", b"", head) + b"Connection: close\r\n\r\n")
                    self._relay(node, request)

    def _relay(self, node: socket.socket, browser: socket.socket) -> None:
        self.responses.append(relayed := bytearray())
        # Inside the event's ID, before its last line feed, between the events, inside the control event, or later.
        overshoot = self._rng.choice([-20, -1, 0, 0, 40, 400, 4000])
        while chunk := node.recv(1 << 16):
            data_event = re.search(rb"(?s)event: data\n.*?\n\n", relayed + chunk)
            allowed = chunk[: data_event.end() + overshoot - len(relayed)] if data_event else chunk
            browser.sendall(allowed)
            relayed += allowed
            if allowed != chunk:
                self.cuts += 1
                return


@contextlib.contextmanager
def running_proxy(servers: Sequence[Server]) -> Iterator[CuttingProxy]:
    with CuttingProxy([server.ports["http"] for server in servers]) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


def append(http: httpx.Client, url: str, number: int) -> None:
    """Append a number exactly once, retrying while the cluster has no leader."""
    headers = {**JSON, "producer-id": "p", "producer-epoch": "0", "producer-seq": str(number)}
    wait_until(lambda: http.post(url, headers=headers, content=str(number)).is_success, "the append failed")


@pytest.mark.parametrize("offset", ["-1", "now"])
def test_receives_each_message_once_through_reconnects_and_leader_kill(offset: str, tmp_path: Path) -> None:
    reports = Reports()
    with (
        three_node_cluster(tmp_path) as nodes,
        running_proxy(list(nodes.values())) as proxy,
        serve_pages(reports) as origin,
        httpx.Client(timeout=30) as http,
    ):
        http.put(nodes["n1"].stream("chat"), headers=JSON, content="-1").raise_for_status()
        leader = next(node for node in nodes.values() if "leader: leader in term" in get_readiness(node))
        survivor, follower = (node for node in nodes.values() if node is not leader)
        url = survivor.stream("chat")
        source_url = f"http://{LOOPBACK}:{proxy.server_address[1]}/v1/stream/chat?offset={offset}&live=sse"
        with launch_browser(f"{origin}/event_source.html?{urlencode({'url': source_url})}", tmp_path):
            wait_until(lambda: proxy.has_relayed(b"\nid:"), "the page did not connect")
            for first in range(0, MESSAGES, ROUND_MESSAGES):
                if first == MESSAGES // 2:
                    # Without a majority, the remaining node has no leader for long enough to refuse a read.
                    leader.kill()
                    follower.kill()
                    wait_until(lambda: proxy.has_relayed(b": status 503"), "no read was refused")
                    start_servers(follower)
                connections = len(proxy.responses)
                for number in range(first, first + ROUND_MESSAGES):
                    append(http, url, number)
                wait_until(lambda n=connections: len(proxy.responses) > n, "the page did not reconnect")  # type: ignore[misc]
            http.post(url, headers={"stream-closed": "true"}).raise_for_status()
            messages = reports.get(timeout=TIMEOUT_S)["messages"]
    print(f"{len(messages)} messages, {len(proxy.responses)} connections, {proxy.cuts} cuts")
    assert messages == list(range(-1 if offset == "-1" else 0, MESSAGES))
    assert proxy.has_relayed(b":closed\n\n")
    assert proxy.responses[-1].startswith(b"HTTP/1.1 204")
