"""The backend and the page of docs/tutorials/ai-chat.md in Chromium."""

import asyncio
import base64
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client.testing import RunningNode
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.e2e.model_calls import ModelCall, click, running_model
from tests.interop.failover.test_node_tutorial import PROJECT
from tests.support import doc_blocks, npm
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    ROOT,
    Process,
    clean_environment,
    free_ports,
    wait_until,
)

pytestmark = pytest.mark.nightly(part="browser")

TUTORIAL = "docs/tutorials/ai-chat.md"
ALERT = "document.querySelector('[role=alert]')?.textContent"
MESSAGES = "[...document.querySelectorAll('.user, .assistant')].map((message) => message.textContent.trim()).join('|')"
LINKS = "[...document.querySelectorAll('nav a')].map((link) => `${link.search} ${link.textContent}`).join('|')"


class Application:
    """The tutorial's backend and its page, on a node without TLS."""

    def __init__(self, folder: Path, node: RunningNode) -> None:
        self._folder = folder
        self._port, self.model_port = free_ports(2)
        self._environment = clean_environment() | {
            "TOKEN": node.mint(all="tenants/"),
            "OPENAI_BASE_URL": f"http://{LOOPBACK}:{self.model_port}",
            "OPENAI_API_KEY": "none",
        }
        program = doc_blocks.read_file(TUTORIAL, "app.py")
        program = program.replace("localhost:4438", node.target).replace('Tls("secure/ca.crt")', "None")
        # A test waits for the lease of a killed backend to expire.
        assert program.count("AiSdkChats(client)") == 1
        program = program.replace("AiSdkChats(client)", "AiSdkChats(client, lease_duration_s=5)")
        (folder / "app.py").write_text(program)
        web = folder / "web"
        web.mkdir()
        (web / "page.jsx").write_text(doc_blocks.read_file(TUTORIAL, "web/page.jsx"))
        (web / "node_modules").symlink_to(npm.packages(PROJECT) / "node_modules")
        (build,) = re.findall(
            r"^web/node_modules/\.bin/esbuild .*\n.*index\.html$", (ROOT / TUTORIAL).read_text(), re.MULTILINE
        )
        subprocess.run(["sh", "-ec", build], cwd=folder, env=npm.environment(), check=True)
        self.start()

    def start(self) -> None:
        (arguments,) = re.findall(r"uvicorn (app:app.*)$", (ROOT / TUTORIAL).read_text(), re.MULTILINE)
        command = [sys.executable, "-m", "uvicorn", *arguments.split(), "--port", str(self._port)]
        log = self._folder / "backend.log"
        log.unlink(missing_ok=True)
        self.backend = Process(command, self._environment, self._folder, log)
        wait_until(lambda: "Uvicorn running" in self.backend.stderr, lambda: self.backend.stderr)

    async def open_page(self, browser: Browser, query: str = "", login: bytes = b"alice:wonderland") -> Tab:
        tab = await browser.open_tab()
        credentials = base64.b64encode(login).decode()
        await tab.call("Network.enable")
        await tab.call("Network.setExtraHTTPHeaders", headers={"Authorization": f"Basic {credentials}"})
        await tab.navigate(f"http://{LOOPBACK}:{self._port}/chat/{query}")
        return tab


@pytest.fixture
def application(durable_streams_auth_node: RunningNode) -> Iterator[Application]:
    with npm.workspace(project=PROJECT) as folder:
        application = Application(folder, durable_streams_auth_node)
        yield application
        application.backend.kill()


async def ask(tab: Tab, question: str, calls: asyncio.Queue[ModelCall]) -> ModelCall:
    await click(tab, "Send", text=question)
    call = await asyncio.wait_for(calls.get(), READY_TIMEOUT_S)
    call.send_tokens()
    return call


async def wait_for_messages(tabs: list[Tab], messages: list[str]) -> None:
    for tab in tabs:
        await tab.wait_until(f"{MESSAGES} === {'|'.join(messages)!r}")


async def wait_for_links(tabs: list[Tab], links: list[str]) -> None:
    for tab in tabs:
        await tab.wait_until(f"{LINKS} === {'|'.join(links)!r}")


async def test_two_tabs_share_one_chat(application: Application, tmp_path: Path) -> None:
    async with running_model(application.model_port, ".assistant") as calls, running_browser(tmp_path) as browser:
        tabs = [await application.open_page(browser), await application.open_page(browser)]
        call = await ask(tabs[0], "one", calls)
        call.finish()
        messages = ["user: one", "assistant: t0 t1 t2"]
        await wait_for_messages(tabs, messages)

        call = await ask(tabs[1], "two", calls)
        tabs.append(await application.open_page(browser))
        messages += ["user: two", "assistant: t3 t4 t5"]
        await wait_for_messages(tabs, messages)
        await click(tabs[0], "Stop")
        await asyncio.wait_for(call.ended.wait(), READY_TIMEOUT_S)

        await ask(tabs[0], "three", calls)
        messages += ["user: three", "assistant: t6 t7 t8"]
        await wait_for_messages(tabs, messages)
        application.backend.kill()
        for tab in tabs:
            await tab.wait_until(f"{ALERT} === 'Reconnecting...'")
        await asyncio.to_thread(application.start)
        for tab in tabs:
            await tab.wait_until(f"{ALERT} && {ALERT} !== 'Reconnecting...'")
        await wait_for_messages(tabs, messages)

        await click(tabs[0], "Continue")
        call = await asyncio.wait_for(calls.get(), READY_TIMEOUT_S)
        assert [message["role"] for message in call.messages[-2:]] == ["assistant", "user"]
        call.send_tokens()
        call.finish()
        messages[-1] += " t9 t10 t11"
        await wait_for_messages(tabs, messages)


async def test_sidebar_follows_chats_of_other_tab(application: Application, tmp_path: Path) -> None:
    async with running_model(application.model_port, ".assistant") as calls, running_browser(tmp_path) as browser:
        # The tests share a node, so this one needs a user of its own.
        tabs = [await application.open_page(browser, query, b"bob:builder") for query in ("", "?id=c2")]
        call = await ask(tabs[0], "one", calls)
        await wait_for_links(tabs, ["?id=c1 one (answering)"])
        call.finish()
        await wait_for_links(tabs, ["?id=c1 one"])

        call = await ask(tabs[1], "two", calls)
        call.finish()
        await wait_for_links(tabs, ["?id=c2 two", "?id=c1 one"])
        await tabs[1].evaluate("document.querySelector('nav a:last-of-type').click()")
        await wait_for_messages(tabs, ["user: one", "assistant: t0 t1 t2"])
