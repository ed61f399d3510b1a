"""Browser test of ``examples/notes``: two users and an agent edit one document during a leader failure."""

import asyncio
import contextlib
import json
import os
from pathlib import Path

import pytest

from tests.e2e import examples
from tests.e2e.devtools import Tab, tabs
from tests.support.cluster_process import LocalCluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import running

pytestmark = pytest.mark.nightly(part="browser")

SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""
TEXT = """[...document.querySelectorAll('.cm-line')].map((line) => {
    const copy = line.cloneNode(true)
    copy.querySelectorAll('.cm-ySelectionCaret').forEach((caret) => caret.remove())
    return copy.textContent
}).join('\\n')"""
"""JavaScript expression for the editor's text, without the name labels of remote cursors."""
WRITTEN = """\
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
CONTROL = 2
CONNECTION = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}


def has(words: str) -> str:
    """Return a JavaScript condition that is true if the editor contains ``text``."""
    return f"({TEXT}).includes({json.dumps(words)})"


def writes(name: str) -> str:
    """Return a JavaScript condition that is true if the cursor labeled ``name`` is visible."""
    shown = f"label.textContent === {json.dumps(name)} && label.checkVisibility({{ opacityProperty: true }})"
    return f"[...document.querySelectorAll('.cm-ySelectionInfo')].some((label) => {shown})"


async def come(tab: Tab, url: str, name: str) -> None:
    await tab.go(url)
    await tab.until(has("invitation."))
    await tab.value("document.querySelector('input').select()")
    await tab.call("Input.insertText", text=name)
    await tab.value("document.querySelector('.cm-content').focus()")


async def press(tab: Tab, key: str, code: int, modifiers: int = 0) -> None:
    for kind in ("keyDown", "keyUp"):
        known = {"key": key, "code": key, "windowsVirtualKeyCode": code, "modifiers": modifiers}
        await tab.call("Input.dispatchKeyEvent", type=kind, **known)


async def write(tab: Tab, words: str) -> None:
    """Type text one character at a time."""
    for letter in words:
        await (press(tab, "Enter", 13) if letter == "\n" else tab.call("Input.insertText", text=letter))


async def _play(folder: Path) -> None:
    cluster = LocalCluster(folder / "cluster")
    gateway = GatewayServer(folder / "gateway", cluster.targets)
    with contextlib.ExitStack() as stack:
        for server in (cluster, gateway):
            await asyncio.to_thread(stack.enter_context, running(server))
        place = await asyncio.to_thread(examples.built, "notes", folder)
        # Two copies of Yjs would lose updates.
        assert (place / "built" / "notes.js").read_text().count("__ $YJS$ __") == 1
        serving = examples.served(place, cluster, {"AGENT_PAUSE": "0.05", "DURABLE_STREAMS_URL": gateway.url})
        url = await asyncio.to_thread(stack.enter_context, serving)
        for name in ("one", "other"):
            (folder / name).mkdir()
        async with tabs(folder / "one") as one, tabs(folder / "other") as other:
            first, second = await one.open(), await other.open()
            await come(first, url, "Kyle")
            await come(second, url, "Sam")
            await press(first, "End", 35, CONTROL)
            await press(second, "End", 35)
            await write(first, "- [ ] Find a band\n")
            os.kill(cluster.pids[cluster.leader()], 9)
            await asyncio.gather(write(first, "@Ada, and now?\n"), write(second, " of the"))
            await first.until(has("Find a band."))
            # Edits made offline are synchronized after the client reconnects.
            await first.call("Network.enable")
            await first.call("Network.emulateNetworkConditions", offline=True, **CONNECTION)
            await asyncio.gather(write(first, "I know one!"), write(second, " team"))
            await first.until("document.body.className !== 'connected'")
            await first.call("Network.emulateNetworkConditions", offline=False, **CONNECTION)
            for tab, others in ((first, ("Sam", "Ada")), (second, ("Kyle", "Ada"))):
                await tab.until(f"{TEXT} === {json.dumps(WRITTEN)}")
                await tab.until(" && ".join(map(writes, others)))
            if SCREENSHOTS is not None:
                await asyncio.to_thread((SCREENSHOTS / "notes.png").write_bytes, await second.screenshot())
            await first.go("about:blank")
            await second.until("!document.body.innerText.includes('Kyle')")


def test_people_and_an_agent_write_one_text(tmp_path: Path) -> None:
    asyncio.run(_play(tmp_path))
