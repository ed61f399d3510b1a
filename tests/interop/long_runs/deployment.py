"""A node with authentication, several processes that run the guide's code, and a page."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from durable_streams_client import sync
from tests.contract.harness import KEY, is_listening
from tests.interop.long_runs.provider import Provider
from tests.support import doc_blocks, npm
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    Process,
    Server,
    clean_environment,
    free_ports,
    running_server,
    wait_until,
)

HERE = Path(__file__).parent
PROJECT = HERE.parent / "failover" / "node_tutorial"
USER = "Michał"
"""A header cannot carry this name as text, so the lease's final message must be encoded."""
QUESTION = "Send ten invoices."
LEASE_S = 5
"""Shorter than the default, because the tests wait for the leases of killed and paused backends to expire."""
PYTHON_ASK_ROUTE = f"@app.post('/ask/{{chat}}')\nasync def ask(chat):\n    await start_invoicing(chat, {USER!r})\n"
JAVASCRIPT_ASK_ROUTE = (
    f"app.post('/ask/:id', (c) => startInvoicing(c.req.param('id'), {USER!r}).then(() => c.json(0)))\n"
)


class Deployment:
    """The processes of one test. Requests go to the oldest backend that has received no signal."""

    def __init__(
        self, language: str, node: Server, provider: Provider, folder: Path, stack: contextlib.ExitStack
    ) -> None:
        self.provider = provider
        self.backends: dict[int, Process] = {}
        """The backends that have received no signal, by port."""
        self._language = language
        self._node = node
        self._folder = folder
        self._stack = stack
        self._token = _mint_token(folder)
        self._http = stack.enter_context(httpx.Client(timeout=READY_TIMEOUT_S, trust_env=False))
        self._page: Process | None = None

    @property
    def _url(self) -> str:
        return f"http://{LOOPBACK}:{next(iter(self.backends))}"

    def start_backends(self, count: int) -> None:
        for port in free_ports(count):
            provider_url = f"http://{LOOPBACK}:{self.provider.server_port}/{port}"
            env = {
                "PORT": str(port),
                "TOKEN": self._token,
                "CHAT_USER": USER,
                "CLUSTER_URL": self._node.url,
                "CLUSTER_TARGET": f"{LOOPBACK}:{self._node.ports['grpc']}",
                "OPENAI_API_KEY": "none",
                "OPENAI_BASE_URL": provider_url,
                "TOOL_URL": f"{provider_url}/tool",
            }
            if self._language == "python":
                command = [sys.executable, "-m", "uvicorn", "app:app", "--timeout-graceful-shutdown", "2"]
                command += ["--port", str(port)]
            else:
                command = [*npm.commands()[0], "server.js"]
            self.backends[port] = self._start(f"backend-{port}", command, env)
        wait_until(lambda: all(map(is_listening, self.backends)), "a backend did not start")

    def open_page(self) -> None:
        self._page = self._start("page", [*npm.commands()[0], "page.mjs", self._url], {})

    def close_page(self) -> None:
        assert self._page is not None
        self._page.kill()
        self._page = None

    def call_page(self, command: str, argument: str = "") -> Any:
        """Run a command of ``page.mjs``, and return the page's ``messages`` and ``status``."""
        assert self._page is not None
        self._page.write_stdin(json.dumps([command, argument]) + "\n")
        return json.loads(self._page.wait_line("{"))

    def request(self, method: str, path: str) -> httpx.Response:
        return self._http.request(method, self._url + path).raise_for_status()

    def send_signal(self, port: int, number: signal.Signals) -> Process:
        backend = self.backends.pop(port)
        if self._page is not None:
            self.call_page("route", self._url)
        os.kill(backend.pid, number)
        return backend

    @contextlib.contextmanager
    def pause_node(self) -> Iterator[None]:
        os.kill(self._node.process.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._node.process.pid, signal.SIGCONT)

    def wait_for_end_of_jobs(self) -> None:
        """Wait until no job or dead letter remains. Nothing can start a response after that."""
        with sync.Client(self._node.url, token=self._token) as client:
            wait_until(lambda: client.measure_prefix("answer-jobs/").streams == 0, "a job remains")

    def _start(self, name: str, command: list[str], env: dict[str, str]) -> Process:
        log = self._folder / f"{name}.log"
        process = Process(command, clean_environment() | env, self._folder, log, interactive=True)
        self._stack.callback(lambda: print(f"{name}:\n{process.stderr}"))  # pytest shows this if the test fails.
        self._stack.callback(process.kill)
        return process


def _mint_token(folder: Path) -> str:
    (block,) = doc_blocks.read_inputs("docs/guides/long-running-agents.md", "token")
    program, *arguments = shlex.split(block.code)
    command = [str(Path(sys.executable).with_name(program)), *arguments]
    return subprocess.check_output(command, cwd=folder, env=clean_environment(), text=True).strip()


def _read_backend(language: str) -> str:
    """Return the guide's code. The only changes are a shorter lease and a shorter retry delay."""
    # The lint of code blocks recognizes only literal names.
    if language == "python":
        blocks = doc_blocks.read_inputs("docs/guides/long-running-agents.md", "python")
        settings = {"AiSdkChats(client": f", lease_duration_s={LEASE_S}", ".recover(run_agent": ", retry_delay_s=1"}
    else:
        blocks = doc_blocks.read_inputs("docs/guides/long-running-agents.md", "javascript")
        settings = {"createChatHandler({": f" leaseSeconds: {LEASE_S},", ".recover(": "{ retryDelaySeconds: 1 }"}
    code = "".join(block.code for block in blocks)
    for call, setting in settings.items():
        assert code.count(call) == 1
        code = code.replace(call, call + setting)
    return code


@contextlib.contextmanager
def running_deployment(language: str, provider: Provider) -> Iterator[Deployment]:
    """Start two backends and a page."""
    sources = [HERE / name for name in ("shop.py", "shop.js", "page.mjs")]
    with npm.workspace(*sources, project=PROJECT) as folder, contextlib.ExitStack() as stack:
        (folder / "app.py").write_text(_read_backend("python") + PYTHON_ASK_ROUTE)
        (folder / "server.js").write_text(_read_backend("javascript") + JAVASCRIPT_ASK_ROUTE)
        auth_file = folder / "secure" / "auth.toml"
        auth_file.parent.mkdir()
        auth_file.touch(0o600)
        auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
        node = stack.enter_context(running_server("--in-memory", auth_file=str(auth_file)))
        deployment = Deployment(language, node, provider, folder, stack)
        deployment.start_backends(2)
        deployment.open_page()
        yield deployment
