"""Browser test of ``examples/presence``: users and agents see the same board during a leader failure."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from tests.e2e import examples
from tests.e2e.devtools import Tab, tabs
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""
SETTLED = "[...document.querySelectorAll('li')].every((task) => task.querySelectorAll('span').length === 1)"
"""True when every task has exactly one assignee. Agents move to unassigned tasks until none is left."""


def on(task: int, name: str) -> str:
    """Return a JavaScript condition that is true if ``name`` is shown on the task."""
    return f"[...document.querySelectorAll('li')][{task}]?.innerText.includes('{name}')"


async def come(tab: Tab, url: str, name: str) -> None:
    await tab.go(url)
    await tab.until("document.querySelectorAll('li').length === 4")
    await tab.value("document.querySelector('input').select()")
    await tab.call("Input.insertText", text=name)


async def take(tab: Tab, task: int) -> None:
    await tab.value(f"document.querySelectorAll('li')[{task}].click()")


async def _play(folder: Path) -> None:
    cluster = LocalCluster(folder / "cluster")
    with contextlib.ExitStack() as stack:
        await asyncio.to_thread(stack.enter_context, running(cluster))
        place = await asyncio.to_thread(examples.built, "presence", folder)
        serving = examples.served(place, cluster, {"AGENT_PAUSE": "0.5"})
        url = await asyncio.to_thread(stack.enter_context, serving)
        for name in ("one", "other"):
            (folder / name).mkdir()
        async with tabs(folder / "one") as one, tabs(folder / "other") as other:
            first, second = await one.open(), await other.open()
            await come(first, url, "Kyle")
            await come(second, url, "Sam")
            await take(first, 1)
            await second.until(on(1, "Kyle"))
            await take(second, 2)
            os.kill(cluster.pids[cluster.leader()], 9)
            await take(first, 3)
            for tab in (first, second):
                await tab.until(f"{on(3, 'Kyle')} && {on(2, 'Sam')}")
                await tab.until(SETTLED)  # Kyle left a task, so this proves that an agent wrote after the failure.
                await tab.until("['Ada', 'Grace'].every((name) => document.body.innerText.includes(name))")
            if SCREENSHOTS is not None:
                await asyncio.to_thread((SCREENSHOTS / "board.png").write_bytes, await first.screenshot())
            await first.go("about:blank")
            await second.until("!document.body.innerText.includes('Kyle')")


def test_people_and_agents_see_the_same(tmp_path: Path) -> None:
    asyncio.run(_play(tmp_path))
