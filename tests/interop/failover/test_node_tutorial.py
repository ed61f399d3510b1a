"""The backend and the page of docs/tutorials/node.md in Chromium, behind nginx and two gateways, while servers fail."""

import asyncio
import contextlib
import itertools
import re
import secrets
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from aiohttp import web

from tests.e2e.devtools import Browser, Tab, running_browser
from tests.interop.failover import faults
from tests.interop.failover.deployment import Deployment, running_deployment
from tests.interop.failover.test_own_connection import count_pending_proposals
from tests.support import doc_blocks, fake_llm, npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, ROOT, Process, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="failover")

TUTORIAL = "docs/tutorials/node.md"
PROJECT = Path(__file__).with_name("node_tutorial")
SILENCE_S = 30
ANSWER = "[...document.querySelectorAll('.assistant')].at(-1)?.textContent"
ALERT = "document.querySelector('[role=alert]')?.textContent"
FINISH = b'data: {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}\n\n' + fake_llm.END


class ModelCall:
    """A model call whose tokens the test sends."""

    def __init__(self, token_numbers: Iterator[int]) -> None:
        self._token_numbers = token_numbers
        self.text = ""
        self.events: asyncio.Queue[bytes] = asyncio.Queue()
        self.ended = asyncio.Event()

    def send_tokens(self) -> None:
        for number in itertools.islice(self._token_numbers, 3):
            self.text += f"t{number} "
            self.events.put_nowait(fake_llm.event(number))

    async def wait_until_shown(self, tab: Tab) -> None:
        await tab.wait_until(f"{ANSWER} === {self.text!r} || {ALERT}")
        assert await tab.evaluate(f"[{ANSWER}, {ALERT}]") == [self.text, ""]

    async def continue_in(self, tab: Tab) -> None:
        self.send_tokens()
        await self.wait_until_shown(tab)


@contextlib.asynccontextmanager
async def running_model(port: int) -> AsyncIterator[asyncio.Queue[ModelCall]]:
    calls: asyncio.Queue[ModelCall] = asyncio.Queue()
    token_numbers = itertools.count()  # No two answers have the same text.

    async def complete(request: web.Request) -> web.StreamResponse:
        call = ModelCall(token_numbers)
        calls.put_nowait(call)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        try:
            await response.prepare(request)
            while (event := await call.events.get()) != FINISH:
                await response.write(event)
            await response.write(FINISH)
        finally:
            call.ended.set()
        return response

    app = web.Application()
    app.router.add_post("/chat/completions", complete)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1)
    await runner.setup()
    await web.TCPSite(runner, LOOPBACK, port).start()
    try:
        yield calls
    finally:
        await runner.cleanup()


class Application:
    """The tutorial's backend, its page and their deployment."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        key = secrets.token_hex(32)
        auth_file = folder / "auth.toml"
        auth_file.touch(0o600)
        auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
        self.deployment: Deployment = stack.enter_context(running_deployment(folder, auth_file=auth_file))
        self.gateways = self.deployment.start_gateways(2, self.deployment.nodes, ["--auth-file", str(auth_file)])
        nginx_url = self.deployment.start_nginx(self.gateways)
        port, self.model_port = free_ports(2)
        self.url = f"http://{LOOPBACK}:{port}/"

        directory = stack.enter_context(npm.workspace(project=PROJECT))
        for name in ("server.js", "page.jsx"):
            code = doc_blocks.read_file(TUTORIAL, name)
            code = code.replace("8000", str(port)).replace("http://127.0.0.1:4437", nginx_url)
            (directory / name).write_text(code)
        env = npm.environment() | {
            "SIGNING_KEY": key,
            "OPENAI_BASE_URL": f"http://{LOOPBACK}:{self.model_port}",
            "OPENAI_API_KEY": "none",
            "NODE_EXTRA_CA_CERTS": str(self.deployment.certificate),
        }
        (build,) = re.findall(r"^npx (esbuild .*\n.*index\.html)$", (ROOT / TUTORIAL).read_text(), re.MULTILINE)
        subprocess.run(["sh", "-ec", f"../node_modules/.bin/{build}"], cwd=directory, env=env, check=True)
        self.backend = Process([*npm.commands()[0], "server.js"], env, directory, folder / "backend.log")
        stack.callback(self.backend.kill)
        self.backend.wait_ready()


@pytest.fixture
def application(tmp_path: Path) -> Iterator[Application]:
    with contextlib.ExitStack() as stack:
        yield Application(tmp_path, stack)


async def click(tab: Tab, label: str, **fields: str) -> None:
    button = f"[...document.querySelectorAll('button')].find((button) => button.textContent === {label!r})"
    await tab.wait_until(button)
    for name, value in fields.items():
        await tab.evaluate(f"document.querySelector('[name={name}]').value = {value!r}")
    await tab.evaluate(f"{button}.click()")


async def ask(tab: Tab, calls: asyncio.Queue[ModelCall]) -> ModelCall:
    await click(tab, "Send", text="Hello")
    call = await asyncio.wait_for(calls.get(), READY_TIMEOUT_S)
    await call.continue_in(tab)
    return call


async def kill_during_write(deployment: Deployment, call: ModelCall, gateway: GatewayServer | None = None) -> None:
    """Kill a gateway, or else the leader, while the leader holds an unacknowledged write."""
    leader = await asyncio.to_thread(deployment.leader, 0)
    with faults.paused(deployment.other_members(leader)):
        call.send_tokens()
        await asyncio.to_thread(wait_until, lambda: count_pending_proposals(leader) > 0, "no write reached the leader")
        (gateway or leader).kill()


async def check_logout(browser: Browser, tab: Tab, url: str, calls: asyncio.Queue[ModelCall]) -> None:
    call = await ask(tab, calls)
    other_tab = await browser.open_tab(url)
    await call.wait_until_shown(other_tab)
    await click(tab, "Log out")
    await other_tab.wait_until(ALERT)
    await click(tab, "Log in", user="bob", password="builder")
    await tab.wait_until("document.querySelector('[name=text]')")
    assert await tab.evaluate(ANSWER) is None


def test_backend_has_at_most_60_lines() -> None:
    assert len(doc_blocks.read_file(TUTORIAL, "server.js").splitlines()) <= 60


async def test_answers_stay_exact_or_show_an_error(application: Application, tmp_path: Path) -> None:
    deployment = application.deployment
    async with (
        running_model(application.model_port) as calls,
        running_browser(tmp_path, "--ignore-certificate-errors") as browser,
    ):
        tab = await browser.open_tab(application.url)
        await click(tab, "Log in", user="alice", password="wonderland")
        call = await ask(tab, calls)

        # Each gateway is killed once, because either can hold the page's read and the backend's write.
        for gateway in application.gateways:
            await kill_during_write(deployment, call, gateway)
            await call.continue_in(tab)
            await asyncio.to_thread(gateway.start)
        await kill_during_write(deployment, call)
        await call.continue_in(tab)
        await asyncio.sleep(SILENCE_S)
        await call.continue_in(tab)
        call.events.put_nowait(FINISH)
        stale_tab = tab
        tab = await browser.open_tab(application.url)
        await call.wait_until_shown(tab)

        call = await ask(tab, calls)
        await click(stale_tab, "Send", text="Hello")
        await stale_tab.wait_until(f"{ALERT}.includes('The chat has changed')")
        await click(tab, "Stop")
        await asyncio.wait_for(call.ended.wait(), READY_TIMEOUT_S)
        await call.wait_until_shown(tab)

        await check_logout(browser, tab, application.url, calls)

        call = await ask(tab, calls)
        application.backend.kill()
        killed_at = time.monotonic()
        await tab.wait_until(ALERT)
        print(f"the page showed the error {time.monotonic() - killed_at:.1f} s after the kill")
        assert await tab.evaluate(f"[{ANSWER}, {ALERT}]") == [call.text, "The answer was interrupted."]
