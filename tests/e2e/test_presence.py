"""Browser test of ``examples/presence``: users and agents see the same board during a leader failure."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from tests.e2e import examples
from tests.e2e.devtools import Tab, running_browser
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""
ALL_TASKS_ASSIGNED = "[...document.querySelectorAll('li')].every((task) => task.querySelectorAll('span').length === 1)"
"""True when every task has exactly one assignee. Agents move to unassigned tasks until none is left."""


def is_assigned(task: int, name: str) -> str:
    """Return a JavaScript condition that is true if ``name`` is shown on the task."""
    return f"[...document.querySelectorAll('li')][{task}]?.innerText.includes('{name}')"


async def join_as(tab: Tab, url: str, name: str) -> None:
    await tab.navigate(url)
    await tab.wait_until("document.querySelectorAll('li').length === 4")
    await tab.evaluate("document.querySelector('input').select()")
    await tab.call("Input.insertText", text=name)


async def select_task(tab: Tab, task: int) -> None:
    await tab.evaluate(f"document.querySelectorAll('li')[{task}].click()")


async def _run_scenario(directory: Path) -> None:
    cluster = LocalCluster(directory / "cluster")
    with contextlib.ExitStack() as stack:
        await asyncio.to_thread(stack.enter_context, running(cluster))
        example_dir = await asyncio.to_thread(examples.build_example, "presence", directory)
        serving = examples.serve_example(example_dir, cluster, {"AGENT_PAUSE": "0.5"})
        url = await asyncio.to_thread(stack.enter_context, serving)
        for name in ("one", "other"):
            (directory / name).mkdir()
        async with (
            running_browser(directory / "one") as first_browser,
            running_browser(directory / "other") as second_browser,
        ):
            first, second = await first_browser.open_tab(), await second_browser.open_tab()
            await join_as(first, url, "Kyle")
            await join_as(second, url, "Sam")
            await select_task(first, 1)
            await second.wait_until(is_assigned(1, "Kyle"))
            await select_task(second, 2)
            os.kill(cluster.pids[cluster.leader()], 9)
            await select_task(first, 3)
            for tab in (first, second):
                await tab.wait_until(f"{is_assigned(3, 'Kyle')} && {is_assigned(2, 'Sam')}")
                await tab.wait_until(
                    ALL_TASKS_ASSIGNED
                )  # Kyle left a task, so this proves that an agent wrote after the failure.
                await tab.wait_until("['Ada', 'Grace'].every((name) => document.body.innerText.includes(name))")
            if SCREENSHOTS is not None:
                await asyncio.to_thread((SCREENSHOTS / "board.png").write_bytes, await first.screenshot())
            await first.navigate("about:blank")
            await second.wait_until("!document.body.innerText.includes('Kyle')")


def test_users_and_agents_converge_across_leader_failure(tmp_path: Path) -> None:
    asyncio.run(_run_scenario(tmp_path))
