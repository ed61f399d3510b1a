"""Tabs of a real browser, driven from outside by the protocol of its developer tools."""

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

from tests.e2e.browsing import browser
from tests.support.server_process import until

LIMIT_S = 30.0


class Tab:
    """One page."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Ask the tab for something, and wait for its answer."""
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
        """What an expression is on the page; a promise is waited for."""
        found = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def until(self, condition: str) -> None:
        """Until this expression holds, which is looked at again with each frame."""
        script = f"""new Promise((resolve, reject) => {{
            const late = setTimeout(() => reject(document.body.innerText), {LIMIT_S * 1000});
            const look = () => ({condition}) ? (clearTimeout(late), resolve(true)) : setTimeout(look, 5);
            look()
        }})"""
        while True:
            try:
                await self.value(script)
            except AssertionError as error:
                if "navigated" not in str(error):
                    raise  # Else the page was loaded anew meanwhile.
            else:
                return

    async def go(self, url: str) -> None:
        """Open a page in this tab."""
        await self.call("Page.navigate", url=url)

    async def screenshot(self) -> bytes:
        """As it looks now, as PNG."""
        return base64.b64decode((await self.call("Page.captureScreenshot"))["data"])


class Tabs:
    """Of one browser."""

    def __init__(self, client: aiohttp.ClientSession, address: str) -> None:
        self._client = client
        self._address = address

    async def open(self, url: str = "about:blank") -> Tab:
        """A new one."""
        async with self._client.put(f"http://{self._address}/json/new?{url}") as made:
            target = json.loads(await made.text())
        tab = Tab(await self._client.ws_connect(target["webSocketDebuggerUrl"], max_msg_size=0))
        await tab.call("Emulation.setFocusEmulationEnabled", enabled=True)  # Clients rest while nobody looks.
        return tab


@contextlib.asynccontextmanager
async def tabs(folder: Path) -> AsyncIterator[Tabs]:
    """A browser for the length of a block."""
    log = folder / "browser.log"
    with browser("about:blank", folder, "--remote-debugging-port=0", "--window-size=760,560"):
        found: list[str] = []

        def listens() -> bool:
            found.extend(re.findall(r"DevTools listening on ws://([^/]+)/", log.read_text(errors="replace")))
            return bool(found)

        await asyncio.to_thread(until, listens, "no browser")
        async with aiohttp.ClientSession() as client:
            yield Tabs(client, found[0])
