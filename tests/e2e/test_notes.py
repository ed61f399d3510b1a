"""Browser test of ``examples/notes``: two users and an agent edit one document during a leader failure."""

import asyncio
import contextlib
import json
import os
from pathlib import Path

import pytest

from tests.e2e import examples
from tests.e2e.devtools import Tab, running_browser
from tests.support.cluster_process import LocalCluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""
EDITOR_TEXT = """[...document.querySelectorAll('.cm-line')].map((line) => {
    const copy = line.cloneNode(true)
    copy.querySelectorAll('.cm-ySelectionCaret').forEach((caret) => caret.remove())
    return copy.textContent
}).join('\\n')"""
"""JavaScript expression for the editor's text, without the name labels of remote cursors."""
EXPECTED_TEXT = """\
Summer party of the team
- [x] Ask who comes
- [ ] Book the boat
- [ ] Write the invitation

@Ada, what is left to do?
Ada: 2 left: Book the boat, Write the invitation.

- [ ] Find a band
@Ada, and now?
Ada: 3 left: Book the boat, Write the invitation, Find a band.
I know one!"""
CTRL_MODIFIER = 2
NETWORK_CONDITIONS = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}


def contains_text(text: str) -> str:
    """Return a JavaScript condition that is true if the editor contains ``text``."""
    return f"({EDITOR_TEXT}).includes({json.dumps(text)})"


def shows_cursor(name: str) -> str:
    """Return a JavaScript condition that is true if the cursor labeled ``name`` is visible."""
    is_visible = f"label.textContent === {json.dumps(name)} && label.checkVisibility({{ opacityProperty: true }})"
    return f"[...document.querySelectorAll('.cm-ySelectionInfo')].some((label) => {is_visible})"


async def join_as(tab: Tab, url: str, name: str) -> None:
    await tab.navigate(url)
    await tab.wait_until(contains_text("invitation."))
    await tab.evaluate("document.querySelector('input').select()")
    await tab.call("Input.insertText", text=name)
    await tab.evaluate("document.querySelector('.cm-content').focus()")


async def press_key(tab: Tab, key: str, code: int, modifiers: int = 0) -> None:
    for event_type in ("keyDown", "keyUp"):
        key_params = {"key": key, "code": key, "windowsVirtualKeyCode": code, "modifiers": modifiers}
        await tab.call("Input.dispatchKeyEvent", type=event_type, **key_params)


async def type_text(tab: Tab, text: str) -> None:
    """Type text one character at a time."""
    for letter in text:
        await (press_key(tab, "Enter", 13) if letter == "\n" else tab.call("Input.insertText", text=letter))


async def test_users_and_agent_converge_across_leader_failure(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster")
    gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
    with contextlib.ExitStack() as stack:
        for server in (cluster, gateway):
            await asyncio.to_thread(stack.enter_context, running(server))
        example_dir = await asyncio.to_thread(examples.build_example, "notes", tmp_path)
        # Two copies of Yjs would lose updates.
        assert (example_dir / "built" / "notes.js").read_text().count("__ $YJS$ __") == 1
        serving = examples.serve_example(
            example_dir, cluster, {"AGENT_PAUSE": "0.05", "DURABLE_STREAMS_URL": gateway.url}
        )
        url = await asyncio.to_thread(stack.enter_context, serving)
        for name in ("one", "other"):
            (tmp_path / name).mkdir()
        async with (
            running_browser(tmp_path / "one") as first_browser,
            running_browser(tmp_path / "other") as second_browser,
        ):
            first = await first_browser.open_tab()
            second = await second_browser.open_tab()
            await join_as(first, url, "Kyle")
            await join_as(second, url, "Sam")
            await press_key(first, "End", 35, CTRL_MODIFIER)
            await press_key(second, "End", 35)
            await type_text(first, "- [ ] Find a band\n")
            os.kill(cluster.pids[cluster.leader()], 9)
            await asyncio.gather(type_text(first, "@Ada, and now?\n"), type_text(second, " of the"))
            await first.wait_until(contains_text("Find a band."))
            # Edits made offline are synchronized after the client reconnects.
            await first.call("Network.enable")
            await first.call("Network.emulateNetworkConditions", offline=True, **NETWORK_CONDITIONS)
            await asyncio.gather(type_text(first, "I know one!"), type_text(second, " team"))
            await first.wait_until("document.body.className === 'reconnecting'")
            await first.call("Network.emulateNetworkConditions", offline=False, **NETWORK_CONDITIONS)
            for tab, others in ((first, ("Sam", "Ada")), (second, ("Kyle", "Ada"))):
                await tab.wait_until(f"{EDITOR_TEXT} === {json.dumps(EXPECTED_TEXT)}")
                await tab.wait_until(" && ".join(map(shows_cursor, others)))
            if SCREENSHOTS is not None:
                await asyncio.to_thread((SCREENSHOTS / "notes.png").write_bytes, await second.screenshot())
            # Until its last edit is acknowledged, the page would block the navigation with a dialog.
            await first.wait_until("document.body.className === 'synced'")
            await first.navigate("about:blank")
            await second.wait_until("!document.body.innerText.includes('Kyle')")
