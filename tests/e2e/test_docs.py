"""Tests that run the commands in ``docs/`` and compare their output with the documented output."""

import asyncio
import contextlib
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import pytest

from tests.e2e.readme_runner import Shell, fill, shell_in
from tests.support.fake_llm import model
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, clean_environment, free_ports, running, until

pytestmark = pytest.mark.nightly(part="docs")

SECRET = "a-secret-for-these-tests"
PYTHON = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class ProxyNode(Server):
    """A node whose proxy may reach upstreams on the loopback address."""

    def environment(self) -> dict[str, str]:
        told = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*"}
        return super().environment() | told


@contextlib.contextmanager
def application(program: str, node: Server, folder: Path, told: Mapping[str, str] | None = None) -> Iterator[int]:
    """Run a documented program under uvicorn with additional environment variables, and yield its port."""
    (port,) = free_ports(1)
    for listener, number in (("http", 4437), ("grpc", 4438)):
        program = program.replace(f":{number}", f":{node.ports[listener]}")
    (folder / "app.py").write_text(program)
    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "app:app"]
    process = Process(command, clean_environment() | (told or {}), folder, folder / "uvicorn.log")
    try:
        until(lambda: "Uvicorn running" in process.errors or not process.running, "the application did not start")
        yield port
        assert "Traceback" not in process.errors, process.errors
    finally:
        if process.running:
            process.terminate()


def typed(page: str, names: Mapping[str, str], shell: Shell) -> str:
    return fill(page, shell, names, lambda _: "")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Server]:
    with running(ProxyNode(tmp_path / "node", ["--in-memory"])) as one:
        yield one


def test_an_answer_through_the_proxy(node: Server, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "proxy.md").read_text()
    with shell_in(tmp_path) as shell:
        shell.run(f"export DURABLE_STREAMS_PROXY_SECRET={SECRET}")
        names = {"4437": str(node.ports["http"]), "9000": str(free_ports(1)[0])}
        assert typed(page, names, shell) == page


def test_resumable_streams_in_fastapi(node: Server, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "ai-in-fastapi.md").read_text()
    with application(PYTHON.findall(page)[0], node, tmp_path) as port, shell_in(tmp_path) as shell:
        assert typed(page, {"8000": str(port)}, shell) == page


def test_a_model_answers_in_fastapi(node: Server, tmp_path: Path) -> None:
    first, second = PYTHON.findall((ROOT / "docs" / "ai-in-fastapi.md").read_text())

    async def main() -> None:
        async with model() as asked, httpx.AsyncClient() as client:
            told = {"OPENAI_API_KEY": "sk-none", "OPENAI_BASE_URL": f"{asked.url}/3/v1"}
            with application(f"{first}\n\n{second}", node, tmp_path, told) as port:
                said = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "hello"}]}
                question = {"id": "c1", "messages": [said]}
                begun = (await client.post(f"http://{LOOPBACK}:{port}/api/chat", json=question)).json()
                url = begun["streamUrl"].replace("4437", str(node.ports["http"]))
                events = (await client.get(url, params={"offset": "-1", "live": "sse"})).text
                assert re.findall(r'"delta":"([^"]*)"', events) == ["t0 ", "t1 ", "t2 "]
                assert asked.asked == 1

    asyncio.run(main())
