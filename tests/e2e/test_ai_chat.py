"""Browser tests of ``examples/ai-chat`` on three nodes: reloads, many tabs, and kills of the leader and backend."""

import asyncio
import contextlib
import json
import os
import re
import runpy
import time
import tomllib
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from durable_streams_client import tokens
from durable_streams_client.cli import main
from tests.e2e import examples
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.support.cluster_process import LocalCluster, free_base_port, kill, wait_for_exit
from tests.support.server_process import Process, running

pytestmark = pytest.mark.nightly(part="browser")
each_frontend = pytest.mark.parametrize("frontend", ["vercel", "tanstack"])

MODEL = runpy.run_path(str(examples.EXAMPLES / "ai-chat" / "model.py"))
ANSWER = MODEL["ANSWER"].strip()
QUESTION = "Will this answer survive a reload?"
LONG_QUESTION = "Give me a long answer"
"""The answer to this question takes minutes, so it is still in flight when a test interrupts it."""
TAB_COUNT = 8
"""More tabs than the six HTTP/1.1 connections that Chromium opens to a host."""
SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""


def texts(selector: str) -> str:
    """Return a JavaScript expression for the texts of the matching elements."""
    return f"[...document.querySelectorAll('{selector}')].map((element) => element.textContent)"


QUESTIONS, ANSWERS, ERRORS = texts(".user .text"), texts(".assistant .text"), texts("[role=alert]")
WORD_COUNT = f"({ANSWERS}.at(-1) ?? '').split(' ').length"
IS_IDLE = f"{texts('footer form button')}[0] === 'Send'"


@dataclass
class Example:
    """A running ``python examples ai-chat --nodes 3``."""

    process: Process
    url: str

    def printed_pid(self, victim: str) -> int:
        """Return the process ID in the newest printed command that kills the ``leader`` or the ``backend``."""
        return int(re.findall(rf"the {victim}.*kill -9 (\d+)", "\n".join(self.process.stdout_lines))[-1])


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the example and return its directory."""
    return examples.build_example("ai-chat", tmp_path_factory.mktemp("examples"))


@pytest.fixture
def example(example_dir: Path) -> Iterator[Example]:
    """Start the example with its own cluster."""
    base_port = free_base_port(3, ports_per_node=5)  # The gateway takes the fifth port.
    with examples.launch_example(example_dir, {"CHAT_PAUSE": "0.05"}, "--nodes=3", f"--base-port={base_port}") as run:
        yield Example(*run)


@contextlib.asynccontextmanager
async def new_chat(url: str, frontend: str, directory: Path) -> AsyncIterator[tuple[Browser, Tab]]:
    """Start a browser, and open a new chat from the landing page."""
    async with running_browser(directory, "--window-size=1040,760", "--ignore-certificate-errors") as browser:
        tab = await browser.open_tab()
        await tab.navigate(url)
        button = f"document.querySelector('.landing [formaction*={frontend}]')"
        await tab.wait_until(button)
        await save_screenshot(tab, "landing")
        await tab.evaluate(f"{button}.click()")
        await tab.wait_until(IS_IDLE)
        yield browser, tab


async def duplicate(browser: Browser, tab: Tab) -> Tab:
    """Open the page of ``tab`` in a new tab, which stays visible and therefore keeps its live reads open."""
    other = await browser.open_tab()
    await other.navigate(await tab.evaluate("location.href"))
    await other.wait_until("document.querySelector('footer')")
    return other


async def reload(tab: Tab) -> None:
    await tab.evaluate("window.isStale = true; location.reload()")
    await tab.wait_until("!window.isStale && document.querySelector('footer')")


async def set_hidden(tab: Tab, *, is_hidden: bool) -> None:
    """Simulate a switch between tabs. The official client pauses its reads while its tab is hidden."""
    descriptor = json.dumps({"value": is_hidden, "configurable": True})
    await tab.evaluate(f"Object.defineProperty(document, 'hidden', {descriptor}) && null")
    await tab.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


async def send_message(tab: Tab, text: str) -> None:
    await tab.wait_until(IS_IDLE)
    await tab.evaluate("document.querySelector('input').focus()")
    await tab.call("Input.insertText", text=text)
    await tab.evaluate("document.querySelector('footer form button').click()")


async def expect_answer(tabs: Sequence[Tab], questions: list[str]) -> None:
    """Wait until each tab shows these questions, a complete answer to the last one, and no error."""
    for tab in tabs:
        is_answered = f"{ANSWERS}.at(-1) === {json.dumps(ANSWER)} && {texts('.tool')}.length === {len(questions)}"
        await tab.wait_until(f"{is_answered} && {IS_IDLE}")
        assert await tab.evaluate(QUESTIONS) == questions
        assert await tab.evaluate(ERRORS) == []
        assert MODEL["REASONING"] in (await tab.evaluate(texts(".reasoning")))[-1]
        assert re.fullmatch(r'search_chats \{"query":.*\}\{"titles":.*\}', (await tab.evaluate(texts(".tool")))[-1])


async def save_screenshot(tab: Tab, name: str) -> None:
    if SCREENSHOTS is not None:
        await asyncio.to_thread((SCREENSHOTS / f"{name}.png").write_bytes, await tab.screenshot())


@each_frontend
async def test_killed_backend_shows_error_in_every_tab_and_next_message_works(
    frontend: str, example: Example, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with new_chat(example.url, frontend, tmp_path) as (browser, first):
        tabs = [first, *[await duplicate(browser, first) for _ in range(TAB_COUNT - 2)]]
        await send_message(first, LONG_QUESTION)
        tabs.append(await duplicate(browser, first))  # This tab joins mid-response.
        for tab in tabs:
            await tab.wait_until(f"{WORD_COUNT} >= 10")

        backend = example.printed_pid("backend")
        kill(backend)
        killed_at = time.monotonic()
        await asyncio.gather(*(tab.wait_until(f"{ERRORS}.length && {IS_IDLE}") for tab in tabs))
        delay_s = time.monotonic() - killed_at
        with capsys.disabled():
            print(f"\n{frontend}: all {len(tabs)} tabs showed the error {delay_s:.2f} s after kill -9")
        shown = [await tab.evaluate(f"[{ANSWERS}, {ERRORS}]") for tab in tabs]
        assert shown == [shown[0]] * len(tabs)
        assert "interrupted" in shown[0][1][0]
        await save_screenshot(first, f"{frontend}-error")

        await asyncio.to_thread(wait_for_exit, [backend])
        example.process.write_stdin("\n")
        await asyncio.to_thread(example.process.wait_line, "open http")
        await reload(tabs[1])
        await tabs[1].wait_until(f"JSON.stringify([{ANSWERS}, {ERRORS}]) === JSON.stringify({json.dumps(shown[0])})")
        await send_message(first, QUESTION)
        await expect_answer(tabs, [LONG_QUESTION, QUESTION])


@each_frontend
async def test_response_survives_reload_and_leader_failure(frontend: str, example: Example, tmp_path: Path) -> None:
    async with new_chat(example.url, frontend, tmp_path) as (browser, first):
        await send_message(first, QUESTION)
        await first.wait_until(f"{WORD_COUNT} >= 5")
        await reload(first)
        await first.wait_until(f"{WORD_COUNT} >= 10")
        leader = example.printed_pid("leader")
        kill(leader)
        await set_hidden(first, is_hidden=True)
        await expect_answer([await duplicate(browser, first)], [QUESTION])
        await set_hidden(first, is_hidden=False)
        await expect_answer([first], [QUESTION])
        await asyncio.to_thread(example.process.wait_line, r"n\d is now the leader")
        assert example.printed_pid("leader") != leader
        await first.wait_until(f"{texts('nav [aria-current] span')}[0] === '{QUESTION}'")
        await save_screenshot(first, frontend)


@each_frontend
async def test_history_shows_newest_turns_and_earlier_ones_on_request(
    frontend: str, example: Example, tmp_path: Path
) -> None:
    questions = ["Please fail", QUESTION]
    async with new_chat(example.url, frontend, tmp_path) as (_, tab):
        await send_message(tab, questions[0])
        await tab.wait_until(f"{ERRORS}.length")
        await send_message(tab, questions[1])
        await expect_answer([tab], questions)
        await tab.evaluate("history.replaceState(null, '', '?turns=1')")
        await reload(tab)
        await expect_answer([tab], questions[1:])
        await tab.evaluate("document.querySelector('.earlier').click()")
        await expect_answer([tab], questions)
        assert await tab.evaluate(texts(".earlier")) == []


async def test_response_that_finishes_between_history_and_resume_is_shown(example: Example, tmp_path: Path) -> None:
    hold_requests_after_history = """
        const send = fetch, gate = new Promise((resolve) => (window.release = resolve))
        window.fetch = async (...request) => {
            const response = await send(...request)
            if (String(request[0]).includes("tail=")) await (window.isHeld = gate)
            return response
        }"""
    async with new_chat(example.url, "vercel", tmp_path) as (browser, first):
        second = await duplicate(browser, first)
        await second.call("Page.enable")
        await second.call("Page.addScriptToEvaluateOnNewDocument", source=hold_requests_after_history)
        await send_message(first, LONG_QUESTION)
        await first.wait_until(f"{WORD_COUNT} >= 10")
        await second.call("Page.reload")
        await second.wait_until("window.isHeld")
        await first.evaluate("document.querySelector('footer form button').click()")  # Stop.
        await first.wait_until(IS_IDLE)
        await second.evaluate("release()")
        await second.wait_until(f"{ANSWERS}[0] === {json.dumps((await first.evaluate(ANSWERS))[0])} && {IS_IDLE}")


@each_frontend
def test_stop_cancels_response_in_all_tabs_with_auth(frontend: str, example_dir: Path, tmp_path: Path) -> None:
    secure_dir = tmp_path / "secure"
    assert main.main(["secure", str(secure_dir)]) == 0
    key = tomllib.loads((secure_dir / "auth.toml").read_text())["signing"]["keys"][0]
    cluster = LocalCluster(tmp_path / "cluster", config=str(secure_dir / "node.toml"))
    env = {
        "DURABLE_STREAMS_URL": cluster.url.replace("http:", "https:"),
        "DURABLE_STREAMS_TOKEN": tokens.mint(key, allow=["all:*"], ttl_s=600),
        "DURABLE_STREAMS_CA": str(secure_dir / "ca.crt"),
        "CHAT_READ_TOKEN": tokens.mint(key, allow=["read:chats/", "read:responses/", "read:sessions/"], ttl_s=600),
    }

    async def scenario(url: str) -> None:
        async with new_chat(url, frontend, tmp_path) as (browser, first):
            await send_message(first, LONG_QUESTION)
            second = await duplicate(browser, first)
            await second.wait_until(f"{WORD_COUNT} >= 10 && {texts('nav span')}.length")
            await second.evaluate("document.querySelector('footer form button').click()")
            for tab in (first, second):
                await tab.wait_until(IS_IDLE)
                assert await tab.evaluate(ERRORS) == []
            assert await first.evaluate(ANSWERS) == await second.evaluate(ANSWERS)

    with running(cluster), examples.serve_example(example_dir, cluster, env) as url:
        asyncio.run(scenario(url))


async def test_openai_client_gets_tool_result_and_pages_show_its_events(example_dir: Path, tmp_path: Path) -> None:
    prompts: list[list[dict[str, Any]]] = []

    async def respond(request: web.Request) -> web.Response:
        prompts.append((await request.json())["input"])
        events = [f"data: {json.dumps(event)}\n\n" async for event in MODEL["call_script"](prompts[-1])]
        return web.Response(text="".join(events), content_type="text/event-stream")

    provider = web.Application()
    provider.router.add_post("/responses", respond)
    async with TestServer(provider) as server:
        env = {"OPENAI_API_KEY": "none", "OPENAI_BASE_URL": str(server.make_url("/"))}
        with examples.launch_example(example_dir, env, f"--base-port={free_base_port(1)}") as (_, url):
            async with new_chat(url, "vercel", tmp_path) as (_, tab):
                await send_message(tab, QUESTION)
                await expect_answer([tab], [QUESTION])
    assert [item.get("type") for item in prompts[-1]] == [None, "function_call", "function_call_output"]
