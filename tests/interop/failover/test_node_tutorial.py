"""The backend and the page of docs/tutorials/node.md in Chromium, behind nginx and two gateways, while servers fail."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.devtools import running_browser
from tests.e2e.model_calls import ModelCall, ask, click, running_model
from tests.interop.failover import faults
from tests.interop.failover.deployment import Deployment, running_deployment
from tests.interop.failover.test_own_connection import count_pending_proposals
from tests.support import doc_blocks, npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ROOT, Process, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="failover")

TUTORIAL = "docs/tutorials/node.md"
PROJECT = Path(__file__).with_name("node_tutorial")
SILENCE_S = 30
LEASE_S = 5
"""Shorter than the default, so that the silence outlasts the lease, and the answer of a killed backend fails soon."""


class Application:
    """The tutorial's backend, its page and their deployment."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.deployment: Deployment = stack.enter_context(running_deployment(folder))
        self.gateways = self.deployment.start_gateways(2, self.deployment.nodes)
        nginx_url = self.deployment.start_nginx(self.gateways)
        port, self.model_port = free_ports(2)
        self.url = f"http://{LOOPBACK}:{port}/"

        self._directory = stack.enter_context(npm.workspace(project=PROJECT))
        for name in ("server.js", "page.jsx"):
            code = doc_blocks.read_file(TUTORIAL, name)
            code = code.replace("8000", str(port)).replace("http://127.0.0.1:4437", nginx_url)
            code = code.replace("createChatHandler({", f"createChatHandler({{ leaseSeconds: {LEASE_S},")
            (self._directory / name).write_text(code)
        self._env = npm.environment() | {
            "OPENAI_BASE_URL": f"http://{LOOPBACK}:{self.model_port}",
            "OPENAI_API_KEY": "none",
            "NODE_EXTRA_CA_CERTS": str(self.deployment.certificate),
        }
        (build,) = re.findall(r"^npx (esbuild .*\n.*index\.html)$", (ROOT / TUTORIAL).read_text(), re.MULTILINE)
        subprocess.run(["sh", "-ec", f"../node_modules/.bin/{build}"], cwd=self._directory, env=self._env, check=True)
        self._log = folder / "backend.log"
        self._stack = stack

    def start_backend(self) -> Process:
        backend = Process([*npm.commands()[0], "server.js"], self._env, self._directory, self._log)
        self._stack.callback(backend.kill)
        backend.wait_ready()
        return backend


@pytest.fixture
def application(tmp_path: Path) -> Iterator[Application]:
    with contextlib.ExitStack() as stack:
        yield Application(tmp_path, stack)


async def kill_during_write(deployment: Deployment, call: ModelCall, gateway: GatewayServer | None = None) -> None:
    """Kill a gateway, or else the leader, while the leader holds an unacknowledged write."""
    leader = await asyncio.to_thread(deployment.leader, 0)
    with faults.paused(deployment.other_members(leader)):
        call.send_tokens()
        await asyncio.to_thread(wait_until, lambda: count_pending_proposals(leader) > 0, "no write reached the leader")
        (gateway or leader).kill()


async def test_answers_stay_exact_or_show_an_error(application: Application, tmp_path: Path) -> None:
    deployment = application.deployment
    backend = await asyncio.to_thread(application.start_backend)
    async with running_model(application.model_port, ".assistant") as calls, running_browser(tmp_path) as browser:
        tab = await browser.open_tab(application.url)
        call = await ask(tab, calls)

        # Each gateway is killed once, because either can hold the backend's read and its write.
        for gateway in application.gateways:
            await kill_during_write(deployment, call, gateway)
            await call.continue_in(tab)
            await asyncio.to_thread(gateway.start)
        await kill_during_write(deployment, call)
        await call.continue_in(tab)
        await asyncio.sleep(SILENCE_S)
        await call.continue_in(tab)

        other_tab = await browser.open_tab(application.url)
        await call.wait_until_shown(other_tab)
        await click(other_tab, "Stop")
        await call.wait_until_cancelled()
        await call.wait_until_shown(tab)

        for signal_number in (signal.SIGINT, signal.SIGTERM):
            call = await ask(tab, calls)
            os.kill(backend.pid, signal_number)
            await call.continue_in(tab)
            call.finish()
            assert await asyncio.to_thread(backend.wait) == 0
            backend = await asyncio.to_thread(application.start_backend)
            new_tab = await browser.open_tab(application.url)
            await call.wait_until_shown(new_tab)

        call = await ask(tab, calls)
        backend.kill()
        await asyncio.to_thread(application.start_backend)
        await call.wait_until_shown(tab, error="The answer was interrupted.")
