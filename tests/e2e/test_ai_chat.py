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
from tests.e2e.devtools import Tab, Tabs, tabs
from tests.e2e.examples import served
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

PAGES = ("vercel", "tanstack", "query")
ANSWER = "[...document.querySelectorAll('article.assistant')].at(-1)?.textContent ?? ''"
WORDS = f"({ANSWER}).trim().split(/\\s+/).filter(Boolean).length"
IDLE = "[...document.querySelectorAll('button')].some((button) => button.textContent === 'Send')"
STOP = "[...document.querySelectorAll('button')].find((button) => button.textContent === 'Stop')"
SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the example and return its directory."""
    return examples.built("ai-chat", tmp_path_factory.mktemp("examples"))


def application(
    place: Path, cluster: LocalCluster, secure: Path | None, pause_s: float
) -> contextlib.AbstractContextManager[str]:
    """Serve the example against a running cluster. See ``world`` for the arguments."""
    told = {"CHAT_PAUSE": str(pause_s)}
    if secure is not None:
        key = tomllib.loads((secure / "auth.toml").read_text())["signing"]["keys"][0]
        told["DURABLE_STREAMS_URL"] = ",".join(cluster.urls).replace("http:", "https:")
        told["DURABLE_STREAMS_TOKEN"] = tokens.mint(key, allow=["all:*"], ttl_s=600)
        told["DURABLE_STREAMS_CA"] = str(secure / "ca.crt")
    return served(place, cluster, told)


async def asked(client: aiohttp.ClientSession, url: str) -> int:
    async with client.get(f"{url}/model-calls") as answer:
        return int(await answer.text())


async def say(tab: Tab, text: str) -> None:
    """Type a message and click Send."""
    await tab.until(f"document.querySelector('input') && {IDLE}")
    await tab.value("document.querySelector('input').focus()")
    await tab.call("Input.insertText", text=text)
    await tab.value("[...document.querySelectorAll('button')].at(-1).click()")


async def both(first: Tab, second: Tab) -> str:
    """Wait until the response is complete, assert that both tabs show the same text, and return it."""
    for tab in (first, second):
        await tab.until(f"{IDLE} && {WORDS} > 0")
    texts = {str(await tab.value(ANSWER)).strip() for tab in (first, second)}
    assert len(texts) == 1, texts
    return texts.pop()


@contextlib.asynccontextmanager
async def world(
    folder: Path, place: Path, secure: Path | None = None, pause_s: float = 0.05
) -> AsyncIterator[tuple[Tabs, LocalCluster, str, aiohttp.ClientSession]]:
    """Start a cluster, the example and a browser.

    Args:
        folder: A scratch directory.
        place: The directory of the built example.
        secure: A directory created by ``durable-streams secure``. Enables TLS and authentication.
        pause_s: The delay between the words of the 70-word response.
    """
    cluster = LocalCluster(folder / "cluster", **({"config": str(secure / "node.toml")} if secure is not None else {}))
    with contextlib.ExitStack() as stack:
        await asyncio.to_thread(stack.enter_context, running(cluster))
        url = await asyncio.to_thread(stack.enter_context, application(place, cluster, secure, pause_s))
        async with tabs(folder) as browser, aiohttp.ClientSession() as client:
            yield browser, cluster, url, client


async def _survives(page: str, folder: Path, place: Path) -> None:
    sys.path.insert(0, str(place))
    script = " ".join((place / "app.py").read_text().partition('SCRIPT = """')[2].partition('"""')[0].split())
    async with world(folder, place) as (browser, cluster, url, client):
        first = await browser.open()
        await first.go(f"{url}/{page}.html")
        await say(first, "Will this survive?")
        await first.until(f"{WORDS} >= 10")
        address = await first.value("location.href")
        await first.value("location.reload()")
        await first.until(f"{WORDS} >= 20")
        os.kill(cluster.pids[cluster.leader()], 9)
        second = await browser.open()
        await second.go(str(address))
        assert await both(first, second) == script
        assert await asked(client, url) == 1
        if SCREENSHOTS is not None:
            await asyncio.to_thread((SCREENSHOTS / f"{page}.png").write_bytes, await first.screenshot())


@pytest.mark.parametrize("page", PAGES)
def test_an_answer_survives(page: str, tmp_path: Path, example_dir: Path) -> None:
    asyncio.run(_survives(page, tmp_path, example_dir))


async def _stops(page: str, folder: Path, place: Path) -> None:
    assert main.main(["secure", str(folder / "secure")]) == 0
    # About 30 seconds of the response remain when Stop is clicked, so it cannot finish first even in a slow browser.
    async with world(folder, place, folder / "secure", pause_s=0.5) as (browser, _, url, client):
        first = await browser.open()
        await first.go(f"{url}/{page}.html")
        await say(first, "Enough")
        await first.until(f"{WORDS} >= 10")
        second = await browser.open()
        await second.go(str(await first.value("location.href")))
        await second.until(f"{WORDS} >= 10 && {STOP}")
        await second.value(f"{STOP}.click()")
        words = (await both(first, second)).split()
        assert 10 <= len(words) < 50
        assert await asked(client, url) == 1


@pytest.mark.parametrize("page", PAGES)
def test_who_presses_stop_stops_it_for_all_also_where_nodes_ask_who_it_is(
    page: str, tmp_path: Path, example_dir: Path
) -> None:
    asyncio.run(_stops(page, tmp_path, example_dir))
