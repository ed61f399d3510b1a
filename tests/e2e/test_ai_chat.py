"""Browser tests of ``examples/ai-chat`` on three nodes, with page reloads, two tabs and a leader failure."""

import asyncio
import contextlib
import os
import sys
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from durable_streams_client import tokens
from durable_streams_client.cli import main
from tests.e2e import examples
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.e2e.examples import serve_example
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

PAGES = ("vercel", "tanstack", "query")
RESPONSE_TEXT = "[...document.querySelectorAll('article.assistant')].at(-1)?.textContent ?? ''"
WORD_COUNT = f"({RESPONSE_TEXT}).trim().split(/\\s+/).filter(Boolean).length"
IS_IDLE = "[...document.querySelectorAll('button')].some((button) => button.textContent === 'Send')"
STOP_BUTTON = "[...document.querySelectorAll('button')].find((button) => button.textContent === 'Stop')"
SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the example and return its directory."""
    return examples.build_example("ai-chat", tmp_path_factory.mktemp("examples"))


def serve_chat(
    example_dir: Path, cluster: LocalCluster, secure_dir: Path | None, pause_s: float
) -> contextlib.AbstractContextManager[str]:
    """Serve the example against a running cluster. See ``world`` for the arguments."""
    env = {"CHAT_PAUSE": str(pause_s)}
    if secure_dir is not None:
        key = tomllib.loads((secure_dir / "auth.toml").read_text())["signing"]["keys"][0]
        env["DURABLE_STREAMS_URL"] = ",".join(cluster.urls).replace("http:", "https:")
        env["DURABLE_STREAMS_TOKEN"] = tokens.mint(key, allow=["all:*"], ttl_s=600)
        env["DURABLE_STREAMS_CA"] = str(secure_dir / "ca.crt")
    return serve_example(example_dir, cluster, env)


async def count_model_requests(client: aiohttp.ClientSession, url: str) -> int:
    async with client.get(f"{url}/model-calls") as response:
        return int(await response.text())


async def send_message(tab: Tab, text: str) -> None:
    """Type a message and click Send."""
    await tab.wait_until(f"document.querySelector('input') && {IS_IDLE}")
    await tab.evaluate("document.querySelector('input').focus()")
    await tab.call("Input.insertText", text=text)
    await tab.evaluate("[...document.querySelectorAll('button')].at(-1).click()")


async def wait_for_response(first: Tab, second: Tab) -> str:
    """Wait until the response is complete, assert that both tabs show the same text, and return it."""
    for tab in (first, second):
        await tab.wait_until(f"{IS_IDLE} && {WORD_COUNT} > 0")
    texts = {str(await tab.evaluate(RESPONSE_TEXT)).strip() for tab in (first, second)}
    assert len(texts) == 1, texts
    return texts.pop()


@contextlib.asynccontextmanager
async def world(
    directory: Path, example_dir: Path, secure_dir: Path | None = None, pause_s: float = 0.05
) -> AsyncIterator[tuple[Browser, LocalCluster, str, aiohttp.ClientSession]]:
    """Start a cluster, the example and a browser.

    Args:
        directory: A scratch directory.
        example_dir: The directory of the built example.
        secure_dir: A directory created by ``durable-streams secure``. Enables TLS and authentication.
        pause_s: The delay between the words of the 70-word response.
    """
    cluster = LocalCluster(
        directory / "cluster", **({"config": str(secure_dir / "node.toml")} if secure_dir is not None else {})
    )
    with contextlib.ExitStack() as stack:
        await asyncio.to_thread(stack.enter_context, running(cluster))
        url = await asyncio.to_thread(stack.enter_context, serve_chat(example_dir, cluster, secure_dir, pause_s))
        async with running_browser(directory) as browser, aiohttp.ClientSession() as client:
            yield browser, cluster, url, client


async def _reload_and_kill_leader(page: str, directory: Path, example_dir: Path) -> None:
    sys.path.insert(0, str(example_dir))
    script = " ".join((example_dir / "app.py").read_text().partition('SCRIPT = """')[2].partition('"""')[0].split())
    async with world(directory, example_dir) as (browser, cluster, url, client):
        first = await browser.open_tab()
        await first.navigate(f"{url}/{page}.html")
        await send_message(first, "Will this survive?")
        await first.wait_until(f"{WORD_COUNT} >= 10")
        address = await first.evaluate("location.href")
        await first.evaluate("location.reload()")
        await first.wait_until(f"{WORD_COUNT} >= 20")
        os.kill(cluster.pids[cluster.leader()], 9)
        second = await browser.open_tab()
        await second.navigate(str(address))
        assert await wait_for_response(first, second) == script
        assert await count_model_requests(client, url) == 1
        if SCREENSHOTS is not None:
            await asyncio.to_thread((SCREENSHOTS / f"{page}.png").write_bytes, await first.screenshot())


@pytest.mark.parametrize("page", PAGES)
def test_response_survives_reload_and_leader_failure(page: str, tmp_path: Path, example_dir: Path) -> None:
    asyncio.run(_reload_and_kill_leader(page, tmp_path, example_dir))


async def _stop_from_second_tab(page: str, directory: Path, example_dir: Path) -> None:
    assert main.main(["secure", str(directory / "secure")]) == 0
    # About 30 seconds of the response remain when Stop is clicked, so it cannot finish first even in a slow browser.
    async with world(directory, example_dir, directory / "secure", pause_s=0.5) as (browser, _, url, client):
        first = await browser.open_tab()
        await first.navigate(f"{url}/{page}.html")
        await send_message(first, "Enough")
        await first.wait_until(f"{WORD_COUNT} >= 10")
        second = await browser.open_tab()
        await second.navigate(str(await first.evaluate("location.href")))
        await second.wait_until(f"{WORD_COUNT} >= 10 && {STOP_BUTTON}")
        await second.evaluate(f"{STOP_BUTTON}.click()")
        words = (await wait_for_response(first, second)).split()
        assert 10 <= len(words) < 50
        assert await count_model_requests(client, url) == 1


@pytest.mark.parametrize("page", PAGES)
def test_stop_cancels_response_in_all_tabs_with_auth(page: str, tmp_path: Path, example_dir: Path) -> None:
    asyncio.run(_stop_from_second_tab(page, tmp_path, example_dir))
