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

from durable_streams_client._internal.lib0 import frame, split
from durable_streams_client.yjs import YjsDocument, YjsProvider
from tests.client.yjs.writers import Writer, seen
from tests.cluster.features.yjs.harness import Merging
from tests.e2e import chromium
from tests.e2e.three_nodes import NAMES, start, three
from tests.support import npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="browser")

SEEDS = range(1, 1 + int(os.environ.get("YJS_SEEDS", "1")))
SECONDS = float(os.environ.get("YJS_SECONDS", "15"))
MERGES = int(os.environ.get("YJS_MERGES", "50"))
PEOPLE = 10
WRITERS, LONG = 8, 5_000
"""The number of concurrent writers in the crash test, and the length in characters that each document reaches."""
CALM_S = 3.0
"""Delay between restarting one node and killing the next."""
SCRIPT = Path(__file__).parent / "yjs_editors.mjs"
LIMIT_S = 300.0
"""Time allowed for convergence after the editing period."""
People = Callable[[dict[str, Any]], dict[str, Any]]
"""A function that runs ``yjs_editors.mjs`` with the given options and returns its result."""


class Agent:
    """An SDK client that keeps appending words, even while its gateway is down."""

    def __init__(self, name: str, gateway: Server) -> None:
        self.name, self.url = name, gateway.url
        self.written = list[str]()

    async def work(self, doc: str) -> None:
        random, mine = Random(self.name), Doc[Any]()
        words = mine.get("words", type=Array)
        async with YjsProvider(mine, f"{self.url}/v1/yjs/test", doc) as provider:
            end = asyncio.get_running_loop().time() + SECONDS
            while asyncio.get_running_loop().time() < end:
                self.written.append(f"{self.name}.{len(self.written)}")
                words.append(self.written[-1])
                await asyncio.sleep(random.uniform(0.01, 0.1))
            mine.get("finished", type=Map)[self.name] = True
            await provider.synced()


@contextlib.contextmanager
def dying(servers: dict[str, Server], seed: int) -> Iterator[list[str]]:
    """Keep killing and restarting random nodes, and yield the list of killed nodes."""
    random, over, killed = Random(seed), threading.Event(), list[str]()

    def run() -> None:
        while not over.wait(CALM_S):
            name = random.choice(NAMES)
            killed.append(name)
            servers[name].kill()
            start(servers[name])

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield killed
    finally:
        over.set()
        thread.join()


async def away(gateway: Server) -> None:
    """Stop the gateway for the middle third of the run."""
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.stop)
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.start)


async def play(people: People, gateways: list[GatewayServer], seed: int, doc: str) -> int:
    """Run the editors and agents concurrently, assert that they converge, and return the number of words."""
    agents = [Agent(name, gateway) for name, gateway in zip(("Ada", "Grace"), gateways, strict=True)]
    told = {"doc": doc, "editorCount": PEOPLE, "agentCount": len(agents), "seconds": SECONDS, "seed": seed}
    result, *_ = await asyncio.gather(
        asyncio.to_thread(people, told), *(agent.work(doc) for agent in agents), away(gateways[1])
    )
    lacking = [sorted(set(result["written"]) - set(json.loads(view)[1]))[:9] for view in result["views"]]
    assert len(result["views"]) == 1, f"views diverged; first missing words: {lacking}; {result['errors'][:9]}"
    text, words, last = json.loads(result["views"][0])
    written = [*result["written"], *(word for agent in agents for word in agent.written)]
    assert sorted(words) == sorted(written), result["errors"][:9]
    async with YjsDocument(f"{gateways[0].url}/v1/yjs/test", doc) as document:
        found = await document.read()
    assert (str(found.get("text", type=Text)), list(found.get("words", type=Array))) == (text, words)
    assert found.get("last", type=Map).to_py() == dict(last)
    return len(words)


@contextlib.contextmanager
def cluster(folder: Path, *more: str) -> Iterator[tuple[dict[str, Server], list[GatewayServer]]]:
    """Start three nodes with a low compaction threshold, and two gateways.

    The gateways are needed because the official client fails permanently if a killed node truncates a response.
    """
    with three(folder, {name: Merging(folder / name) for name in NAMES}) as servers, contextlib.ExitStack() as stack:
        targets = [f"{LOOPBACK}:{each.ports['grpc']}" for each in servers.values()]
        gateways = [GatewayServer(folder / name, targets, more) for name in ("gateway", "other gateway")]
        for gateway in gateways:
            stack.enter_context(running(gateway))
        yield servers, gateways


def play_all(people: People, servers: dict[str, Server], gateways: list[GatewayServer], where: str) -> None:
    """Run each seed on its own document."""
    for seed in SEEDS:
        with dying(servers, seed) as killed:
            words = asyncio.run(play(people, gateways, seed, f"{where}-{seed}"))
        merges = sum(each.process.errors.count("compacted document") for each in servers.values() if each.process)
        print(f"{where}, seed {seed}: {words} words from 12 clients; killed: {' '.join(killed)}; compactions: {merges}")


def test_in_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with cluster(tmp_path) as (servers, gateways), capsys.disabled():
        urls = [f"{gateways[0].url}/v1/yjs/test"]

        def people(told: dict[str, Any]) -> dict[str, Any]:
            said = npm.run_script(SCRIPT, [json.dumps(told | {"urls": urls})], SECONDS + LIMIT_S)
            result: dict[str, Any] = json.loads(said.splitlines()[-1])
            return result

        play_all(people, servers, gateways, "node")


def test_in_a_browser(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    reports: chromium.Reports = queue.SimpleQueue()
    # A browser opens at most six connections per host, and each editor uses two. On disconnect, the official client may
    # leak another one, which blocks further requests until the server closes it.
    brief = cluster(tmp_path, "--sse-lifetime", "5s")
    with brief as (servers, gateways), chromium.pages(reports) as pages, capsys.disabled():
        urls = [f"http://*.editors.test:{gateways[0].ports['http']}/v1/yjs/test"]

        def people(told: dict[str, Any]) -> dict[str, Any]:
            page = f"{pages}/yjs.html#{quote(json.dumps(told | {'urls': urls}))}"
            with chromium.browser(page, tmp_path, f"--host-resolver-rules=MAP *.editors.test {LOOPBACK}"):
                return reports.get(timeout=SECONDS + LIMIT_S)

        play_all(people, servers, gateways, "browser")


def test_killed_while_it_merges(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Acknowledged updates survive when the node is killed repeatedly during compactions.

    The documents are short because the amount of new data that triggers a compaction grows with the document's size.
    """
    random, over, server = Random(1), threading.Event(), Merging(tmp_path)
    written: dict[str, Writer] = {}

    def write(number: int) -> None:
        while not over.is_set():
            write_one(str(number))
            number += WRITERS

    def write_one(name: str) -> None:
        updates, mine, url = list[bytes](), Random(name), f"{server.url}/v1/yjs/test/docs/{name}"
        writer = written[name] = Writer(int(name), updates)
        with httpx.Client(timeout=5) as client:
            while not over.is_set() and len(str(writer.text)) < LONG:
                writer.text.insert(mine.randrange(len(str(writer.text)) + 1), "".join(mine.choices("abcdef", k=100)))
                if mine.random() < 0.3 and len(str(writer.text)) > 150:
                    del writer.text[50:150]
                body, updates[:] = b"".join(map(frame, updates)), []
                while not stored(client, url, body):
                    time.sleep(0.02)  # Back off while the server is down or starting.

    def merges() -> int:
        return (tmp_path / "stderr.log").read_text(errors="replace").count("compacted document")

    server.start()
    threads = [threading.Thread(target=write, args=[number]) for number in range(1, 1 + WRITERS)]
    killed = 0
    try:
        for thread in threads:
            thread.start()
        while merges() < MERGES and all(thread.is_alive() for thread in threads):
            time.sleep(random.uniform(0.2, 3.0))  # Kill the server at a random time.
            server.kill()
            server.start()
            killed += 1
    finally:
        over.set()
        for thread in threads:
            thread.join()
    for name, writer in written.items():
        reader = Writer(0, [])
        reader.hear(split(httpx.get(f"{server.url}/v1/yjs/test/docs/{name}?offset=-1").content))
        assert seen(reader.doc) == seen(writer.doc)
    assert server.stop() == 0
    with capsys.disabled():
        print(f"\n{merges()} compactions, killed {killed} times")


def stored(client: httpx.Client, url: str, body: bytes) -> bool:
    """Send an update and return whether it was acknowledged. Create the document if it does not exist."""
    try:
        answer = client.post(url, content=body)
        if answer.status_code == 404:
            client.put(url)
    except httpx.TransportError:
        return False
    return answer.status_code == 204
