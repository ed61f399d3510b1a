"""Outages, slow links, exhausted quotas and shutdowns."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import httpx
import pytest

from durable_streams_client import tokens
from tests.contract.harness import FRONTENDS, KEY, LANGUAGES, Backend, Page, assert_error, new_id, running_backend
from tests.support.server_process import LOOPBACK, Server, free_ports, running_server, wait_until

pytestmark = pytest.mark.integration

SLOW_LINK_BYTES_PER_S = 150_000


def poll_path(page: Page, chat_id: str) -> str:
    """Return the path of the poll with which an idle page waits for a change."""
    history = page.request("GET", f"/{chat_id}").json()
    if page.frontend == "ai-sdk":
        return f"/{chat_id}/changes?after={history['responseId']}"
    return f"/{chat_id}/events?idle=true&offset={history['offset']}"


def test_unavailable_cluster_gets_503(page: Page) -> None:
    address = f"{LOOPBACK}:{free_ports(1)[0]}"
    page = replace(page, cluster={"url": f"http://{address}", "grpc": address, "timeoutSeconds": 0.1})
    responses = [page.request("GET"), page.request("GET", "/c"), page.request("DELETE", "/c")]
    responses += [page.send("c", [page.question("Hi")]), page.stop("c", "0" * 32)]
    for response in responses:
        assert_error(response, 503, "The chat storage is unavailable. Try again.", retry_after="1")
    assert len(page.errors()) == len(responses)
    assert page.calls("generate") == []


@contextlib.asynccontextmanager
async def slow_link(port: int) -> AsyncIterator[str]:
    """Yield the URL of a proxy that limits the upload rate of each connection."""
    tasks = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, byte_cost_s: float) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(16_384):
                await asyncio.sleep(len(data) * byte_cost_s)
                writer.write(data)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(LOOPBACK, port)
        tasks.append(asyncio.create_task(copy(reader, node_writer, 1 / SLOW_LINK_BYTES_PER_S)))
        tasks.append(asyncio.create_task(copy(node_reader, writer, 0)))

    server = await asyncio.start_server(connect, LOOPBACK, 0)
    try:
        yield f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()


async def test_stores_large_message_over_slow_link(backends: dict[str, Backend], node: Server) -> None:
    """The upload takes six seconds, which exceeds the lease. The four backends run at once to save time."""
    text = "x" * (6 * SLOW_LINK_BYTES_PER_S)

    def send(page: Page) -> str:
        return str(page.complete("c", [page.question(text)], script=page.answer("Hello"))["status"])

    async with slow_link(node.ports["http"]) as url:
        # Over gRPC, the renewals of the lease would wait behind the upload, in the buffers of the same connection.
        cluster = {"url": url, "grpc": url, "leaseSeconds": 5}
        pages = [Page(backend, frontend, cluster=cluster) for backend in backends.values() for frontend in FRONTENDS]
        statuses = await asyncio.gather(*(asyncio.to_thread(send, page) for page in pages))
        for page in pages:
            await asyncio.to_thread(page.call, "close")
    assert statuses == ["finished"] * len(pages)


@pytest.fixture(scope="module")
def small_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("quota") / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[tenants]\nstored-bytes = 8192\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as server:
        yield server


def exhaust_quota(node: Server, tenant: str) -> None:
    with httpx.Client(headers={"Authorization": f"Bearer {tokens.mint(KEY, all='tenants/')}"}) as http:
        for exponent in reversed(range(13)):  # These sizes fill the quota to the last byte.
            http.put(node.stream(f"tenants/{tenant}/{exponent}"), content=bytes(1 << exponent))


def test_exhausted_quota_rejects_messages_but_not_stop(page: Page, small_node: Server) -> None:
    page = replace(page, cluster={"url": small_node.url, "grpc": f"{LOOPBACK}:{small_node.ports['grpc']}"})
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=new_id()))
    wait_until(lambda: "Hello" in str(page.call("messages", "c")), "the answer was not stored")
    exhaust_quota(small_node, page.tenant)
    assert_error(page.send("other", [page.question("Hi")]), 413, "The storage quota is exhausted.")
    assert page.stop("c").status_code == 204
    assert page.wait_for("onFinish")[0]["status"] == "stopped"
    page.call("close")


def test_stop_of_failed_answer_succeeds_with_exhausted_quota(backend: Backend, small_node: Server) -> None:
    cluster = {"url": small_node.url, "grpc": f"{LOOPBACK}:{small_node.ports['grpc']}"}
    page = Page(backend, "ai-sdk", cluster={**cluster, "name": new_id()})  # Another test closes the shared handler.
    page.complete("c", [page.question("Hi")], script=[*page.answer("Hello"), {"throw": "overloaded"}])
    exhaust_quota(small_node, page.tenant)
    assert page.stop("c").status_code == 204
    page.call("close")


def test_stop_of_failed_answer_succeeds_if_its_record_is_too_large(backend: Backend) -> None:
    with running_server("--in-memory", max_append_bytes="64KiB") as node:
        page = Page(backend, "ai-sdk", cluster={"url": node.url, "grpc": f"{LOOPBACK}:{node.ports['grpc']}"})
        gate = new_id()
        first, second = (page.tool_chunks("x" * 40_000) for _ in range(2))
        page.start("c", [page.question("Hi")], script=[*first, {"wait": gate}, *second, {"throw": "overloaded"}])
        wait_until(lambda: "output-available" in str(page.call("messages", "c")), "the result was not stored")
        backend.open_gate(gate)
        page.wait_for("onFinish")
        assert page.stop("c").status_code == 204
        page.call("close")


def test_close_ends_polls_refuses_messages_and_waits_for_answers(page: Page) -> None:
    page = replace(page, cluster={"name": new_id()})  # The page gets a handler of its own.
    gate = new_id()
    page.start("c", [page.question("Hi")], script=page.answer("Hello", gate=gate))
    idle_path = poll_path(page, "idle")
    with ThreadPoolExecutor() as pool:
        polling = pool.submit(page.request, "GET", idle_path)
        closing = pool.submit(page.call, "close")
        assert polling.result().status_code in (200, 204, 503)  # The poll may arrive after the close.
        for response in (page.send("d", [page.question("Hi")]), page.request("GET", idle_path)):
            assert_error(response, 503, "The server is shutting down. Try again.")
        assert not closing.done()
        page.backend.open_gate(gate)
        closing.result()
    assert [call["status"] for call in page.calls("onFinish")] == ["finished"]


@pytest.mark.parametrize("language", LANGUAGES)
def test_sigterm_with_open_page_waits_for_on_finish(node: Server, language: str) -> None:
    with running_backend(language, node) as backend, ThreadPoolExecutor() as pool:
        pages = [Page(backend, frontend) for frontend in FRONTENDS]
        polls = [pool.submit(page.request, "GET", poll_path(page, "idle")) for page in pages]
        for page in pages:
            page.start("c", [page.question("Hi")], script=page.answer("Hello", gate="gate"))
        with contextlib.closing(pages[0].request("GET", "/c/stream", stream=True)):
            os.kill(backend.process.pid, signal.SIGTERM)
            for poll in polls:
                poll.exception(timeout=10)  # A poll that the shutdown did not end would take 15 seconds.
            backend.open_gate("gate")
            backend.process.wait()
        for page in pages:
            assert [call["status"] for call in page.calls("onFinish")] == ["finished"]
