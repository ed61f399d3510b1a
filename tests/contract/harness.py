"""The scripted backends, and a page that speaks HTTP to them.

One process per language serves both frontends. Each request scripts the backend:

- The header ``X-Login`` has the login as JSON, and ``X-Cluster`` has the cluster's addresses and the timeout. Its
  ``drainSeconds`` is the time for which the step ``close`` lets answers finish. Its ``prefix``, ``token``,
  ``limits``, ``leaseSeconds``, ``fileOrigins`` and ``requireFinishReason`` replace the defaults.
  Each value of that header has its own handler.
- The header ``X-Logout`` names a gate that ends the login of a request in flight. If its file has another login,
  TypeScript's ``authenticate`` returns that one.
- The body's ``script`` has the model's chunks. The step ``{"wait": GATE}`` waits for ``Backend.open_gate``, and
  ``{"throw": TEXT}`` raises an exception. A response without a request runs the script of ``Page.set_script``.
- The step ``{"cancel": true}`` raises a cancellation, and ``{"close": true}`` begins the handler's shutdown.
- The step ``{"item": VALUE}`` yields any value, such as a string.
- With the body's ``refuse``, ``beforeSend`` returns a response with that status, or returns false.
- With the body's ``hold``, ``beforeSend`` waits for the gate of that name.
- ``onFinish`` raises an exception for the chat ``failing-hook``.
- The only client tool is ``locate``.

The backend records each call of ``generate``, ``beforeSend``, ``onFinish``, ``onExhausted`` and ``onError``, with
TypeScript's names. The record and the gates are files, so they also work during a shutdown.
"""

import contextlib
import json
import socket
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import httpx

from durable_streams_client import tokens
from tests.support import npm
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, clean_environment, free_ports, wait_until

KEY = "k" * 40
LANGUAGES = ("python", "typescript")
FRONTENDS = ("ai-sdk", "tanstack")
EXPIRING_PREFIX = "expiring-"
"""The streams of a tenant whose name starts with this have a default TTL of one hour."""
Json = dict[str, Any]


@dataclass
class Backend:
    """A running scripted backend."""

    language: str
    node: Server
    process: Process
    folder: Path
    http: httpx.Client

    def read_calls(self) -> list[Json]:
        """Return all recorded calls."""
        lines = (self.folder / "calls.jsonl").read_bytes().split(b"\n")
        return [json.loads(line) for line in lines[:-1]]

    def open_gate(self, name: str) -> None:
        (self.folder / name).touch()


@contextlib.contextmanager
def running_backend(language: str, node: Server) -> Iterator[Backend]:
    """Run a backend whose token has only the documented scopes."""
    [port] = free_ports(1)
    scope = "tenants/"
    token = tokens.mint(KEY, create=scope, append=scope, read=scope, delete=scope, list=scope)
    if language == "python":
        command = [sys.executable, "-m", "uvicorn", "tests.contract.backend:app", "--timeout-graceful-shutdown", "2"]
        command += ["--app-dir", str(ROOT), "--port", str(port), "--no-access-log", "--timeout-keep-alive", "600"]
    else:
        command = [*npm.commands()[0], "backend.mjs", str(port)]
    with (
        npm.workspace(Path(__file__).with_name("backend.mjs")) as folder,
        httpx.Client(base_url=f"http://{LOOPBACK}:{port}", timeout=60, trust_env=False) as http,
    ):
        (folder / "calls.jsonl").touch()
        process = Process(command, clean_environment() | {"TOKEN": token}, folder, folder / "stderr.log")
        try:
            wait_until(lambda: is_listening(port) or not process.running, "the backend did not start")
            assert process.running, process.stderr
            yield Backend(language, node, process, folder, http)
        finally:
            process.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0


def new_id() -> str:
    return uuid4().hex


def assert_error(response: httpx.Response, status: int, text: str, *, retry_after: str | None = None) -> None:
    assert (response.status_code, response.text) == (status, text), f"{response.status_code} {response.text}"
    assert response.headers["Content-Type"].startswith("text/plain")
    assert response.headers["Cache-Control"] == "no-store"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers.get("Retry-After") == retry_after


def parse_events(response: httpx.Response) -> list[Json]:
    """Return the chunks of a UI message stream."""
    assert response.status_code == 200, response.text
    lines = [line.removeprefix("data: ") for line in response.text.split("\n") if line.startswith("data: ")]
    assert lines[-1] == "[DONE]"
    return [json.loads(line) for line in lines[:-1]]


@dataclass
class Page:
    """A user's requests to one frontend of one backend. Use ``dataclasses.replace`` for another login or backend.

    Attributes:
        login: A user, an object with ``tenant`` and ``user``, or None. The default is Ann in a new tenant.
        cluster: Replacements for the backend's ``url``, ``grpc`` and ``timeoutSeconds``.
    """

    backend: Backend
    frontend: str
    login: Any = field(default_factory=lambda: {"tenant": new_id(), "user": "ann"})
    cluster: Json = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._earlier_errors = len(self._read_errors())

    @property
    def tenant(self) -> Any:
        return self.login.get("tenant") if isinstance(self.login, dict) else self.login

    def as_member(self, user: str) -> Page:
        """Return the page of another user of this tenant."""
        return replace(self, login={"tenant": self.tenant, "user": user})

    def request(self, method: str, path: str = "", *, stream: bool = False, **options: Any) -> httpx.Response:
        """Send a request to a path under the handler. With ``stream``, the caller must close the response."""
        options["headers"] = self._headers() | options.get("headers", {})
        request = self.backend.http.build_request(method, f"/{self.frontend}/chat{path}", **options)
        return self.backend.http.send(request, stream=stream)

    def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a method of the backend for this tenant. ``updateMessages`` takes the new list instead of a function."""
        call = {"method": method, "arguments": arguments, "options": {"tenant": self.tenant, **options}}
        response = self.backend.http.post(f"/methods/{self.frontend}", json=call, headers=self._headers())
        if response.status_code != 200:
            raise RuntimeError(response.text)
        return response.json()

    def set_script(self, script: list[Json]) -> None:
        """Set the model's chunks for this tenant's calls of ``completeAnswer``."""
        (self.backend.folder / f"{self.tenant}.json").write_text(json.dumps(script))

    def question(self, text: str, message_id: str | None = None) -> Json:
        part = {"type": "text", "text" if self.frontend == "ai-sdk" else "content": text}
        return {"id": message_id or new_id(), "role": "user", "parts": [part]}

    def text_chunks(self, text: str) -> list[Json]:
        """Return the model's chunks for a text part."""
        if self.frontend == "ai-sdk":
            delta = {"type": "text-delta", "id": "t", "delta": text}
            return [{"type": "text-start", "id": "t"}, delta, {"type": "text-end", "id": "t"}]
        message = {"messageId": new_id()}
        return [
            {"type": "TEXT_MESSAGE_START", "role": "assistant", **message},
            {"type": "TEXT_MESSAGE_CONTENT", "delta": text, **message},
            {"type": "TEXT_MESSAGE_END", **message},
        ]

    def tool_chunks(self, output: str) -> list[Json]:
        """Return the model's chunks for a call of a backend tool, and for its result."""
        call = {"toolCallId": new_id()}
        if self.frontend == "ai-sdk":
            return [
                {"type": "tool-input-available", "toolName": "search", "input": {}, **call},
                {"type": "tool-output-available", "output": output, **call},
            ]
        return [
            {"type": "TOOL_CALL_START", "toolCallName": "search", **call},
            {"type": "TOOL_CALL_ARGS", "delta": "{}", **call},
            {"type": "TOOL_CALL_END", **call},
            {"type": "TOOL_CALL_RESULT", "messageId": new_id(), "content": output, **call},
        ]

    def answer(self, text: str, *, gate: str | None = None) -> list[Json]:
        """Return the script of a whole answer. With a gate, it waits after its text."""
        steps = [*self.text_chunks(text), *([{"wait": gate}] if gate else [])]
        if self.frontend == "ai-sdk":
            return steps
        run = {"threadId": "t", "runId": new_id()}
        return [{"type": "RUN_STARTED", **run}, *steps, {"type": "RUN_FINISHED", **run}]

    def send_path(self, chat_id: str) -> str:
        return "" if self.frontend == "ai-sdk" else f"/{quote(chat_id, safe='')}"

    def send(self, chat_id: str, messages: Sequence[Json], *, stream: bool = False, **fields: Any) -> httpx.Response:
        """Send a conversation, with further fields of the body such as ``script``."""
        body = {"id": chat_id, "messages": messages, "trigger": "submit-message", **fields}
        return self.request("POST", self.send_path(chat_id), json=body, stream=stream)

    def start(self, chat_id: str, messages: Sequence[Json], **fields: Any) -> None:
        """Send a conversation, and disconnect once the backend has called the model."""
        count = len(self.calls("generate"))
        with contextlib.closing(self.send(chat_id, messages, stream=True, **fields)) as response:
            assert response.is_success, response.read()
        self.wait_for("generate", count + 1)

    def complete(self, chat_id: str, messages: Sequence[Json], **fields: Any) -> Json:
        """Send a conversation, and return the context of ``onFinish``."""
        count = len(self.calls("onFinish"))
        response = self.send(chat_id, messages, **fields)
        assert response.is_success, response.text
        return self.wait_for("onFinish", count + 1)[-1]

    def stop(self, chat_id: str, response_id: str | None = None) -> httpx.Response:
        """Stop a response, by default the newest one."""
        response_id = response_id or self.request("GET", f"/{chat_id}").json()["responseId"]
        separator = "?response_id=" if self.frontend == "ai-sdk" else "/"
        return self.request("POST", f"/{chat_id}/stop{separator}{response_id}")

    def calls(self, name: str) -> list[Json]:
        """Return the contexts with which the backend has called a function for this tenant."""
        calls = self.backend.read_calls()
        return [call for call in calls if call.pop("name") == name and call["tenant"] == self.tenant]

    def wait_for(self, name: str, count: int = 1) -> list[Json]:
        wait_until(lambda: len(self.calls(name)) >= count, lambda: f"no call of {name}: {self.errors()}")
        return self.calls(name)

    def errors(self) -> list[str]:
        """Return the errors that the backend has reported since this page was created."""
        return self._read_errors()[self._earlier_errors :]

    def wait_for_errors(self) -> list[str]:
        wait_until(lambda: bool(self.errors()), "the backend reported no error")
        return self.errors()

    def _read_errors(self) -> list[str]:
        return [call["text"] for call in self.backend.read_calls() if call["name"] == "onError"]

    def _headers(self) -> dict[str, str]:
        node = self.backend.node
        cluster = {"url": node.url, "grpc": f"{LOOPBACK}:{node.ports['grpc']}", "timeoutSeconds": 30} | self.cluster
        return {"X-Login": json.dumps(self.login), "X-Cluster": json.dumps(cluster)}
