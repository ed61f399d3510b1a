"""The HTTP admin API of three nodes and a gateway without authentication: outages, and attacks from Chromium."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.e2e.three_nodes import NODE_NAMES, three_node_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, expose, running, running_server, wait_until

pytestmark = pytest.mark.nightly(part="browser")

STATUS = "/v1/admin/status"
TRANSFER = "/v1/admin/transfer-leadership"
TIMEOUT_S = 30
RESOLVER_RULES = f"--host-resolver-rules=MAP *.test {LOOPBACK}, MAP *.internal {LOOPBACK}"
REQUESTS = """(async (base) => {
    const send = (path, init) => fetch(base + path, init).then((response) => response.status, () => "blocked");
    const post = {method: "POST", body: "{}"};
    return {
        stream: await send("/v1/stream/s", {method: "PUT"}).then((status) => status < 300),
        status: await send("/v1/admin/status"),
        transfer: await send("/v1/admin/transfer-leadership", {...post, headers: {"content-type": "application/json"}}),
        simple: await send("/v1/admin/transfer-leadership", {...post, mode: "no-cors"}),
    };
})"""
STREAM_REQUESTS = """(async (base) => {
    const send = (path, init) => fetch(`${base}/v1/stream/${path}`, init).then((response) => response.status);
    const follow = (body) => send("?live=sse", {method: "POST", body: JSON.stringify(body)});
    return {
        create: await send("mine", {method: "PUT", body: "a"}),
        append: await send("mine", {method: "POST", body: "b"}),
        read: await send("mine"),
        follow: await follow({streams: [{url: "mine"}]}),
        delete: await send("mine", {method: "DELETE"}),
        list: await send(""),
        followPrefix: await follow({prefixes: [{url: ""}]}),
        deleteAll: await send("__ds/prefix?all=true", {method: "DELETE"}),
    };
})"""
SUBMIT_FORM = """((action) => {
    const form = Object.assign(document.createElement("form"), {method: "POST", enctype: "text/plain", action});
    document.body.appendChild(form).submit();
})"""


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[dict[str, Server]]:
    with three_node_cluster(tmp_path) as nodes:
        targets = [f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values()]
        with running(GatewayServer(tmp_path / "gateway", targets)) as gateway:
            yield {**nodes, "gateway": gateway}


def get_shard(server: Server) -> Any:
    return httpx.get(server.url + STATUS, timeout=TIMEOUT_S).raise_for_status().json()["shards"][0]


def count_posts(server: Server) -> int:
    lines = httpx.get(f"{server.ops_url}/metrics").text.splitlines()
    return sum(int(float(line.split()[-1])) for line in lines if 'http_requests_total{method="POST"' in line)


async def open_page(browser: Browser, url: str) -> Tab:
    tab = await browser.open_tab()
    await tab.navigate(url)
    await tab.wait_until(f"location.href === {url!r} && document.readyState === 'complete'")
    return tab


def test_transfers_leadership_and_reports_status_without_a_quorum(servers: dict[str, Server]) -> None:
    for entry, transferee in (("n1", "n2"), ("gateway", "n3")):
        response = httpx.post(servers[entry].url + TRANSFER, json={"to": transferee}, timeout=TIMEOUT_S)
        assert response.status_code == 200, response.text
        wait_until(lambda name=transferee: get_shard(servers["gateway"])["leader"] == name, "the leader did not change")
    assert httpx.post(servers["gateway"].url + TRANSFER, json={"to": "n9"}, timeout=TIMEOUT_S).status_code == 409

    servers["n3"].kill()
    assert servers["n2"].process is not None
    os.kill(servers["n2"].process.pid, signal.SIGSTOP)
    wait_until(lambda: get_shard(servers["n1"])["leader"] is None, "n1 still reports a leader")
    assert httpx.post(servers["n1"].url + TRANSFER, json={}, timeout=TIMEOUT_S).status_code == 503

    gateway = servers["gateway"]
    wait_until(lambda: httpx.get(gateway.url + STATUS, timeout=TIMEOUT_S).is_success, "the gateway reached no node")
    for name in ("n1", "gateway"):
        shard = get_shard(servers[name])
        assert {each["node"]: each["reachable"] for each in shard["members"]} == {n: n == "n1" for n in NODE_NAMES}
        assert not shard["leaderConfirmed"]


async def test_other_websites_cannot_administer_the_cluster(servers: dict[str, Server], tmp_path: Path) -> None:
    async def attack(browser: Browser, server: Server, other_origin: str) -> None:
        # Chromium sends Sec-Fetch-Site to a loopback URL, but only Origin to any other plain HTTP URL.
        rebound_url = server.url.replace(LOOPBACK, "evil.test")
        private_url = server.url.replace(LOOPBACK, "node.internal")
        for page_origin, target in (
            (other_origin, server.url),
            (other_origin.replace(LOOPBACK, "a.test"), private_url),
        ):
            posts = count_posts(server)
            tab = await open_page(browser, f"{page_origin}/blank.html")
            results = await tab.evaluate(f"{REQUESTS}({target!r})")
            is_local = page_origin == other_origin
            assert results == {"stream": is_local, "status": "blocked", "transfer": "blocked", "simple": "blocked"}
            await tab.evaluate(f"{SUBMIT_FORM}({target + TRANSFER!r})")
            await tab.wait_until("document.body?.innerText.includes('pages of other origins')")
            assert count_posts(server) == posts + 3, "each attack reached the server"

        # After DNS rebinding, the attacker's script runs in an origin whose name resolves to the server.
        tab = await open_page(browser, f"{rebound_url}/openapi.json")
        assert await tab.evaluate(f"{REQUESTS}('')") == {"stream": False, "status": 403, "transfer": 403, "simple": 403}

    with serve_pages(Reports()) as other_origin:
        async with running_browser(tmp_path, RESOLVER_RULES) as browser:
            before = get_shard(servers["n1"])
            for name in ("n1", "gateway"):
                await attack(browser, servers[name], other_origin)
            assert get_shard(servers["n1"])["term"] == before["term"]

            tab = await open_page(browser, f"{servers['n1'].url}/openapi.json")
            results = await tab.evaluate(f"{REQUESTS}('')")
            assert results == {"stream": True, "status": 200, "transfer": 200, "simple": 400}
            assert get_shard(servers["n1"])["term"] > before["term"]


@pytest.mark.parametrize("origins", ["auto", "*"])
async def test_other_websites_can_use_streams_only_with_the_wildcard(origins: str, tmp_path: Path) -> None:
    named = {"create": 201, "append": 204, "read": 200, "follow": 200, "delete": 204}
    bulk = ("list", "followPrefix", "deleteAll")
    foreign = named if origins == "*" else dict.fromkeys(named, 403)
    with running_server(cors_origins=origins) as server, serve_pages(Reports()) as local_origin:
        async with running_browser(tmp_path, RESOLVER_RULES) as browser:
            # Chromium sends Sec-Fetch-Site only to the first of these URLs.
            for target in (server.url, server.url.replace(LOOPBACK, "node.internal")):
                tab = await open_page(browser, f"{local_origin.replace(LOOPBACK, 'evil.test')}/blank.html")
                assert await tab.evaluate(f"{STREAM_REQUESTS}({target!r})") == foreign | dict.fromkeys(bulk, 403)

            tab = await open_page(browser, f"{server.url.replace(LOOPBACK, 'evil.test')}/openapi.json")
            assert await tab.evaluate(f"{STREAM_REQUESTS}('')") == dict.fromkeys([*named, *bulk], 403)

            tab = await open_page(browser, f"{local_origin}/blank.html")
            assert await tab.evaluate(f"{STREAM_REQUESTS}({server.url!r})") == named | dict.fromkeys(bulk, 200)


async def test_page_on_unknown_name_cannot_read_from_a_container_with_any_headers(tmp_path: Path) -> None:
    read = "((headers) => fetch('/v1/stream/', {headers}).then((response) => response.status))"
    disguises = [
        {},
        {"accept-language": ""},
        {"accept-language": "*", "user-agent": "Deno/2.9.6", "accept-encoding": "gzip,br", "sec-fetch-mode": "cors"},
        {"range": "bytes=0-"},
    ]
    with running(expose(Server(tmp_path, ["--in-memory"]))) as server:
        async with running_browser(tmp_path, RESOLVER_RULES) as browser:
            for host, status in (("evil.test", 403), ("node.internal", 200), (LOOPBACK, 200)):
                tab = await open_page(browser, f"{server.url.replace(LOOPBACK, host)}/openapi.json")
                for headers in disguises:
                    assert await tab.evaluate(f"{read}({headers!r})") == status, (host, headers)


async def test_only_local_pages_can_embed_a_stream_but_any_page_can_link_to_it(tmp_path: Path) -> None:
    image = '<svg xmlns="http://www.w3.org/2000/svg" width="1" height="1"/>'
    no_referrer = '<meta name="referrer" content="no-referrer">'
    load_image = "((src) => Object.assign(new Image(), {src}).decode().then(() => true, () => false))"
    with running_server() as server, serve_pages(Reports()) as local_origin:
        async with httpx.AsyncClient(base_url=server.stream("")) as client:
            await client.put("image", content=image, headers={"content-type": "image/svg+xml"})
            await client.put("text", content="hello", headers={"content-type": "text/plain"})
        async with running_browser(tmp_path, RESOLVER_RULES) as browser:
            for host, is_loaded in (("localhost", True), ("evil.test", False)):
                tab = await open_page(browser, f"{local_origin.replace(LOOPBACK, host)}/blank.html")
                # Chromium sends Sec-Fetch-Site only to the first of these hosts.
                for target in (LOOPBACK, "node.internal"):
                    url = server.stream("image").replace(LOOPBACK, target)
                    assert await tab.evaluate(f"{load_image}({url!r})") == is_loaded, (host, target)
            for host, is_loaded in ((LOOPBACK, True), ("evil.test", False)):
                tab = await open_page(browser, f"{local_origin.replace(LOOPBACK, host)}/blank.html")
                await tab.evaluate(f"document.head.innerHTML = {no_referrer!r}")
                assert await tab.evaluate(f"{load_image}({server.stream('image') + '?offset=-1'!r})") == is_loaded, host
            await tab.evaluate(f"location.href = {server.stream('text')!r}")
            # A stream's document is sandboxed, so it cannot run the timers of ``wait_until``.
            async with asyncio.timeout(TIMEOUT_S):
                text = ""
                while text != "hello":
                    with contextlib.suppress(AssertionError):  # The navigation has interrupted the script.
                        text = await tab.evaluate("document.body?.innerText ?? ''")
