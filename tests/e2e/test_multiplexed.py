"""One Chromium tab follows many streams over HTTP/1.1, through cut connections, token expiry and a leader kill."""

import contextlib
import itertools
import json
import select
import socket
import socketserver
import statistics
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import httpx
import pytest

from durable_streams_client import tokens
from durable_streams_proto.slots import SlotMap
from tests.e2e.chromium import TIMEOUT_S, Reports, launch_browser, serve_pages
from tests.e2e.console.harness import SIGNING_KEY, write_auth_file
from tests.support.cluster_process import LocalCluster, kill, running_interactively
from tests.support.server_process import LOOPBACK, wait_until

pytestmark = pytest.mark.nightly(part="browser")

CHATS = [f"chats/{number}" for number in range(200)]
SHARDS = 2
CUTS = 20
EXPIRIES = 2


@dataclass
class Network:
    """The state that the proxies of all nodes share."""

    is_down: bool = False
    should_cut: bool = False
    """Whether to cut the multiplexed response in the middle of its next chunk of messages."""
    cuts: int = 0
    multiplexed_requests: int = 0
    plain_live_requests: int = 0
    followed: set[socket.socket] = field(default_factory=set)
    """The connections that carry a multiplexed read."""

    def relay(self, browser: socket.socket, node: socket.socket) -> None:
        while not self.is_down:
            for source in select.select([browser, node], [], [], 0.05)[0]:
                if not (chunk := source.recv(1 << 16)):
                    return
                if source is browser:
                    self._record_request(browser, chunk.partition(b"\r\n")[0])
                elif b"event: data" in chunk and self.should_cut:
                    self.should_cut = False
                    browser.sendall(chunk[: len(chunk) * (self.cuts + 1) // (CUTS + 1)])
                    self.cuts += 1
                    return
                (node if source is browser else browser).sendall(chunk)

    def _record_request(self, browser: socket.socket, line: bytes) -> None:
        if line.startswith(b"POST /v1/stream/?live=sse"):
            self.multiplexed_requests += 1
            self.followed.add(browser)
        elif line.startswith(b"GET ") and b"live=" in line:
            self.plain_live_requests += 1


@contextlib.contextmanager
def running_proxy(url: str, network: Network) -> Iterator[str]:
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, urlsplit(url).port)) as node:
                network.relay(self.request, node)
            network.followed.discard(self.request)

    with socketserver.ThreadingTCPServer((LOOPBACK, 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://{LOOPBACK}:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def append(http: httpx.Client, path: str, number: int, message: object) -> None:
    """Append a stream's message with this number exactly once, retrying while its shard has no leader."""
    headers = {"producer-id": "p", "producer-epoch": "0", "producer-seq": str(number)}
    wait_until(lambda: http.post(path, headers=headers, content=json.dumps(message)).is_success, "the append failed")


def test_tab_receives_every_message_once_on_one_connection(tmp_path: Path) -> None:
    assert {SlotMap.even(SHARDS).shard_of(path) for path in CHATS} == set(range(SHARDS))
    cluster = LocalCluster(tmp_path, shards=SHARDS, auth_file=str(write_auth_file(tmp_path)))
    network = Network()
    reports = Reports()
    page_tokens: list[str] = []

    def mint_page_token() -> str:
        # The server accepts a token for another 10 seconds.
        ttl_s = 1 if len(page_tokens) < EXPIRIES else 3600
        page_tokens.append(tokens.mint(SIGNING_KEY, all="*", ttl_s=ttl_s))
        return page_tokens[-1]

    with contextlib.ExitStack() as stack:
        stack.enter_context(running_interactively(cluster))
        headers = {"authorization": f"Bearer {tokens.mint(SIGNING_KEY, all='*')}"}
        http = stack.enter_context(httpx.Client(headers={**headers, "content-type": "application/json"}, timeout=30))
        http.base_url = httpx.URL(f"{cluster.url}/v1/stream/")
        pool = stack.enter_context(ThreadPoolExecutor(8))
        for response in pool.map(http.put, [*CHATS, "state", "runs/deleted"]):
            response.raise_for_status()
        origins = [stack.enter_context(running_proxy(url, network)) for url in cluster.urls]
        page = stack.enter_context(serve_pages(reports, mint_page_token))
        query = urlencode({"origin": origins, "chats": len(CHATS), "runs": 3}, doseq=True)
        stack.enter_context(launch_browser(f"{page}/multiplexed.html?{query}", tmp_path))
        assert reports.get(timeout=TIMEOUT_S) == {"isReady": True}
        requests_at_start = network.multiplexed_requests
        http.put("runs/connected", content="[1,2]").raise_for_status()

        for number in itertools.count():
            network.should_cut = number < CUTS
            if number == CUTS // 4:
                network.is_down = True
                wait_until(lambda: not network.followed, "the page is still connected")
                http.put("runs/disconnected", content="[1,2]").raise_for_status()
                http.delete("runs/deleted").raise_for_status()
                network.is_down = False
            if number == CUTS // 2:
                leader = cluster.leader()
                survivor = cluster.urls[cluster.names.index(leader) - 1]
                http.base_url = httpx.URL(f"{survivor}/v1/stream/")
                for shard in range(SHARDS):
                    kill(cluster.shard_pids(shard)[leader])
            row = {"type": "round", "key": str(number), "value": {"id": str(number)}}
            append(http, "state", number, {**row, "headers": {"operation": "insert"}})
            list(pool.map(lambda path, n=number: append(http, path, n, n), CHATS))  # type: ignore[misc]
            wait_until(lambda: not network.should_cut, "the page did not reconnect")
            if number >= CUTS and len(page_tokens) > EXPIRIES:
                break

        for path in ("runs/connected", "runs/disconnected"):
            append(http, path, 0, 3)
        wait_until(lambda: len(network.followed) == 1, "the reads do not share one connection")
        closing = {"stream-closed": "true"}
        for response in pool.map(lambda path: http.post(path, headers=closing), CHATS):
            response.raise_for_status()
        for path in ("runs/connected", "runs/disconnected"):
            http.post(path, headers=closing).raise_for_status()
        result = reports.get(timeout=TIMEOUT_S)

    assert "error" not in result, result["error"]
    durations_ms = result["durationsMs"]
    print(
        f"{sum(map(len, result['chats']))} messages, {network.cuts} cuts, {len(page_tokens)} tokens, "
        f"{network.multiplexed_requests} multiplexed requests ({requests_at_start} until the page was ready); "
        f"{len(durations_ms)} ordinary requests: median {statistics.median(durations_ms):.0f} ms, "
        f"maximum {max(durations_ms):.0f} ms"
    )
    assert result["chats"] == [list(range(number + 1))] * len(CHATS)
    assert result["runs"] == {
        "runs/connected": ["created", 1, 2, 3, "closed"],
        "runs/disconnected": ["created", 1, 2, 3, "closed"],
        "runs/deleted": ["created", "deleted"],
    }
    assert (network.cuts, network.plain_live_requests) == (CUTS, 0)
