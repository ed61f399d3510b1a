"""A minimal Chrome DevTools Protocol client that drives browser tabs."""

import asyncio
import base64
import contextlib
import itertools
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp

from tests.e2e.chromium import browser
from tests.support.server_process import until

LIMIT_S = 30.0


class Tab:
    """A browser tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result."""
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": params})
        async with asyncio.timeout(2 * LIMIT_S):
            while True:
                said = await self._socket.receive_json()
                if said.get("id") == number:
                    assert "error" not in said, said
                    found: dict[str, Any] = said["result"]
                    return found

    async def value(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value. Promises are awaited."""
        found = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def until(self, condition: str) -> None:
        """Wait until a JavaScript expression is truthy, polling every 5 ms."""
        script = f"""new Promise((resolve, reject) => {{
            const timer = setTimeout(() => reject(document.body.innerText), {LIMIT_S * 1000});
            const poll = () => ({condition}) ? (clearTimeout(timer), resolve(true)) : setTimeout(poll, 5);
            poll()
        }})"""
        while True:
            try:
                await self.value(script)
            except AssertionError as error:
                if "navigated" not in str(error):
                    raise  # Retry only if a navigation interrupted the script.
            else:
                return

    async def go(self, url: str) -> None:
        """Load ``url`` in this tab."""
        await self.call("Page.navigate", url=url)

    async def screenshot(self) -> bytes:
        """Return a PNG screenshot of the tab."""
        return base64.b64decode((await self.call("Page.captureScreenshot"))["data"])


class Tabs:
    """A running browser in which tabs can be opened."""

    def __init__(self, client: aiohttp.ClientSession, address: str) -> None:
        self._client = client
        self._address = address

    async def open(self, url: str = "about:blank") -> Tab:
        """Open a new tab."""
        async with self._client.put(f"http://{self._address}/json/new?{url}") as made:
            target = json.loads(await made.text())
        tab = Tab(await self._client.ws_connect(target["webSocketDebuggerUrl"], max_msg_size=0))
        await tab.call("Emulation.setFocusEmulationEnabled", enabled=True)  # Clients pause in background tabs.
        return tab


@contextlib.asynccontextmanager
async def tabs(folder: Path) -> AsyncIterator[Tabs]:
    """Start a browser with remote debugging enabled, and kill it on exit."""
    log = folder / "browser.log"
    with browser("about:blank", folder, "--remote-debugging-port=0", "--window-size=760,560"):
        found: list[str] = []

        def listens() -> bool:
            found.extend(re.findall(r"DevTools listening on ws://([^/]+)/", log.read_text(errors="replace")))
            return bool(found)

        await asyncio.to_thread(until, listens, "the browser did not open its DevTools port")
        async with aiohttp.ClientSession() as client:
            yield Tabs(client, found[0])
