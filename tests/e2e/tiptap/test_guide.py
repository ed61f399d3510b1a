"""The React component of the Yjs guide, with Tiptap and IndexedDB in Chromium."""

import asyncio
import json
import queue
import subprocess
from pathlib import Path

import httpx
import pytest

from tests.e2e import chromium
from tests.e2e.devtools import Tab, running_browser
from tests.support import doc_blocks, npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.nightly(part="browser")

HERE = Path(__file__).parent
NETWORK_CONDITIONS = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}


def bundle_page(server_url: str) -> str:
    """Return the page as one script. It has React's development build, in which StrictMode repeats effects."""
    (block,) = doc_blocks.read_inputs("docs/guides/yjs.md", "react")
    esbuild = npm.packages(HERE) / "node_modules" / ".bin" / "esbuild"
    with npm.workspace(HERE / "guide.mjs", project=HERE) as folder:
        (folder / "note.jsx").write_text(block.code.replace("http://127.0.0.1:4437", server_url))
        command = [str(esbuild), "guide.mjs", "--bundle", "--jsx=automatic", "--log-level=warning"]
        return subprocess.check_output(command, cwd=folder, env=npm.environment(), text=True, timeout=120)


async def wait_for_editor(tab: Tab, status: str, text: str) -> None:
    await tab.wait_until(
        f"document.querySelector('output').textContent.includes({json.dumps(status)})"
        f" && document.querySelector('.tiptap').textContent === {json.dumps(text)}"
    )
    assert await tab.evaluate("document.querySelectorAll('.tiptap').length") == 1


async def type_text(tab: Tab, text: str) -> None:
    await tab.evaluate("document.querySelector('.tiptap').focus()")
    await tab.call("Input.insertText", text=text)


async def unmount(tab: Tab) -> None:
    """Remove the component, and wait until all sessions have ended. The last one restores the global ``fetch``."""
    await tab.evaluate("show(null)")
    await tab.wait_until("fetch === plainFetch")


async def request(method: str, url: str) -> bytes:
    response = await asyncio.to_thread(httpx.request, method, url)
    return response.raise_for_status().content


@pytest.mark.parametrize("mode", ["plain", "strict"])
async def test_component_saves_draft_and_keeps_deleted_text_local(tmp_path: Path, mode: str) -> None:
    with running_server("--in-memory") as server, chromium.serve_pages(queue.SimpleQueue()) as origin:
        url = f"{server.url}/v1/yjs/demo/docs/plan"
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab(f"{origin}/blank.html?{mode}")
            await tab.wait_until(f"location.origin === {json.dumps(origin)} && document.body")
            await tab.evaluate(bundle_page(server.url))

            await tab.call("Network.enable")
            await tab.call("Network.emulateNetworkConditions", offline=True, **NETWORK_CONDITIONS)
            await tab.evaluate("show('plan')")
            await wait_for_editor(tab, "reconnecting", "")
            await type_text(tab, "draft")
            await wait_for_editor(tab, "reconnecting", "draft")
            await unmount(tab)

            await tab.call("Network.emulateNetworkConditions", offline=False, **NETWORK_CONDITIONS)
            await tab.evaluate("show('plan')")
            await wait_for_editor(tab, "synced", "draft")
            assert b"draft" in await request("GET", f"{url}?offset=-1")

            await tab.evaluate("show('other')")
            await wait_for_editor(tab, "synced", "")
            await request("DELETE", url)
            await request("PUT", url)
            await tab.evaluate("show('plan')")
            await wait_for_editor(tab, "came from another document", "draft")
            await unmount(tab)
            assert await request("GET", f"{url}?offset=-1") == b""
            assert await tab.evaluate("errors") == []
