"""One document, ten people with browsers' library and two agents: nodes die, all leave and come back, and all agree.

``YJS_SEEDS=50`` plays so many times in Node and in Chromium, each ``YJS_SECONDS`` long; with ``YJS_MERGES=1000`` a node
merges so often that is killed all the time. One and a few are enough to see that nothing is amiss.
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
from tests.e2e import browsing
from tests.e2e.three import NAMES, start, three
from tests.support import npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="browser")

SEEDS = range(1, 1 + int(os.environ.get("YJS_SEEDS", "1")))
SECONDS = float(os.environ.get("YJS_SECONDS", "15"))
MERGES = int(os.environ.get("YJS_MERGES", "50"))
PEOPLE = 10
WRITERS, LONG = 8, 5_000
"""Of documents that are merged while the node dies, and how many letters each of these gets."""
CALM_S = 3.0
"""Between a node's start and the death of the next one."""
SCRIPT = Path(__file__).parent / "yjs_people.mjs"
LIMIT_S = 300.0
"""After the time that they write for."""
People = Callable[[dict[str, Any]], dict[str, Any]]
"""Are told what ``yjs_people.mjs`` takes."""


class Agent:
    """Writes words, also while its gateway is away."""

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
            mine.get("over", type=Map)[self.name] = True
            await provider.synced()


@contextlib.contextmanager
def dying(servers: dict[str, Server], seed: int) -> Iterator[list[str]]:
    """One node after the other is killed and started again; which."""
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
    """Nobody reaches it, in the middle of the time."""
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.stop)
    await asyncio.sleep(SECONDS / 3)
    await asyncio.to_thread(gateway.start)


async def play(people: People, gateways: list[GatewayServer], seed: int, doc: str) -> int:
    """All of them at once, and everybody comes to the same; how many words there are."""
    agents = [Agent(name, gateway) for name, gateway in zip(("Ada", "Grace"), gateways, strict=True)]
    told = {"doc": doc, "people": PEOPLE, "agents": len(agents), "seconds": SECONDS, "seed": seed}
    result, *_ = await asyncio.gather(
        asyncio.to_thread(people, told), *(each.work(doc) for each in agents), away(gateways[1])
    )
    lacking = [sorted(set(result["written"]) - set(json.loads(view)[1]))[:9] for view in result["views"]]
    assert len(result["views"]) == 1, f"what each of them lacks, at first: {lacking}; {result['errors'][:9]}"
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
    """Three nodes that merge early. The official client gives up when a response is cut off, as by a node that dies."""
    with three(folder, {name: Merging(folder / name) for name in NAMES}) as servers, contextlib.ExitStack() as stack:
        targets = [f"{LOOPBACK}:{each.ports['grpc']}" for each in servers.values()]
        gateways = [GatewayServer(folder / name, targets, more) for name in ("gateway", "other gateway")]
        for gateway in gateways:
            stack.enter_context(running(gateway))
        yield servers, gateways


def play_all(people: People, servers: dict[str, Server], gateways: list[GatewayServer], where: str) -> None:
    """One seed after the other, each with a document of its own."""
    for seed in SEEDS:
        with dying(servers, seed) as killed:
            words = asyncio.run(play(people, gateways, seed, f"{where}-{seed}"))
        merges = sum(each.process.errors.count("compacted document") for each in servers.values() if each.process)
        print(f"{where}, seed {seed}: {words} words of 12; killed: {' '.join(killed)}; merged so far: {merges}")


def test_in_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with cluster(tmp_path) as (servers, gateways), capsys.disabled():
        urls = [f"{gateways[0].url}/v1/yjs/test"]

        def people(told: dict[str, Any]) -> dict[str, Any]:
            said = npm.run_script(SCRIPT, [json.dumps(told | {"urls": urls})], SECONDS + LIMIT_S)
            result: dict[str, Any] = json.loads(said.splitlines()[-1])
            return result

        play_all(people, servers, gateways, "node")


def test_in_a_browser(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    reports: browsing.Reports = queue.SimpleQueue()
    # A browser has six connections to a host at most, and each of them takes two. When one leaves, the official client
    # may open another one, to which nobody listens: the server has to end it before there is room for anything else.
    brief = cluster(tmp_path, "--sse-lifetime", "5s")
    with brief as (servers, gateways), browsing.pages(reports) as pages, capsys.disabled():
        urls = [f"http://*.people.test:{gateways[0].ports['http']}/v1/yjs/test"]

        def people(told: dict[str, Any]) -> dict[str, Any]:
            page = f"{pages}/yjs.html#{quote(json.dumps(told | {'urls': urls}))}"
            with browsing.browser(page, tmp_path, f"--host-resolver-rules=MAP *.people.test {LOOPBACK}"):
                return reports.get(timeout=SECONDS + LIMIT_S)

        play_all(people, servers, gateways, "browser")


def test_killed_while_it_merges(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Many short documents are merged all the time, and the node dies all the time: what was acknowledged is there.

    Short: the more there is, the more has to come until they are merged again.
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
                    time.sleep(0.02)  # A client's pause: the server is dead, or starting.

    def merges() -> int:
        return (tmp_path / "stderr.log").read_text(errors="replace").count("compacted document")

    server.start()
    threads = [threading.Thread(target=write, args=[number]) for number in range(1, 1 + WRITERS)]
    killed = 0
    try:
        for thread in threads:
            thread.start()
        while merges() < MERGES and all(thread.is_alive() for thread in threads):
            time.sleep(random.uniform(0.2, 3.0))  # It dies at any moment.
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
        print(f"\n{merges()} merges, killed {killed} times")


def stored(client: httpx.Client, url: str, body: bytes) -> bool:
    """Whether it is known that it is."""
    try:
        answer = client.post(url, content=body)
        if answer.status_code == 404:
            client.put(url)
    except httpx.TransportError:
        return False
    return answer.status_code == 204
