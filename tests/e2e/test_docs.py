"""Tests that run the commands in ``docs/`` and compare their output with the documented output."""

import asyncio
import contextlib
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import pytest

from tests.e2e.readme_runner import Shell, fill_in_output, open_shell
from tests.support.fake_llm import running_llm
from tests.support.server_process import (
    LOOPBACK,
    ROOT,
    Process,
    Server,
    clean_environment,
    free_ports,
    running,
    wait_until,
)

pytestmark = pytest.mark.nightly(part="docs")

SECRET = "a-secret-for-these-tests"
PYTHON = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class ProxyNode(Server):
    """A node whose proxy may reach upstreams on the loopback address."""

    def environment(self) -> dict[str, str]:
        env = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*"}
        return super().environment() | env


@contextlib.contextmanager
def running_app(program: str, node: Server, directory: Path, env: Mapping[str, str] | None = None) -> Iterator[int]:
    """Run a documented program under uvicorn with additional environment variables, and yield its port."""
    (port,) = free_ports(1)
    for listener, number in (("http", 4437), ("grpc", 4438)):
        program = program.replace(f":{number}", f":{node.ports[listener]}")
    (directory / "app.py").write_text(program)
    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "app:app"]
    process = Process(command, clean_environment() | (env or {}), directory, directory / "uvicorn.log")
    try:
        wait_until(lambda: "Uvicorn running" in process.stderr or not process.running, "the application did not start")
        yield port
        assert "Traceback" not in process.stderr, process.stderr
    finally:
        if process.running:
            process.terminate()


def run_commands(page: str, substitutions: Mapping[str, str], shell: Shell) -> str:
    return fill_in_output(page, shell, substitutions, lambda _: "")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Server]:
    with running(ProxyNode(tmp_path / "node", ["--in-memory"])) as server:
        yield server


def test_proxy_guide_output_is_current(node: Server, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "proxy.md").read_text()
    with open_shell(tmp_path) as shell:
        shell.run(f"export DURABLE_STREAMS_PROXY_SECRET={SECRET}")
        substitutions = {"4437": str(node.ports["http"]), "9000": str(free_ports(1)[0])}
        assert run_commands(page, substitutions, shell) == page


def test_fastapi_guide_output_is_current(node: Server, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "ai-in-fastapi.md").read_text()
    with running_app(PYTHON.findall(page)[0], node, tmp_path) as port, open_shell(tmp_path) as shell:
        assert run_commands(page, {"8000": str(port)}, shell) == page


def test_fastapi_guide_streams_model_response(node: Server, tmp_path: Path) -> None:
    first, second = PYTHON.findall((ROOT / "docs" / "ai-in-fastapi.md").read_text())

    async def main() -> None:
        async with running_llm() as upstream, httpx.AsyncClient() as client:
            env = {"OPENAI_API_KEY": "sk-none", "OPENAI_BASE_URL": f"{upstream.url}/3/v1"}
            with running_app(f"{first}\n\n{second}", node, tmp_path, env) as port:
                message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "hello"}]}
                question = {"id": "c1", "messages": [message]}
                chat = (await client.post(f"http://{LOOPBACK}:{port}/api/chat", json=question)).json()
                url = chat["streamUrl"].replace("4437", str(node.ports["http"]))
                events = (await client.get(url, params={"offset": "-1", "live": "sse"})).text
                assert re.findall(r'"delta":"([^"]*)"', events) == ["t0 ", "t1 ", "t2 "]
                assert upstream.request_count == 1

    asyncio.run(main())
