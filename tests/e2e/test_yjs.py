"""Yjs convergence tests: ten editors (official provider) and two agents share a document while nodes are killed.

The clients also disconnect and reconnect. For a long run, raise these variables:

- ``YJS_SEEDS``: the number of runs in Node.js and in Chromium (default 1, long run 50).
- ``YJS_SECONDS``: the duration of each run (default 15).
- ``YJS_MERGES``: the number of compactions in the crash test (default 50, long run 1000).
"""

import asyncio
import contextlib
import json
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from pycrdt import Array, Doc, Map, Text

from durable_streams_client.yjs import YjsDocument, YjsProvider
from durable_streams_proto.lib0 import frame, split
from tests.client.yjs.writers import Writer, contents
from tests.cluster.features.yjs.harness import CompactingServer
from tests.e2e import chromium
from tests.e2e.three_nodes import NODE_NAMES, start_servers, three_node_cluster
from tests.support import npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="browser")

SEEDS = range(1, 1 + int(os.environ.get("YJS_SEEDS", "1")))
SECONDS = float(os.environ.get("YJS_SECONDS", "15"))
COMPACTIONS = int(os.environ.get("YJS_MERGES", "50"))
EDITORS = 10
WRITERS = 8
DOCUMENT_LENGTH = 5_000
"""The number of concurrent writers in the crash test, and the length in characters that each document reaches."""
KILL_INTERVAL_S = 3.0
"""Delay between restarting one node and killing the next."""
SCRIPT = Path(__file__).parent / "yjs_editors.mjs"
TIMEOUT_S = 300.0
"""Time allowed for convergence after the editing period."""
RunEditors = Callable[[dict[str, Any]], dict[str, Any]]
"""A function that runs ``yjs_editors.mjs`` with the given options and returns its result."""


class Agent:
    """An SDK client that keeps appending words, even while its gateway is down."""

    def __init__(self, name: str, gateway: Server) -> None:
        self.name = name
        self.url = gateway.url
        self.written = list[str]()

    async def edit(self, doc: str) -> None:
        random = Random(self.name)
        ydoc = Doc[Any]()
        words = ydoc.get("words", type=Array)
        async with YjsProvider(ydoc, f"{self.url}/v1/yjs/test", doc) as provider:
            deadline = asyncio.get_running_loop().time() + SECONDS
            while asyncio.get_running_loop().time() < deadline:
                self.written.append(f"{self.name}.{len(self.written)}")
                words.append(self.written[-1])
                await asyncio.sleep(random.uniform(0.01, 0.1))
            ydoc.get("finished", type=Map)[self.name] = True
            await provider.wait_synced()


@contextlib.contextmanager
def killing_nodes(servers: dict[str, Server], seed: int) -> Iterator[list[str]]:
    """Keep killing and restarting random nodes, and yield the list of killed nodes."""
    random = Random(seed)
    stopped = threading.Event()
    killed = list[str]()

    def run() -> None:
        while not stopped.wait(KILL_INTERVAL_S):
            name = random.choice(NODE_NAMES)
            killed.append(name)
            servers[name].kill()
            start_servers(servers[name])

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield killed
    finally:
        stopped.set()
        thread.join()


async def interrupt_gateway(gateway: Server) -> None:
    """Stop the gateway for the middle third of the run."""
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.stop)
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.start)


async def run_scenario(run_editors: RunEditors, gateways: list[GatewayServer], seed: int, doc: str) -> int:
    """Run the editors and agents concurrently, assert that they converge, and return the number of words."""
    agents = [Agent(name, gateway) for name, gateway in zip(("Ada", "Grace"), gateways, strict=True)]
    options = {"doc": doc, "editorCount": EDITORS, "agentCount": len(agents), "seconds": SECONDS, "seed": seed}
    result, *_ = await asyncio.gather(
        asyncio.to_thread(run_editors, options), *(agent.edit(doc) for agent in agents), interrupt_gateway(gateways[1])
    )
    missing = [sorted(set(result["written"]) - set(json.loads(view)[1]))[:9] for view in result["views"]]
    assert len(result["views"]) == 1, f"views diverged; first missing words: {missing}; {result['errors'][:9]}"
    text, words, last = json.loads(result["views"][0])
    written = [*result["written"], *(word for agent in agents for word in agent.written)]
    assert sorted(words) == sorted(written), result["errors"][:9]
    async with YjsDocument(f"{gateways[0].url}/v1/yjs/test", doc) as document:
        stored_doc = await document.read()
    assert (str(stored_doc.get("text", type=Text)), list(stored_doc.get("words", type=Array))) == (text, words)
    assert stored_doc.get("last", type=Map).to_py() == dict(last)
    return len(words)


@contextlib.contextmanager
def yjs_cluster(directory: Path, *gateway_args: str) -> Iterator[tuple[dict[str, Server], list[GatewayServer]]]:
    """Start three nodes with a low compaction threshold, and two gateways.

    The gateways are needed because the official client fails permanently if a killed node truncates a response.
    """
    with (
        three_node_cluster(directory, {name: CompactingServer(directory / name) for name in NODE_NAMES}) as servers,
        contextlib.ExitStack() as stack,
    ):
        targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        gateways = [GatewayServer(directory / name, targets, gateway_args) for name in ("gateway", "other gateway")]
        for gateway in gateways:
            stack.enter_context(running(gateway))
        yield servers, gateways


def run_all_seeds(
    run_editors: RunEditors, servers: dict[str, Server], gateways: list[GatewayServer], runtime: str
) -> None:
    """Run each seed on its own document."""
    for seed in SEEDS:
        with killing_nodes(servers, seed) as killed:
            words = asyncio.run(run_scenario(run_editors, gateways, seed, f"{runtime}-{seed}"))
        compactions = sum(
            server.process.stderr.count("compacted document") for server in servers.values() if server.process
        )
        print(
            f"{runtime}, seed {seed}: {words} words from 12 clients; killed: {' '.join(killed)}; "
            f"compactions: {compactions}"
        )


def test_editors_converge_in_nodejs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with yjs_cluster(tmp_path) as (servers, gateways), capsys.disabled():
        urls = [f"{gateways[0].url}/v1/yjs/test"]

        def run_editors(options: dict[str, Any]) -> dict[str, Any]:
            output = npm.run_script(SCRIPT, [json.dumps(options | {"urls": urls})], timeout_s=SECONDS + TIMEOUT_S)
            result: dict[str, Any] = json.loads(output.splitlines()[-1])
            return result

        run_all_seeds(run_editors, servers, gateways, "node")


def test_editors_converge_in_browser(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    reports: chromium.Reports = queue.SimpleQueue()
    # A browser opens at most six connections per host, and each editor uses two. On disconnect, the official client may
    # leak another one, which blocks further requests until the server closes it.
    short_sse_cluster = yjs_cluster(tmp_path, "--sse-lifetime", "5s")
    with short_sse_cluster as (servers, gateways), chromium.serve_pages(reports) as origin, capsys.disabled():
        urls = [f"http://*.editors.internal:{gateways[0].ports['http']}/v1/yjs/test"]

        def run_editors(options: dict[str, Any]) -> dict[str, Any]:
            page = f"{origin}/yjs.html#{quote(json.dumps(options | {'urls': urls}))}"
            with chromium.launch_browser(page, tmp_path, f"--host-resolver-rules=MAP *.editors.internal {LOOPBACK}"):
                return reports.get(timeout=SECONDS + TIMEOUT_S)

        run_all_seeds(run_editors, servers, gateways, "browser")


def test_crash_during_compaction_loses_no_updates(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Acknowledged updates survive when the node is killed repeatedly during compactions.

    The documents are short because the amount of new data that triggers a compaction grows with the document's size.
    """
    random = Random(1)
    stopped = threading.Event()
    server = CompactingServer(tmp_path)
    written: dict[str, Writer] = {}

    def write(number: int) -> None:
        while not stopped.is_set():
            write_document(str(number))
            number += WRITERS

    def write_document(name: str) -> None:
        updates = list[bytes]()
        rng = Random(name)
        url = f"{server.url}/v1/yjs/test/docs/{name}"
        writer = written[name] = Writer(int(name), updates)
        with httpx.Client(timeout=5) as client:
            while not stopped.is_set() and len(str(writer.text)) < DOCUMENT_LENGTH:
                writer.text.insert(rng.randrange(len(str(writer.text)) + 1), "".join(rng.choices("abcdef", k=100)))
                if rng.random() < 0.3 and len(str(writer.text)) > 150:
                    del writer.text[50:150]
                body = b"".join(map(frame, updates))
                updates[:] = []
                while not try_append(client, url, body):
                    time.sleep(0.02)  # Back off while the server is down or starting.

    def count_compactions() -> int:
        return (tmp_path / "stderr.log").read_text(errors="replace").count("compacted document")

    server.start()
    threads = [threading.Thread(target=write, args=[number]) for number in range(1, 1 + WRITERS)]
    killed = 0
    try:
        for thread in threads:
            thread.start()
        while count_compactions() < COMPACTIONS and all(thread.is_alive() for thread in threads):
            time.sleep(random.uniform(0.2, 3.0))  # Kill the server at a random time.
            server.kill()
            server.start()
            killed += 1
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
    for name, writer in written.items():
        reader = Writer(0, [])
        reader.apply(split(httpx.get(f"{server.url}/v1/yjs/test/docs/{name}?offset=-1").content))
        assert contents(reader.doc) == contents(writer.doc)
    assert server.stop() == 0
    with capsys.disabled():
        print(f"\n{count_compactions()} compactions, killed {killed} times")


def try_append(client: httpx.Client, url: str, body: bytes) -> bool:
    """Send an update and return whether it was acknowledged. Create the document if it does not exist."""
    try:
        response = client.post(url, content=body)
        if response.status_code == 404:
            client.put(url)
    except httpx.TransportError:
        return False
    return response.status_code == 204
