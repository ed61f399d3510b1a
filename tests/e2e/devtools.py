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

from tests.e2e.chromium import launch_browser
from tests.support.server_process import wait_until

TIMEOUT_S = 30.0


class Tab:
    """A browser tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._request_ids = itertools.count(1)

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Call a DevTools method and return its result."""
        request_id = next(self._request_ids)
        await self._socket.send_json({"id": request_id, "method": method, "params": params})
        async with asyncio.timeout(2 * TIMEOUT_S):
            while True:
                message = await self._socket.receive_json()
                if message.get("id") == request_id:
                    assert "error" not in message, message
                    result: dict[str, Any] = message["result"]
                    return result

    async def evaluate(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value. Promises are awaited."""
        result = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    async def wait_until(self, condition: str) -> None:
        """Wait until a JavaScript expression is truthy, polling every 5 ms."""
        script = f"""new Promise((resolve, reject) => {{
            const timer = setTimeout(() => reject(document.body.innerText), {TIMEOUT_S * 1000});
            const poll = () => ({condition}) ? (clearTimeout(timer), resolve(true)) : setTimeout(poll, 5);
            poll()
        }})"""
        while True:
            try:
                await self.evaluate(script)
            except AssertionError as error:
                if not re.search("navigated|context was destroyed|default execution context", str(error)):
                    raise  # Retry only if a navigation interrupted the script.
            else:
                return

    async def navigate(self, url: str) -> None:
        """Load ``url`` in this tab."""
        await self.call("Page.navigate", url=url)

    async def screenshot(self) -> bytes:
        """Return a PNG screenshot of the tab."""
        return base64.b64decode((await self.call("Page.captureScreenshot"))["data"])


class Browser:
    """A running browser in which tabs can be opened."""

    def __init__(self, client: aiohttp.ClientSession, address: str, sockets: contextlib.AsyncExitStack) -> None:
        self._client = client
        self._sockets = sockets
        self._address = address

    async def open_tab(self, url: str = "about:blank") -> Tab:
        """Open a new tab."""
        async with self._client.put(f"http://{self._address}/json/new?{url}") as response:
            target = json.loads(await response.text())
        connecting = self._client.ws_connect(target["webSocketDebuggerUrl"], max_msg_size=0)
        tab = Tab(await self._sockets.enter_async_context(connecting))
        await tab.call("Emulation.setFocusEmulationEnabled", enabled=True)  # Clients pause in background tabs.
        return tab


@contextlib.asynccontextmanager
async def running_browser(directory: Path, *flags: str) -> AsyncIterator[Browser]:
    """Start a browser with remote debugging enabled, and kill it on exit."""
    log = directory / "browser.log"
    with launch_browser("about:blank", directory, "--remote-debugging-port=0", "--window-size=760,560", *flags):
        addresses: list[str] = []

        def is_listening() -> bool:
            addresses.extend(re.findall(r"DevTools listening on ws://([^/]+)/", log.read_text(errors="replace")))
            return bool(addresses)

        await asyncio.to_thread(wait_until, is_listening, "the browser did not open its DevTools port")
        # A WebSocket that is still open when the loop ends causes a ResourceWarning in a later test.
        async with aiohttp.ClientSession() as client, contextlib.AsyncExitStack() as sockets:
            yield Browser(client, addresses[0], sockets)
