"""A fake model with OpenAI's Chat Completions API, and the service behind the agent's tool.

The model derives each step from the tool results in its prompt, so a lost result makes it repeat a tool. Like some real
providers, it rejects a prompt that ends with the assistant's text or has a tool call without a result.
"""

import contextlib
import json
import queue
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Literal
from uuid import uuid4

from tests.support.server_process import LOOPBACK

STEP_COUNT = 10
FAULTY_STEP = 5
OTHER_QUESTION = "Never mind."
LAST_TEXT = "Done."
Fault = Literal["text", "tool", "error", "eof", "junk"]
"""A fault in one step.

- ``text`` and ``tool``: The call hangs in the model's text, or in the tool.
- ``error``: The model reports an error after its text.
- ``eof``: The model's stream ends without a finish reason.
- ``junk``: The model sends an unknown event, and continues. The AI SDK reports an error, but does not end its loop.
"""


class Provider(ThreadingHTTPServer):
    """The server. Each path starts with the port of the calling backend.

    Attributes:
        faults: The faults of the next runs of ``FAULTY_STEP``.
        hanging: The backend's port for each call that has begun to hang.
        disconnected: Set when a backend has abandoned such a call.
        invoices: The argument of each call of the tool.
    """

    def __init__(self, faults: list[Fault]) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.faults = list(faults)
        self.step_count = STEP_COUNT
        self.hanging: queue.SimpleQueue[int] = queue.SimpleQueue()
        self.disconnected = threading.Event()
        self.invoices: list[int] = []
        self.rejected_prompts: list[object] = []

    def take_fault(self, fault: Fault, step: int) -> bool:
        if step != FAULTY_STEP or self.faults[:1] != [fault]:
            return False
        del self.faults[0]
        return True


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/tool"):
            self._run_tool(body)
        elif _is_valid_prompt(body["messages"]):
            self._run_model(body["messages"], body["tools"][0]["function"]["name"])
        else:
            self.server.rejected_prompts.append(body["messages"])
            self.send_error(400)

    def _run_tool(self, number: int) -> None:
        self.server.invoices.append(number)
        if self.server.take_fault("tool", number):
            self._hang()
            return
        self._send_head("text/plain")
        self.wfile.write(f"sent {number}".encode())

    def _run_model(self, prompt: list[dict[str, Any]], tool_name: str) -> None:
        self._send_head("text/event-stream")
        step = 1 + sum(message["role"] == "tool" and message["content"].startswith("sent ") for message in prompt)
        if step > self.server.step_count or OTHER_QUESTION in str(prompt[-1]):
            self._send_delta({"content": LAST_TEXT})
            self._send_delta({}, "stop")
            return
        self._send_delta({"content": f"Step {step}."})
        if self.server.take_fault("eof", step):
            return
        if self.server.take_fault("junk", step):
            self._send_event({"type": "ping"})
            tool_name = "unknown"  # A real tool in this step would race with the cancellation.
        if self.server.take_fault("text", step):
            self._hang()
        elif self.server.take_fault("error", step):
            self._send_event({"error": {"message": "the model is overloaded"}})
        else:
            function = {"name": tool_name, "arguments": json.dumps({"number": step})}
            self._send_delta(
                {"tool_calls": [{"index": 0, "id": uuid4().hex, "type": "function", "function": function}]}
            )
            self._send_delta({}, "tool_calls")

    def _hang(self) -> None:
        self.server.hanging.put(int(self.path.split("/")[1]))
        with contextlib.suppress(ConnectionError):
            self.rfile.read()
        self.server.disconnected.set()

    def _send_head(self, content_type: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()

    def _send_delta(self, delta: object, finish_reason: str | None = None) -> None:
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        self._send_event(
            {"id": "r", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": [choice]}
        )

    def _send_event(self, event: object) -> None:
        self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())


def _is_valid_prompt(prompt: list[dict[str, Any]]) -> bool:
    call_ids = [call["id"] for message in prompt for call in message.get("tool_calls", [])]
    result_ids = [message["tool_call_id"] for message in prompt if message["role"] == "tool"]
    return prompt[-1]["role"] != "assistant" and call_ids == result_ids


@contextlib.contextmanager
def running_provider(faults: list[Fault]) -> Iterator[Provider]:
    with Provider(faults) as provider:
        threading.Thread(target=provider.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()
