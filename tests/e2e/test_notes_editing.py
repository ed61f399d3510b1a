"""Browser tests of ``examples/notes``: edits that collide with the agent or with a remote cursor, and outages."""

import asyncio
import contextlib
import re
import runpy
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from pycrdt import Awareness, Doc, Text

from durable_streams_client.yjs import YjsDocument
from tests.e2e import examples
from tests.e2e.devtools import Tab, running_browser
from tests.e2e.test_ai_chat import save_screenshot
from tests.e2e.test_dashboard_example import kill_nodes, run_kill_command
from tests.e2e.test_notes import CTRL_MODIFIER, EDITOR_TEXT, contains_text, press_key, shows_cursor, type_text
from tests.support.cluster_process import LocalCluster, free_base_port, wait_for_exit
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

TASK = "- [ ] Buy 🎈 and 🍰 for José and then for all the others\n"
ANSWER = "Ada: 1 left: Buy 🎈 and 🍰 for José and then for all the others."
STATUS = "document.querySelector('output').textContent"
IS_RECONNECTING = "document.querySelector('#connection')?.textContent === 'Reconnecting…'"
PROXY = """{
    const forward = fetch
    window.fetch = async (url, options) => missingRoute && String(url).includes(missingRoute)
        ? new Response('404 page not found', { status: 404 })
        : forward(url, options)
}"""
"""A script that responds like a reverse proxy that has no route for the URLs that contain ``missingRoute``."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path_factory.mktemp("cluster"), 1)
    with running(cluster):
        yield cluster


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return examples.build_example("notes", tmp_path_factory.mktemp("build"))


@pytest.fixture(scope="module")
def url(example_dir: Path, cluster: LocalCluster) -> Iterator[str]:
    with examples.serve_example(example_dir, cluster, {}) as url:
        yield url


@contextlib.asynccontextmanager
async def open_notes(directory: Path, url: str, text: str) -> AsyncIterator[Tab]:
    """Open the editor, and replace the document's text."""
    async with running_browser(directory) as browser:
        tab = await browser.open_tab(url)
        await tab.wait_until("document.body?.className === 'synced' && document.querySelector('.cm-content')")
        await tab.evaluate("document.querySelector('.cm-content').focus()")
        await wait_for_agent(tab)  # Otherwise, the words of an earlier answer could arrive in the new text.
        await press_key(tab, "a", 65, CTRL_MODIFIER)
        await press_key(tab, "Backspace", 8)
        await tab.call("Input.insertText", text=text)
        yield tab


async def wait_for_agent(tab: Tab) -> None:
    """Wait until the agent is idle. It answers in order, so append a question and wait for the answer."""
    key = uuid.uuid4().hex
    await press_key(tab, "End", 35, CTRL_MODIFIER)
    await tab.call("Input.insertText", text=f"\n@Ada, done {key}?\n")  # The Enter key would copy an indentation.
    await tab.wait_until(f"/{key}\\?\\nAda: .*\\.\\n/.test({EDITOR_TEXT})")


async def read_text(tab: Tab) -> str:
    """Return the text once the agent is idle."""
    await wait_for_agent(tab)
    text: str = await tab.evaluate(EDITOR_TEXT)
    # Words that were in flight can arrive after the appended question.
    return re.sub(r"@Ada, done \w+\?\n.*\n", "", text).rstrip()


@pytest.mark.parametrize("key", [("Backspace", 8, 0), ("z", 90, CTRL_MODIFIER)], ids=["backspace", "undo"])
async def test_answer_stays_in_order_when_next_line_is_removed(
    tmp_path: Path, url: str, key: tuple[str, int, int]
) -> None:
    async with open_notes(tmp_path, url, f"{TASK}@Ada, 🎉?") as tab:
        await tab.wait_until("document.body.className === 'synced'")
        await tab.navigate(f"{url}/?reloaded")  # Clear the undo history.
        await tab.wait_until(f"location.search && {contains_text('🎉?')}")
        await tab.evaluate("document.querySelector('.cm-content').focus()")
        await press_key(tab, "End", 35, CTRL_MODIFIER)
        await type_text(tab, "\n")
        await tab.wait_until(contains_text("Ada: 1"))
        await press_key(tab, *key)
        await tab.wait_until(contains_text("others."))
        assert await read_text(tab) == f"{TASK}@Ada, 🎉?\n{ANSWER}"


async def test_agent_stops_when_question_is_deleted(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, f"{TASK * 5}@Ada, what?\n") as tab:
        await tab.wait_until(contains_text("Ada: 5"))
        await press_key(tab, "a", 65, CTRL_MODIFIER)
        await press_key(tab, "Backspace", 8)
        assert "others." not in await read_text(tab)  # Words that were in flight can remain.


async def test_question_is_answered_once(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, "🎉\n@Ada, what?\n") as tab:
        await tab.wait_until(contains_text("Nothing is left."))
        await press_key(tab, "Home", 36, CTRL_MODIFIER)
        await press_key(tab, "ArrowDown", 40)
        await press_key(tab, "End", 35)
        await type_text(tab, "\nA remark")
        assert await read_text(tab) == "🎉\n@Ada, what?\nA remark\nAda: Nothing is left."


@pytest.mark.parametrize("rest", ["", "\nAda:", "\nAda: Nothing"])
async def test_question_is_resubmitted_after_its_answer_was_deleted(tmp_path: Path, url: str, rest: str) -> None:
    async with open_notes(tmp_path, url, "@Ada, what?\n") as tab:
        await tab.wait_until(contains_text("Nothing is left.\n"))
        await press_key(tab, "End", 35, CTRL_MODIFIER)
        for _ in "\nAda: Nothing is left.\n".removeprefix(rest):
            await press_key(tab, "Backspace", 8)
        assert await tab.evaluate(EDITOR_TEXT) == f"@Ada, what?{rest}"
        await press_key(tab, "Home", 36, CTRL_MODIFIER)
        await press_key(tab, "End", 35)
        await type_text(tab, "\n")
        assert (await read_text(tab)).startswith("@Ada, what?\nAda: Nothing is left.")


async def test_enter_during_an_answer_causes_no_second_one(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, f"@Ada, what?\n{TASK}") as tab:
        await tab.wait_until(contains_text("Ada: 1"))
        await press_key(tab, "Home", 36, CTRL_MODIFIER)
        await press_key(tab, "End", 35)
        await type_text(tab, "\n")
        assert (await read_text(tab)).count(ANSWER) == 1


async def test_question_above_other_lines_waits_for_enter(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, "\nLast line") as tab:
        await press_key(tab, "Home", 36, CTRL_MODIFIER)
        await type_text(tab, "@Ada, what?")
        assert await read_text(tab) == "@Ada, what?\nLast line"

        await press_key(tab, "Home", 36, CTRL_MODIFIER)
        await press_key(tab, "End", 35)
        await type_text(tab, " And why?\n")
        assert await read_text(tab) == "@Ada, what? And why?\nAda: Nothing is left.\n\nLast line"


async def test_question_with_trailing_spaces_is_answered(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, "🎉\n") as tab:
        await type_text(tab, "@Ada, what?  \n")
        assert await read_text(tab) == "🎉\n@Ada, what?  \nAda: Nothing is left."


async def test_crash_marks_the_answer_and_keeps_submitted_questions(tmp_path: Path, example_dir: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (process, url):
        async with open_notes(tmp_path, url, f"{TASK * 20}@Ada, what?\n") as tab:
            await tab.wait_until(contains_text("Ada: 20 left: Buy"))
            await asyncio.to_thread(wait_for_exit, [run_kill_command(process, "backend")])
            await type_text(tab, "@Ada, and now?\n")
            await tab.wait_until(f"{STATUS} === 'Saved'")
            await save_screenshot(tab, "notes-crash")
            assert re.search(r"Ada: 20 left: Buy.* \[unfinished\]\n", await tab.evaluate(EDITOR_TEXT))

            process.write_stdin("\n")
            await tab.wait_until(contains_text("@Ada, and now?\nAda: 20"))


async def test_question_is_resubmitted_after_a_crash(tmp_path: Path, example_dir: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (process, url):
        async with open_notes(tmp_path, url, f"@Ada, what?\n{TASK * 3}") as tab:
            await tab.wait_until(contains_text("Ada: 3 left: Buy"))
            await asyncio.to_thread(wait_for_exit, [run_kill_command(process, "backend")])
            await press_key(tab, "Home", 36, CTRL_MODIFIER)
            await press_key(tab, "End", 35)
            await type_text(tab, "\n")
            process.write_stdin("\n")
            await tab.wait_until(contains_text("@Ada, what?\nAda: 3"))


async def test_ctrl_c_during_an_answer_prints_no_traceback(tmp_path: Path, example_dir: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (process, url):
        async with open_notes(tmp_path, url, f"{TASK * 5}@Ada, what?\n") as tab:
            await tab.wait_until(contains_text("Ada: 5"))
            errors = await asyncio.to_thread(examples.press_ctrl_c, process)
    assert "Traceback" not in errors, errors


async def test_stored_question_without_mark_is_not_answered_again() -> None:
    run_agent = runpy.run_path(str(examples.EXAMPLES / "notes" / "notes.py"))["run_agent"]
    doc: Doc[Any] = Doc()
    notes = doc.get("notes", type=Text)
    notes += "@Ada, old?\nAda: Stored.\n"
    agent = asyncio.create_task(run_agent(notes, Awareness(doc)))
    await asyncio.sleep(0)  # The agent runs until it waits for a change.
    notes.insert(len("@Ada, old?"), "\n")
    start = len(notes)
    notes += "@Ada, new?\n"
    notes.format(start, start + 1, {"submitted": "@Ada, new?"})
    changed = asyncio.Event()
    notes.observe(lambda _: changed.set())
    await changed.wait()
    agent.cancel()
    assert str(notes).startswith("@Ada, old?\n\nAda: Stored.\n@Ada, new?\nAda:")


async def test_typing_over_remote_cursor_does_not_insert_its_label(tmp_path: Path, url: str) -> None:
    async with open_notes(tmp_path, url, "Title\n@Ada, what?\n") as tab:
        await tab.wait_until(f"{contains_text('Nothing is left.')} && {shows_cursor('Ada')}")
        await press_key(tab, "Backspace", 8)  # The agent's cursor is then at the end of the selection.
        # Simulate a slow computer: CodeMirror repairs the browser's edit only within 50 ms.
        await tab.evaluate("{ let now = Date.now(); Date.now = () => (now += 60) }")
        await press_key(tab, "a", 65, CTRL_MODIFIER)
        await type_text(tab, "xy")
        assert await tab.evaluate(EDITOR_TEXT) == "xy"


async def test_outage_is_shown_and_offline_edits_are_saved(tmp_path: Path, url: str, cluster: LocalCluster) -> None:
    async with open_notes(tmp_path, url, "Online") as tab:
        await tab.wait_until(f"{STATUS} === 'Saved'")
        await tab.call("Network.enable")
        await tab.call("Network.setBlockedURLs", urls=["*/v1/*"])
        await type_text(tab, " and offline")
        await tab.wait_until(f"{IS_RECONNECTING} && {STATUS} === 'Not saved yet'")
        await tab.call("Network.setBlockedURLs", urls=[])
        await tab.wait_until(f"!({IS_RECONNECTING}) && {STATUS} === 'Saved'")
    async with YjsDocument(f"{cluster.urls[0]}/v1/yjs/examples", "notes") as document:
        assert str((await document.read()).get("notes", type=Text)) == "Online and offline"


async def test_idle_page_shows_outage_of_three_nodes(tmp_path: Path, example_dir: Path) -> None:
    with examples.launch_example(example_dir, {}, "--nodes=3", f"--base-port={free_base_port(3)}") as (process, url):
        async with open_notes(tmp_path, url, "@Ada, what?\n") as tab:
            await tab.wait_until(f"{contains_text('Nothing is left.')} && {STATUS} === 'Saved'")
            kill_nodes(process)
            await tab.wait_until(IS_RECONNECTING)
            await asyncio.to_thread(process.wait_line, ".*no node is running")
            process.write_stdin("\n")
            await tab.wait_until(f"!({IS_RECONNECTING})")


@pytest.mark.parametrize("path", ["/v1/", "/api/"], ids=["node", "backend"])
async def test_editor_appears_only_with_its_text(tmp_path: Path, url: str, path: str) -> None:
    async with open_notes(tmp_path, url, "Stored") as tab:
        await tab.wait_until("document.body.className === 'synced'")
        await tab.call("Page.enable")
        await tab.call("Page.addScriptToEvaluateOnNewDocument", source=f"window.missingRoute = '{path}'; {PROXY}")
        await tab.navigate(f"{url}/?reloaded")
        await tab.wait_until(f"location.search && {IS_RECONNECTING}")
        assert not await tab.evaluate("!!document.querySelector('.cm-content')")
        await tab.evaluate("window.missingRoute = null")
        await tab.wait_until(f"{EDITOR_TEXT} === 'Stored' && !({IS_RECONNECTING})")


def test_page_is_revalidated_because_examples_share_an_address(url: str) -> None:
    assert httpx.get(url).headers.get("cache-control") == "no-cache"
