"""An OpenAI-compatible model server whose calls a browser test answers step by step."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

from aiohttp import web

from tests.e2e.devtools import Tab
from tests.support import fake_llm
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S

ALERT = "(document.querySelector('main [role=alert]')?.textContent ?? '')"


class ModelCall:
    """A model call whose tokens the test sends."""

    def __init__(self, messages: list[dict[str, Any]], token_numbers: Iterator[int], selector: str) -> None:
        self.messages = messages
        self.text = ""
        self.events: asyncio.Queue[bytes] = asyncio.Queue()
        self.ended = asyncio.Event()
        self._token_numbers = token_numbers
        self._shown_text = f"[...document.querySelectorAll('{selector}')].at(-1)?.textContent"

    def send_tokens(self) -> None:
        for number in itertools.islice(self._token_numbers, 3):
            self.text += f"t{number} "
            self.events.put_nowait(fake_llm.event(number))

    def call_tool(self, name: str, **arguments: Any) -> None:
        function = {"name": name, "arguments": json.dumps(arguments)}
        tool_call = {"index": 0, "id": f"call{next(self._token_numbers)}", "type": "function", "function": function}
        self._send_choice({"delta": {"tool_calls": [tool_call]}})
        self.finish("tool_calls")

    def finish(self, reason: str = "stop") -> None:
        self._send_choice({"delta": {}, "finish_reason": reason})
        self.events.put_nowait(fake_llm.END)

    async def wait_until_shown(self, tab: Tab, error: str = "") -> None:
        """Wait until a tab shows exactly the tokens that were sent, and the given error."""
        await tab.wait_until(f"{self._shown_text} === {self.text!r} && {ALERT} === {error!r}")

    async def continue_in(self, tab: Tab) -> None:
        self.send_tokens()
        await self.wait_until_shown(tab)

    async def wait_until_cancelled(self) -> None:
        await asyncio.wait_for(self.ended.wait(), READY_TIMEOUT_S)

    def _send_choice(self, choice: dict[str, Any]) -> None:
        chunk = {"choices": [{"index": 0, **choice}]}
        self.events.put_nowait(f"data: {json.dumps(chunk)}\n\n".encode())


@contextlib.asynccontextmanager
async def running_model(port: int, selector: str) -> AsyncIterator[asyncio.Queue[ModelCall]]:
    """Serve the model, and yield the queue of its calls. ``selector`` finds the texts of the answers on a page."""
    calls: asyncio.Queue[ModelCall] = asyncio.Queue()
    token_numbers = itertools.count()  # No two answers have the same text.

    async def complete(request: web.Request) -> web.StreamResponse:
        body = await request.json()
        call = ModelCall(body["messages"], token_numbers, selector)
        calls.put_nowait(call)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        try:
            await response.prepare(request)
            while (event := await call.events.get()) != fake_llm.END:
                await response.write(event)
            await response.write(fake_llm.END)
        finally:
            call.ended.set()
        return response

    app = web.Application()
    app.router.add_post("/chat/completions", complete)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1)
    await runner.setup()
    await web.TCPSite(runner, LOOPBACK, port).start()
    try:
        yield calls
    finally:
        await runner.cleanup()


async def click(tab: Tab, label: str, **fields: str) -> None:
    """Wait for an enabled button or a link, fill in the named fields, and click it."""
    elements = "[...document.querySelectorAll('button:enabled, a')]"
    element = f"{elements}.find((element) => element.textContent === {label!r})"
    await tab.wait_until(element)
    for name, value in fields.items():
        await tab.evaluate(f"document.querySelector('[name={name}]').value = {value!r}")
    await tab.evaluate(f"{element}.click()")


async def ask(tab: Tab, calls: asyncio.Queue[ModelCall]) -> ModelCall:
    """Send a message, and return its model call once the tab shows the first tokens."""
    await click(tab, "Send", text="Hello")
    call = await asyncio.wait_for(calls.get(), READY_TIMEOUT_S)
    await call.continue_in(tab)
    return call
